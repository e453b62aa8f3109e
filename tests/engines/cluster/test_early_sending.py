"""Sending during the backward pass changes no result, also if a worker misbehaves."""

from contextlib import ExitStack
from itertools import count
from unittest import mock

import numpy as np
import pandas
import pytest
import torch

import decentral
from decentral.algorithms import Algorithm, Averaging
from decentral.algorithms.early_sending import why_not_early
from decentral.config.reading import load
from decentral.core.adapt_then_combine import AdaptThenCombine
from decentral.core.schedules import Every
from decentral.core.segment import Segment
from decentral.engines.cluster.calls import training
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.experiment import build
from decentral.errors import UserError
from decentral.network import gossip
from decentral.network.tcp import groups
from decentral.training.model import gradient_buckets
from decentral.training.model.module_gradient import ModuleGradient
from tests.helpers.bucketed_task import CONFIG, assert_same_weights
from tests.helpers.processes import run_on_ranks
from tests.helpers.random_configs import draw
from tests.helpers.rendezvous import OneProcess, alone, hosting, joined_worker
from tests.helpers.runs import assert_same_records

pytestmark = pytest.mark.slow

PARALLEL = {"algorithm": {"name": "parallel_sgd"}, "topology": None}
BITS = {"algorithm.bits": 4}
RECIPE = {"algorithm.ddp_recipe": True, "algorithm.ddp_warmup": 2, "gradient.clip_norm": 0.3}
RECIPE |= {"optimizer": {"name": "adamw", "lr": 0.01}}
BY_TARGETS = {"gradient": {"mean_over": "targets", "clip_norm": 0.1, "accumulate": 2}}


def trained(rank, config, port):
    """Return the records, the local model, and the number of steps that were sent in parts."""
    parts = count()

    release = ModuleGradient.releasing

    def releasing(*given, **named):
        next(parts)
        return release(*given, **named)

    small_buckets = mock.patch.object(gradient_buckets, "MIN_BUCKET_BYTES", 1)
    pipeline = mock.patch.object(groups, "needs_pipeline", return_value=config.name == "pipelined")
    with small_buckets, pipeline, ExitStack() as stack:
        stack.enter_context(mock.patch.object(ModuleGradient, "releasing", releasing))
        if config.name == "window":
            stack.enter_context(mock.patch.object(gossip, "MIN_SMALL_PIECE_BYTES", 2**12))
        if config.name == "merged":
            stack.enter_context(mock.patch.object(gradient_buckets, "BUCKETS", 3))
            stack.enter_context(mock.patch.object(gradient_buckets, "MAX_BUCKET_BYTES", 8))
        worker = joined_worker(config, port, rank)
        records = [*RunCoordinator(worker.experiment, OneProcess(worker, config.workers)).records()]
    x = np.concatenate([worker.replica.x, worker.replica.buffers])
    return [*filter(None, records)], x, next(parts)


def compare(config):
    """Assert equal results with and without early sending, and return whether it was used."""
    with hosting(config.workers, 2) as ports:
        early, plain = (
            run_on_ranks(config.workers, trained, load(config, {"ray.send_early": sends}), port)
            for sends, port in zip((True, False), ports, strict=True)
        )
    for (_, x, _), (_, expected, parts) in zip(early, plain, strict=True):
        np.testing.assert_allclose(x, expected, rtol=1e-9, atol=1e-12, equal_nan=False)
        assert parts == 0
    assert_same_records(
        *(pandas.DataFrame(each[0][0]).drop(columns="sim_time_s") for each in (early, plain))
    )
    return early[0][2] > 0


