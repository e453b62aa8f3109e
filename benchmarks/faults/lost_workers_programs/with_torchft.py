import os
from datetime import timedelta

import torch
from common import PERIOD, STEPS, batch, llama, note
from torchft import Manager, ProcessGroupGloo  # pyright: ignore
from torchft.local_sgd import DiLoCo  # pyright: ignore

worker = int(os.environ["WORKER"])
model = llama()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)


def state_dict():
    parts = {"model": model, "optimizer": optimizer, "outer": outer}
    return {name: part.state_dict() for name, part in parts.items()}


def load_state_dict(state):
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    outer.load_state_dict(state["outer"])


manager = Manager(
    pg=ProcessGroupGloo(timeout=timedelta(seconds=10)),
    min_replica_size=1,
    load_state_dict=load_state_dict,
    state_dict=state_dict,
    replica_id=f"worker_{worker}",
    use_async_quorum=False,
    timeout=timedelta(seconds=10),
)
with DiLoCo(manager, [model], optimizer, outer, sync_every=PERIOD):
    while manager.current_step() * PERIOD < STEPS:
        first = manager.current_step() * PERIOD
        for step in range(first, first + PERIOD):
            number = step * 3 + worker
            ids = batch(number)
            loss = model(input_ids=ids, labels=ids).loss
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            note(worker, 0, step, number, loss)
