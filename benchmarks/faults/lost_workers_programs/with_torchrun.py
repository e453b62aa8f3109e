import os

import torch
import torch.distributed as dist
from common import FOLDER, PERIOD, SAVE_EVERY, STEPS, batch, llama, note

import decentral

dist.init_process_group("gloo")
rank, workers = dist.get_rank(), dist.get_world_size()
model = llama()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
optimizer = decentral.wrap(model, optimizer, "diloco", period=PERIOD)
if os.path.exists(f"{FOLDER}/checkpoint"):
    decentral.load(f"{FOLDER}/checkpoint", model, optimizer)
while optimizer.steps < STEPS:
    step, number = optimizer.steps, optimizer.steps * workers + rank
    ids = batch(number)
    loss = model(input_ids=ids, labels=ids).loss
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if optimizer.steps % SAVE_EVERY == 0:
        decentral.save(f"{FOLDER}/checkpoint", model, optimizer)
    note(rank, 0, step, number, loss)
dist.destroy_process_group()
