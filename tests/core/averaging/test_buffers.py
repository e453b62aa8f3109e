"""Buffers: statistics are averaged with the model, local, or recomputed. Constants stay."""

import copy
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.core.averaging.buffers import BufferAverages
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.evaluation import averaged_model as evaluation
from decentral.engines.evaluation.averaged_model import recalibrated, recalibration_batches
from decentral.engines.evaluation.scoring import Scoring
from decentral.engines.preflight import prepare
from decentral.engines.simulator.engine import Simulator
from decentral.engines.trial import EvaluationPlan
from decentral.tasks import Task, fetch, length
from decentral.training.model.flat_model import FlatModel
from decentral.training.recovery import blank_state, with_zeros
from tests.helpers.processes import run_on_ranks

N, SAMPLES, D = 3, 60, 6 * 5 + 5 + 5 + 5 + 5 * 3 + 3 + 3 + 3


class Normed(nn.Module):
    """Two norms, and another float buffer that changes in every training pass."""

    def __init__(self):
        super().__init__()
        self.first, self.norm = nn.Linear(6, 5), nn.BatchNorm1d(5, momentum=0.3)
        self.last, self.last_norm = nn.Linear(5, 3), nn.BatchNorm1d(3)
        self.calls: torch.Tensor
        self.register_buffer("calls", torch.tensor(0.0))

    def forward(self, x):
        if self.training:
            self.calls += 1
        return self.last_norm(self.last(self.norm(self.first(x))))


def data():
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(SAMPLES, 6, generator=generator, dtype=torch.float64) * 2 + 0.5
    return x, torch.randint(3, (SAMPLES,), generator=generator)


def task_of(workers=N, seed=0):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1)
        return Task(Normed(), nn.functional.cross_entropy, data(), data())


@pytest.fixture
def config(monkeypatch):
    monkeypatch.setattr("decentral.tasks.build.TASKS", {"normed": task_of})
    return {
        "workers": N,
        "steps": 9,
        "dtype": "float64",
        "task": {"name": "normed", "batch_size": 8},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "gossip_pga", "period": 3},
        "topology": {"name": "path"},
        "network": {"compute_ms": 1},
        "record": {"every": 3, "evaluate_every": 3},
    }


def finished(config, **changes):
    """The simulator at the end of a run, and its records."""
    experiment = prepare(load(config | changes))
    simulator = Simulator(experiment)
    return simulator, list(RunCoordinator(experiment, simulator).records())


def statistics(state, x):
    """Mean and variance of the inputs of both norms over batches x [batches, batch, 6], by hand."""
    h = x @ state["first.weight"].T + state["first.bias"]
    mean, var = h.mean(1, keepdim=True), h.var(1, correction=0, keepdim=True)
    out = (h - mean) / (var + 1e-5).sqrt() * state["norm.weight"] + state["norm.bias"]
    deep = out @ state["last.weight"].T + state["last.bias"]
    return {
        "norm.running_mean": h.flatten(0, 1).mean(0),
        "norm.running_var": h.var(1).mean(0),
        "last_norm.running_mean": deep.flatten(0, 1).mean(0),
        "last_norm.running_var": deep.var(1).mean(0),
    }


def test_recalibrated_statistics_are_those_of_the_samples_at_the_given_parameters(monkeypatch):
    monkeypatch.setattr(evaluation, "RECALIBRATION", (4, 12))
    task = task_of()
    model = FlatModel(task.model, torch.float64)
    generator = torch.Generator().manual_seed(4)
    x = torch.randn(D, generator=generator, dtype=torch.float64)
    buffers = torch.randn(len(model.b), generator=generator, dtype=torch.float64)
    for counter in model.counters().values():
        counter.fill_(5)  # as after training in place
    before = {name: value.clone() for name, value in task.model.state_dict().items()}
    shards = [torch.arange(10, 40), torch.arange(40, 60)]
    batches = recalibration_batches(shards, seed=7)
    assert batches.shape == (4, 12)
    assert len(batches.unique()) == 48  # each sample once
    assert batches.min() >= 10
    result = recalibrated(model, task, x, buffers, batches)

    state = model.state_dict(x, result, {})
    for name, expected in statistics(state, data()[0][batches]).items():
        np.testing.assert_allclose(state[name], expected, rtol=1e-12, err_msg=name)
    assert state["calls"] == model.buffers.views(buffers)["calls"]
    norm = task.model.get_submodule("norm")
    assert isinstance(norm, nn.BatchNorm1d)
    assert norm.momentum == 0.3
    for name, value in task.model.state_dict().items():
        assert torch.equal(value, before[name]), name