CASES = {
    "accumulation": {"gradient.accumulate": 3, "optimizer": {"name": "adamw", "lr": 0.01}},
    "forward changes parameters": {"task.feature": "clamps"},
    "buffers": {"task.feature": "batch_norm", "topology": "one_peer_exponential"},
    "the all-reduce of many machines": {"name": "pipelined", "task.feature": "batch_norm"},
    "lost messages": {"faults": [{"kind": "lose", "probability": 0.4}]},
    "a window": {"name": "window", "workers": 4, "topology": "star", "task.feature": "batch_norm"},
    "nan in a window": {"name": "window", "task.feature": "nan", "task.at": 3},
    "gradients": PARALLEL | {"task.feature": "batch_norm", "gradient.accumulate": 2},
    "clipped gradients": PARALLEL | {"gradient.clip_norm": 0.1},
    "recipe": RECIPE | {"gradient.accumulate": 2},
    "recipe with bits": RECIPE | BITS,
    "recipe and nan": RECIPE | {"task.feature": "nan", "task.at": 5},
    "recipe and nan in the warm-up": RECIPE | {"task.feature": "nan", "task.at": 2},
    "16 bits": {"algorithm.bits": 16},
    "gradients in 16 bits": PARALLEL | {"algorithm.bits": 16},
    "outer steps": {"algorithm": {"name": "diloco", "period": 3}, "topology": None},
    "nan in gossip": {"task.feature": "nan", "task.at": 3},
    "nan in a mean": {"task.feature": "nan", "task.at": 4},
    "nan among targets": PARALLEL | {"task.feature": "nan", "task.at": 3} | BY_TARGETS,
    "nan in a gradient": PARALLEL | {"task.feature": "nan", "task.at": 3},
    "bits": BITS | {"task.feature": "batch_norm", "topology": "one_peer_exponential"},
    "bits in merged buckets": BITS | {"name": "merged", "gradient.accumulate": 2},
    "bits of two workers": BITS | {"workers": 2},
    "bits and lost messages": BITS | {"faults": [{"kind": "lose", "probability": 0.4}]},
    "bits of outer steps": {"algorithm": {"name": "diloco", "period": 3}, "topology": None} | BITS,
    "bits and nan in gossip": BITS | {"task.feature": "nan", "task.at": 3},
    "bits and nan in a mean": BITS | {"task.feature": "nan", "task.at": 4},
    "bits of clipped gradients": PARALLEL | BITS | BY_TARGETS | {"task.feature": "batch_norm"},
    "bits and nan in a gradient": PARALLEL | BITS | {"task.feature": "nan", "task.at": 3},
    "bits and nan in two gradients": PARALLEL
    | BITS
    | {"task.feature": "nan", "task.at": 3, "workers": 2},
}


@pytest.mark.parametrize("name", CASES)
@pytest.mark.nightly_except("buffers", "gradients", "bits and nan in a mean")
def test_early_sending_changes_no_result(name):
    assert compare(load(CONFIG, CASES[name]))


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.nightly
def test_a_random_config_gives_the_same_weights_with_and_without_early_sending(seed):
    unset = dict.fromkeys(["faults", "over", "gradient.autocast"]) | {"dtype": "float64"}
    # Most drawn configs have one of these, with which they take the plain path.
    unset |= dict.fromkeys(f"algorithm.{k}" for k in ("overlap", "wire", "clip_changes"))
    unset |= dict.fromkeys(
        ["gradient.clip_norm", "norm_test", "network.overlap", "weighting", "participation", "pace"]
    )
    methods = ["gossip_pga", "gossip_sgd", "gossip_aga", "local_sgd", "diloco", "parallel_sgd"]
    for attempt in count(1000 * seed):
        config = load(draw(attempt, (3,), methods), unset)
        experiment = build(config)
        if why_not_early(config, experiment.algorithm) is None and compare(experiment.config):
            return


class Shrinking(AdaptThenCombine):
    def step(self, replica):
        replica.local_step()
        replica.x.mul_(0.9)
        replica.average()


MUON = {"matrices": {"name": "muon", "lr": 0.02}, "others": {"name": "sgd", "lr": 0.1}}
PLAIN = {
    "step rule": {"algorithm": {"name": f"{__name__}:Shrinking"}},
    "clip_norm": {"gradient.clip_norm": 0.1},
    "gradient.clip_norm": PARALLEL | {"gradient": {"clip_norm": 0.1, "clip_before_average": True}},
    "clip_changes": {"algorithm.clip_changes": 1.01},
    "wire": {"algorithm.wire": {"name": "bfloat16"}},
    "ray.compile": {"ray.compile": True},
    "overlap": {"algorithm.overlap": True},
    "muon": {"optimizer": MUON},
    "lamb": {"optimizer": {"name": "lamb", "lr": 0.1}},
    "weighting": {"weighting": "samples"},
}


@pytest.mark.parametrize("reason", PLAIN)
def test_what_needs_more_than_a_range_takes_the_plain_path_and_has_a_reason(reason):
    config = load(CONFIG, PLAIN[reason])
    assert reason in why_not_early(config, build(config).algorithm)


