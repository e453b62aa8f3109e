"""Sites as processes, and what must hold for their rounds."""

import math
import os
import time
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

import decentral
from tests.helpers.processes import new_context

TASK = torch.randn(8, 1, dtype=torch.float64, generator=torch.Generator().manual_seed(1))


def train(
    number, over, steps, pause_s=0.0, broken=(), tell=None, shards=False, start=None, **options
):
    """A regression at one site: the error of the common model at the end, and its weights.

    broken: steps in which the loss is NaN. tell: gets the number of each round, and its model.
    shards: whether the processes of the site share the model by FSDP.
    start: a barrier to wait at before the first step.
    """
    torch.manual_seed(0)
    torch.set_num_threads(1)
    model = nn.Linear(8, 1, bias=False).double()
    if shards:
        fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    optimizer = decentral.wrap(model, optimizer, over=over, **options)
    draws, told = torch.Generator().manual_seed(number), -1
    if start is not None:
        start.wait(120)
    for step in range(steps):
        inputs = torch.randn(32, 8, generator=draws, dtype=torch.float64)
        loss = (model(inputs) - inputs @ TASK).square().mean()
        optimizer.zero_grad()
        (loss * math.nan if step in broken else loss).backward()
        optimizer.step(loss=loss)
        time.sleep(pause_s)
        if (
            tell is not None
            and (head := optimizer.strategy.machine.rounds[0].now.head).number > told
        ):
            told = head.number
            with optimizer.averaged():
                tell(told, model.weight.flatten().tolist())
    if over is not None:
        optimizer.close()
    with optimizer.averaged():
        weight = model.weight.full_tensor() if shards else model.weight
        return (weight.T - TASK).norm().item(), weight.flatten().tolist()


def site(pipe, environment, arguments, options):
    os.environ.update(environment)
    if options.pop("tells", False):
        options["tell"] = lambda *seen: pipe.send(("round", *seen))
    pipe.send(("end", *train(*arguments, **options)))


class Site:
    """Runs `train` in a process of its own."""

    def __init__(self, *arguments: Any, environment: dict[str, str] | None = None, **options: Any):
        context = new_context()
        self.seen, theirs = context.Pipe(duplex=False)
        call = theirs, environment or {}, arguments, options
        self.process = context.Process(target=site, args=call, daemon=True)
        self.process.start()
        theirs.close()

    def rounds(self) -> dict[int, list[float]]:
        """Until the site ends: the model after each round that it has told."""
        found, self.error = {}, None
        while True:
            try:
                kind, first, weights = self.seen.recv()
            except EOFError:
                return found
            if kind == "end":
                self.error = first
            else:
                found[first] = weights

    def end(self) -> float:
        self.rounds()
        assert self.error is not None, "the site has failed"
        return self.error


def check_rounds(seen):
    """All sites have the same model after the same round."""
    common: dict[int, list[float]] = {}
    for rounds in seen:
        for number, model in rounds.items():
            assert common.setdefault(number, model) == pytest.approx(model, abs=1e-12)
    return len(common)