@pytest.mark.slow
def test_the_evaluated_and_the_saved_model_are_recalibrated(config, monkeypatch):
    monkeypatch.setattr(evaluation, "RECALIBRATION", (3, 16))
    simulator, records = finished(config, buffers="recalibrate")
    local, local_records = finished(config, buffers="local")
    state = simulator.average_model()
    x, y = data()
    batches = recalibration_batches(simulator.experiment.data.shards, 0)
    for name, expected in statistics(state, x[batches]).items():
        np.testing.assert_allclose(state[name], expected, rtol=1e-10, err_msg=name)
    module = Normed().double().eval()
    module.load_state_dict(state)
    loss = nn.functional.cross_entropy(module(x), y).item()
    assert records[-1] is not None
    assert local_records[-1] is not None
    assert records[-1]["eval_loss"] == pytest.approx(loss, rel=1e-12)
    # While training it is local: the same workers, statistics and all.
    assert torch.equal(simulator.replica.x, local.replica.x)
    assert torch.equal(simulator.replica.buffers, local.replica.buffers)
    assert local_records[-1]["eval_loss"] != pytest.approx(loss, rel=1e-3)


@pytest.mark.slow
def test_local_statistics_are_never_sent_and_differ(config):
    local, _ = finished(config, buffers="local")
    averaged, _ = finished(config)
    buffers = len(averaged.replica.buffers[0])
    # A path of three sends 4 messages at each of 6 gossip steps; 3 global averages beside.
    exchanged = (6 * 4 + 3 * 2 * (N - 1)) * 8
    assert local.replica.comm.bytes_sent == exchanged * D
    assert averaged.replica.comm.bytes_sent == exchanged * (D + buffers)
    # Nine steps end with a global average.
    assert torch.equal(averaged.replica.buffers, averaged.replica.buffers[:1].expand(N, -1))
    means = local._model.buffers.views(local.replica.buffers)["norm.running_mean"]
    assert means.std(0).min() > 1e-3
    saved = local.average_model()["norm.running_mean"]
    np.testing.assert_allclose(saved, means.mean(0), rtol=1e-12)


def test_without_batch_norm_recalibrate_is_local():
    task = task_of()
    task.model = nn.Sequential(nn.Linear(6, 3), nn.InstanceNorm1d(3, track_running_stats=True))
    model = FlatModel(task.model, torch.float64)
    buffers = torch.randn(len(model.b), dtype=torch.float64)
    batches = recalibration_batches([torch.arange(SAMPLES)], 0)
    assert len(buffers) == 6
    assert torch.equal(recalibrated(model, task, model.x, buffers, batches), buffers)


def test_a_wrong_value_of_buffers_is_refused(config):
    with pytest.raises(decentral.UserError, match=r"buffers: .*average.*local.*recalibrate"):
        decentral.run(config | {"buffers": "mine"})


