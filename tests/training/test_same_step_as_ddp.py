"""`parallel_sgd` takes the steps of a loop with torch's DistributedDataParallel."""

import functools
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import default_collate

import decentral
from decentral.training.optim.lamb import Lamb
from tests.helpers import token_tasks
from tests.helpers.processes import run_on_ranks
from tests.helpers.token_tasks import weights

pytestmark = pytest.mark.slow

WORKERS, STEPS, BATCH, ACCUMULATE, CLIP_NORM, LR = 2, 7, 2, 3, 1.4, 0.01
WIDTH = 200  # several gradient buckets, so that workers send during the backward pass
MODES = {
    "sim": {},
    "ray": {"engine": "ray"},
    "replicated": {"engine": "ray", "ray": {"processes_per_worker": 2, "fsdp": False}},
    "fsdp": {"engine": "ray", "ray": {"processes_per_worker": 2}},
}


def ddp_loop(rank, name):
    """Return the weights, and each step's loss and gradient norm."""
    model = DistributedDataParallel(token_tasks.model(WIDTH).double())
    optimizer = {"adamw": torch.optim.AdamW, "lamb": Lamb}[name](model.parameters(), lr=LR)
    samples = iter(2 * token_tasks.samples(rank))
    losses, norms = [], []
    for _ in range(STEPS):
        batches = [
            default_collate([next(samples) for _ in range(BATCH)]) for _ in range(ACCUMULATE)
        ]
        targets = sum((labels != -100).sum() for _, labels in batches)
        dist.all_reduce(targets)
        optimizer.zero_grad()
        total = torch.zeros((), dtype=torch.float64)
        for number, (x, labels) in enumerate(batches, 1):
            with model.no_sync() if number < ACCUMULATE else nullcontext():
                loss = token_tasks.token_loss(model(x), labels, reduction="sum") / max(targets, 1)
                (loss * WORKERS).backward()
            total += loss.detach()
        norms.append(torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM).item())
        optimizer.step()
        dist.all_reduce(total)
        losses.append(total.item())
    return weights(model).tolist(), losses, norms


@functools.cache
def of_ddp(name):
    return run_on_ranks(WORKERS, ddp_loop, name)[0]


CASES = [(mode, name) for mode in MODES for name in ("adamw", "lamb")][:-1]  # FSDP refuses LAMB


@pytest.mark.parametrize(("mode", "name"), CASES)
@pytest.mark.nightly_except("sim-adamw", "sim-lamb", "ray-adamw")
def test_with_clipping_accumulation_and_unequal_batches_it_equals_ddp(request, mode, name):
    if mode != "sim":
        request.getfixturevalue("cluster")
    config = {
        "workers": WORKERS,
        "steps": STEPS,
        "dtype": "float64",
        "task": {"name": "tests.helpers.token_tasks:task", "width": WIDTH, "batch_size": BATCH},
        "optimizer": {"name": name, "lr": LR},
        "algorithm": {"name": "parallel_sgd"},
        "gradient": {"clip_norm": CLIP_NORM, "accumulate": ACCUMULATE, "mean_over": "targets"},
        "network": {"compute_ms": 1},
        "record": {"every": 1},
    }
    result = decentral.run(config | MODES[mode])
    expected, losses, norms = of_ddp(name)
    assert 0 in norms, "a step has no target"
    assert min(filter(None, norms)) < CLIP_NORM < max(norms), "only some steps are clipped"
    expected = torch.tensor(expected, dtype=torch.float64)
    change = expected.dist(weights(token_tasks.model(WIDTH)))
    assert weights(result.model).dist(expected) < 1e-9 * change
    assert result.metrics.loss.tolist() == pytest.approx(losses, rel=1e-9)
    assert result.metrics.gradient_norm.tolist() == pytest.approx(norms, rel=1e-9)
