"""Losses and metrics that use torch.distributed, in workers of several processes."""

import os
import sys

import pytest
import torch
import torch.distributed as dist
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.engines.preflight import prepare, with_evaluation
from decentral.errors import UserError
from tests.helpers.bucketed_task import assert_same_weights
from tests.helpers.processes import run_on_ranks
from tests.helpers.runs import assert_same_records

CONFIG = {
    "workers": 2,
    "steps": 4,
    "dtype": "float64",
    "task": {"name": f"{__name__}:task", "batch_size": 8},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "local_sgd", "period": 2},
    "network": {"compute_ms": 1},
    "record": {"every": 2, "batch_size": 10},
}


def contrastive(output, target):
    """Each sample must find its own target among those of all processes."""
    first = 0
    if dist.is_initialized():
        from torch.distributed.nn.functional import all_gather  # a late import, as in a task's file

        first, target = dist.get_rank() * len(target), torch.cat(all_gather(target))
    own = first + torch.arange(len(output), device=output.device)
    return nn.functional.cross_entropy(output @ target.T, own)


def task(workers, seed, norm: bool = False):
    import torchmetrics

    torch.manual_seed(seed)
    data = torch.randn(47, 5), torch.randn(47, 3)
    middle = nn.BatchNorm1d(7) if norm else nn.Tanh()
    model = nn.Sequential(nn.Linear(5, 7), middle, nn.Linear(7, 3))
    # This metric is a sum, so it changes if samples count twice.
    metrics = {"distance": torchmetrics.MinkowskiDistance(p=2).set_dtype(torch.float64)}
    return decentral.Task(model, contrastive, data, data, metrics=metrics)


def with_processes(fsdp, changes=None):
    ray = {"processes_per_worker": 2, "fsdp": fsdp, "cpus_per_worker": 0.5}
    return load(CONFIG, {"engine": "ray", "ray": ray} | (changes or {}))


@pytest.mark.system
@pytest.mark.parametrize("fsdp", [False, True], ids=["replicated", "fsdp"])
@pytest.mark.nightly
def test_a_gathering_loss_and_torchmetrics_give_the_simulators_results(cluster, fsdp):
    pytest.importorskip("torchmetrics")
    diagnostics = {"every": 2, "gradient_norms": {"batches": 2}, "trace": {"vectors": 2}}
    config = with_processes(fsdp, {} if fsdp else {"diagnostics": diagnostics})
    result, simulated = decentral.run(config), decentral.run(config, engine="sim")
    assert_same_weights(result, simulated)
    assert_same_records(result.metrics, simulated.metrics)


@pytest.mark.system
@pytest.mark.nightly
def test_one_process_recalibrates_batch_norm_with_a_gathering_loss(cluster):
    pytest.importorskip("torchmetrics")
    changes = {"task.norm": True, "buffers": "recalibrate", "optimizer.lr": 0}
    config = with_processes(False, changes)
    assert_same_weights(decentral.run(config), decentral.run(config, engine="sim"))


def gathering(output, target):
    """Like `contrastive`, but it requires a process group."""
    parts = [torch.empty_like(target) for _ in range(dist.get_world_size())]
    dist.all_gather(parts, target)
    own = dist.get_rank() * len(target) + torch.arange(len(output))
    return nn.functional.cross_entropy(output @ torch.cat(parts).T, own)


def with_loss(loss):
    """Return the keys for a task with `loss`."""
    generator = torch.Generator().manual_seed(0)
    data = torch.randn(47, 5, generator=generator), torch.randn(47, 3, generator=generator)
    torch.manual_seed(0)
    return {"task.name": decentral.Task(nn.Linear(5, 3), loss, data, data)}


@pytest.mark.system
@pytest.mark.nightly
def test_a_loss_that_requires_a_group_gives_the_simulators_results(cluster):
    result = decentral.run(with_processes(False, with_loss(gathering)))
    assert_same_weights(result, decentral.run(CONFIG, **with_loss(contrastive)))


@pytest.mark.slow
def test_the_driver_tries_a_loss_that_requires_a_group_and_leaves_no_trace():
    before = sys.excepthook, dict(os.environ)
    config = with_processes(False, with_loss(gathering))
    assert prepare(config).trial is not None
    assert with_evaluation(build(config)).trial is not None
    assert not dist.is_initialized()
    assert (sys.excepthook, dict(os.environ)) == before
    with pytest.raises(UserError, match="process group"):  # simulated workers have none
        prepare(load(config, {"engine": "sim", "ray": None}))


@pytest.mark.slow
def test_a_loss_that_works_without_a_group_gets_none_in_the_driver():
    class Seen:
        values = set()  # noqa: RUF012 copies of the loss share the attributes of a class

    def loss(output, target):
        Seen.values.add(dist.is_initialized())
        return contrastive(output, target)

    prepare(with_processes(False, with_loss(loss)))
    assert Seen.values == {False}


def trials_in_own_group(rank):
    group = dist.group.WORLD
    prepare(with_processes(False, with_loss(gathering)))
    with pytest.raises(UserError, match="ZeroDivisionError"):
        prepare(with_processes(False, with_loss(lambda output, target: 1 / 0)))
    return dist.group.WORLD is group


@pytest.mark.slow
def test_the_drivers_own_group_is_left_alone():
    assert all(run_on_ranks(2, trials_in_own_group))