@pytest.mark.slow
@pytest.mark.parametrize("at_once", [1, 100])
def test_accuracies_do_not_depend_on_the_size_of_a_pass(quick, monkeypatch, at_once):
    """Compared with a plain loop, for one or two models and for 37 of the 360 samples per pass."""
    experiment = prepare(load(quick))
    task, flat = experiment.task, FlatModel(copy.deepcopy(experiment.task.model), torch.float64)
    monkeypatch.setattr("decentral.engines.evaluation.scoring.MAX_PASS_SIZE", at_once)
    plan = EvaluationPlan(37, metrics=("accuracy",))
    x = torch.randn(5, len(flat.x), dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    buffers = flat.b.repeat(5, 1)
    assert task.test is not None
    inputs, target = fetch(task.test, torch.arange(length(task.test)))
    flat.takes_vmap, flat.sample_bytes = True, 1
    scoring = Scoring(task, plan, task.test, torch.arange(length(task.test)))
    found = scoring.of_models(flat, x, buffers)[1]
    for row in range(5):
        state = flat.state_dict(x[row], buffers[row], {})
        flat.module.load_state_dict(state)
        with torch.no_grad():
            output = flat.module(inputs.double())
        right = (output.argmax(1) == target).double().mean().item()
        assert found[row].item() == pytest.approx(right, abs=1e-6)
        one = Scoring(task, plan, task.test, torch.arange(360)).of_model(flat, x[row], buffers[row])
        assert one["accuracy"] == pytest.approx(found[row].item(), abs=1e-6)
        assert one["loss"] == pytest.approx(task.loss(output, target).item(), rel=1e-12)


class Counting(nn.Linear):
    def get_extra_state(self):
        return {"seen": [3]}


def test_a_model_keeps_its_extra_state():
    model = FlatModel(Counting(2, 1), torch.float64)
    assert model.state_dict(model.x, model.b, {})["_extra_state"] == {"seen": [3]}


# --- what all workers have alike ---


class Constants(nn.Linear):
    """Masks, numbers whose mean is rounded, a count that all have alike, and a running mean."""

    def __init__(self):
        super().__init__(6, 3)
        self.register_buffer("masks", torch.tensor([0, -torch.inf, torch.finfo().min, torch.nan]))
        self.register_buffer("numbers", torch.arange(1, 40) / 7)
        self.register_buffer("calls", torch.tensor(0.0))
        self.register_buffer("mean", torch.zeros(6))

    def forward(self, x):
        if self.training:
            self.calls += 1
            self.mean.lerp_(x.mean(0), 0.5)
        return super().forward(x)


def constants(workers, seed):
    return Task(Constants(), nn.functional.cross_entropy, data(), data())


def assert_constant(model):
    for name in ("masks", "numbers"):
        now, then = model.get_buffer(name), Constants().get_buffer(name)
        torch.testing.assert_close(now, then.to(now), rtol=0, atol=0, equal_nan=True)


SENDING = {
    "parallel_sgd": {},
    "gossip_sgd": {"wire": {"name": "int8"}},
    "gossip_cta": {},
    "sgp": {},
    "streaming_diloco": {"period": 4, "fragments": 2, "delay": 1},
    "hierarchical_sgd": {"period": 8, "group_period": 2, "groups": 2},
    "ad_psgd": {},
}


def constant_config(name, workers=7):
    return {
        "workers": workers,
        "steps": 9,
        "task": {"name": "test_buffers:constants", "batch_size": 4},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": name, **SENDING[name]},
        "topology": {"name": "ring"},
        "network": {"compute_ms": 1},
    }


@pytest.mark.slow
@pytest.mark.parametrize("name", SENDING)
def test_what_all_workers_have_alike_keeps_its_bits(name):
    faults = [{"kind": "kill", "worker": 1, "step": 2}, {"kind": "join", "worker": 1, "step": 5}]
    model = decentral.run(constant_config(name) | {"faults": faults * (name != "ad_psgd")}).model
    assert_constant(model)
    assert model.calls == 9 or name == "ad_psgd"
    assert (model.mean - 0.5).abs().max() < 1.5


def wrapped_constants(rank, name):
    model = Constants()
    method = {"name": name, **SENDING[name]}
    topology = "ring" if name in ("gossip_sgd", "gossip_cta", "sgp") else None
    optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), 0.1), method, topology)
    for _ in range(9):
        optimizer.zero_grad()
        model(torch.full((2, 6), float(rank))).sum().backward()
        optimizer.step()
        assert_constant(model)
    optimizer.average()
    assert_constant(model)
    return model.calls.item(), model.mean[0].item()


@pytest.mark.slow
@pytest.mark.parametrize("name", [*SENDING][:-1])
@pytest.mark.nightly_except("gossip_sgd")
def test_it_keeps_its_bits_in_a_loop_with_wrap(name):
    for calls, mean in run_on_ranks(3, wrapped_constants, name):
        assert calls == 9
        assert mean == pytest.approx(1, abs=0.01)


def test_a_worker_that_joins_gets_the_buffers_that_no_mean_gives(config):
    task = Task(nn.Sequential(Constants(), nn.BatchNorm1d(3)), nn.functional.cross_entropy, data())
    task.model.register_buffer("order", torch.arange(5))
    simulator, _ = finished(config, task={"name": task})
    state = with_zeros(blank_state(simulator.replica))
    assert state["counters"]["order"][0].tolist() == [0, 1, 2, 3, 4]
    assert state["buffers"].isinf().any()


def test_a_buffer_that_is_infinite_on_some_workers_only_is_left_out_of_the_result_or_refused():
    averages = BufferAverages(torch.full((3, 2), torch.inf))
    buffers = torch.tensor([[1, torch.inf], [torch.inf, torch.inf], [3, torch.inf]])
    mean = partial(torch.mean, dim=0, keepdim=True)
    assert averages.mean(buffers, mean, 3)[0].tolist() == [2, torch.inf]
    with pytest.raises(decentral.UserError, match="infinite on some workers and not on others"):
        averages.average(buffers, mean, 3)