@pytest.mark.system
@pytest.mark.parametrize(
    ("changes", "at"),
    [
        *(({}, 3), ({}, 4), (PARALLEL, 3), (PARALLEL | {"gradient": {"mean_over": "targets"}}, 3)),
        *((BITS, 3), (BITS, 4), (PARALLEL | BITS, 3)),
    ],
    ids=["gossip", "mean", "gradients", "targets", "gossip bits", "mean bits", "gradient bits"],
)
@pytest.mark.nightly_except("gossip")
def test_a_kill_during_the_backward_pass_ends_as_with_whole_messages(
    cluster, tmp_path, changes, at
):
    config = load(CONFIG, changes | {"engine": "ray", "on_worker_failure": "shrink", "task.at": at})
    early, plain = (
        decentral.run(config, **{"ray.send_early": sends, "task.flag": f"{tmp_path}/{sends}"})
        for sends in (True, False)
    )
    assert [(each["step"], each["lost"]) for each in early.summary["failures"]] == [(at, [1])]
    assert_same_weights(early, plain)


class Watching(AdaptThenCombine):
    def step(self, replica):
        super().step(replica)
        replica.state["gradient"] = replica.x.grad.clone()


def last_gradient(rank, config, port):
    worker = joined_worker(config, port, rank)
    x = worker.replica.x.clone()
    training.run_segments(worker, [Segment(0, 1, Averaging.NEIGHBOURS, False, record=False)])
    worker.replica.x.copy_(x)
    return torch.equal(worker.replica.state["gradient"], worker.replica.gradient())


def test_no_average_overwrites_the_gradient_of_a_subclass_with_its_own_step():
    config = load(CONFIG, {"algorithm": {"name": f"{__name__}:watching"}})
    with hosting(3) as (port,):
        assert all(run_on_ranks(3, last_gradient, config, port))


def watching():
    return Algorithm(Watching(), Averaging.NEIGHBOURS, Every(4))


def memory_after_a_failure(rank, config, port):
    """Return whether worker 0 takes new memory for its gradient after its neighbour has left."""
    worker = joined_worker(config, port, rank)
    memory = worker.gradient.memory
    if rank == 0:
        worker.replica.run_steps(Segment(0, 1, Averaging.NEIGHBOURS, False, record=False))
        assert worker.comm.failure is not None
    worker.close()
    return worker.gradient.memory is not memory


def test_abandoned_messages_cannot_write_into_the_next_gradient():
    config = load(CONFIG, {"workers": 2, "ray.timeout_s": 5})
    with hosting(2) as (port,):
        assert run_on_ranks(2, memory_after_a_failure, config, port) == [True, False]


def test_timing_a_step_leaves_the_model_as_it_was():
    with alone(load(CONFIG, {"task.feature": "clamps"})) as worker:
        before = worker.replica.x.clone()
        assert worker.step_seconds() > 0
        assert torch.equal(worker.replica.x, before)
        assert not worker.replica.optimizer.state


class Forgetful(AdaptThenCombine):
    early_message = "model"

    def __init__(self, averages: bool):
        self.averages = averages

    def step(self, replica):
        replica.local_step(sends=True)
        if self.averages:
            replica.average()


def forgetful(averages: bool):
    return Algorithm(Forgetful(averages), Averaging.NEIGHBOURS, Every(4))


def refused_step(rank, config, port):
    worker = joined_worker(config, port, rank)
    with pytest.raises(UserError, match="must pass the result"):
        worker.replica.run_steps(Segment(0, 1, Averaging.NEIGHBOURS, False, record=False))
    worker.close()


@pytest.mark.parametrize("averages", [True, False])
def test_a_rule_that_drops_its_pending_average_is_refused(averages):
    algorithm = {"name": f"{__name__}:forgetful", "averages": averages}
    with hosting(2) as (port,):
        run_on_ranks(2, refused_step, load(CONFIG, {"workers": 2, "algorithm": algorithm}), port)


def test_clipped_steps_leave_early_before_and_after_the_switch():
    config = load(CONFIG, RECIPE)
    with hosting(config.workers, 1) as (port,):
        assert run_on_ranks(config.workers, trained, config, port)[0][2] == config.steps
