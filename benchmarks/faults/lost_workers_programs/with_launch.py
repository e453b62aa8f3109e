import os
from functools import partial

import torch
from common import FOLDER, PERIOD, SAVE_EVERY, STEPS, batch, llama, note
from torch.distributed.fsdp import fully_shard

import decentral


def train(worker, steps, folder):
    model = llama()
    if worker.processes > 1:
        fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    optimizer = decentral.wrap(model, optimizer, "diloco", period=PERIOD)
    for step, number in worker.steps(int, steps):
        ids = batch(number)
        loss = model(input_ids=ids, labels=ids).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        note(worker.number, worker.process, step, number, loss, folder)


if __name__ == "__main__":
    decentral.launch(
        partial(train, steps=STEPS, folder=FOLDER),
        workers=3,
        processes_per_worker=int(os.environ.get("LOST_WORKERS_PROCESSES", 1)),
        out=f"{FOLDER}/run",
        save_every=SAVE_EVERY,
        address=os.environ.get("RAY_ADDRESS"),
    )
