"""Both engines give the same run, record by record."""

import os
import signal
from typing import Any

import numpy as np
import psutil
import pytest
import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.core.synchronous import SynchronousReplica
from decentral.engines.cluster.engine import RayEngine
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.experiment import build
from decentral.engines.preflight import prepare
from decentral.engines.simulator.engine import Simulator
from decentral.engines.simulator.fast.recorded_pass import CALLS_BEFORE
from decentral.tasks.models import build_model
from tests.helpers.manual_clock import ManualClock
from tests.helpers.runs import assert_same_records, rows_of, summary_of

pytestmark = pytest.mark.slow

QUICKSTART = "configs/quickstart.yaml"
METHODS = {  # test_agreement.py compares all of them, on plain processes
    "gossip_pga": {
        "algorithm": {"name": "gossip_pga", "period": 8},
        "topology": {"name": "one_peer_exponential"},
    },
    "gossip_aga": {
        "algorithm": {"name": "gossip_aga", "initial_period": 4, "warmup": 20},
        "topology": {"file": "topologies/house5.gml"},
    },
}


def on_both(config, **overrides: Any):
    """The results of a run on both engines."""
    return [decentral.run(config, engine=engine, **overrides) for engine in ("sim", "ray")]


def assert_agree(config, **overrides: Any):
    """Both engines have the same records and the same model. Returns the results."""
    sim, launched = on_both(config, **overrides)
    assert_same_records(launched.metrics, sim.metrics)
    model = launched.model.state_dict()
    for name, value in sim.model.state_dict().items():
        np.testing.assert_allclose(model[name], value, rtol=1e-9, atol=1e-13, err_msg=name)
    return sim, launched


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.nightly_except("gossip_pga")
def test_engines_agree_over_a_whole_run(cluster, method):
    changes = {
        "workers": 5,
        "steps": 80,
        "lr_schedule.milestones": [40],
        "record.evaluate_every": 20,
        "dtype": "float64",
        "task.validation": 0.1,
    }
    assert_agree(QUICKSTART, **METHODS[method], **changes)


@pytest.mark.nightly
def test_engines_agree_on_a_model_with_python_state_whose_worker_is_replaced(cluster):
    assert_agree(
        QUICKSTART,
        workers=3,
        steps=12,
        dtype="float64",
        task={"name": "tests.helpers.own_layers:task", "stacks": False, "batch_size": 6},
        optimizer={"name": "sgd", "lr": 0.01},
        faults=[{"kind": "kill", "worker": 1, "step": 6}],
        **{"record.every": 3, "record.evaluate_every": 3},
    )


@pytest.mark.nightly
def test_engines_agree_on_batches_that_grow(cluster):
    sim, _ = assert_agree(
        QUICKSTART,
        workers=3,
        steps=30,
        dtype="float64",
        algorithm={"name": "local_sgd", "period": 6},
        gradient={"accumulate": 2},
        norm_test={"tolerance": 0.2, "every": 5, "max_accumulate": 8},
    )
    assert sim.metrics.batch_size.iloc[-1] > 2 * 32


@pytest.mark.system
def test_an_asynchronous_method_trains_on_both_engines(cluster):
    """The order of the gradients differs between the engines.

    The bytes sent and the clock are equal, and both engines learn.
    """
    results = on_both(
        QUICKSTART,
        workers=4,
        steps=300,
        algorithm={"name": "a2cid2", "schedule": {"name": "every", "period": 150}},
        record={"every": 50},
    )
    sim, launched = (result.metrics for result in results)
    assert list(sim.bytes_sent) == list(launched.bytes_sent)
    np.testing.assert_allclose(sim.sim_time_s, launched.sim_time_s, rtol=1e-12)
    assert list(sim.lr) == list(launched.lr)
    for metrics in (sim, launched):
        assert metrics.eval_accuracy.iloc[-1] > 0.9


@pytest.mark.parametrize("buffers", ["average", "recalibrate"])
@pytest.mark.nightly_except("average")
def test_engines_agree_on_models_with_buffers(cluster, small, write_module, buffers):
    write_module("normed", NORMED)
    config = small | {
        "workers": 3,
        "steps": 12,
        "buffers": buffers,
        "task": {"name": "normed:make", "batch_size": 8},
        "optimizer": {"name": "adam", "lr": 0.01},
        "topology": {"name": "path"},
        "diagnostics": {
            "every": 6,
            "gradient_norms": {"batches": 3},
            "sharpness": {},
            "trace": {"vectors": 3},
            "drift": True,
        },
    }
    sim, _ = assert_agree(config)
    assert sim.metrics.filter(regex="^(sharpness|drift)").notna().sum().min() == 2
    assert sim.model.state_dict()["1.running_mean"].abs().max() > 0.01  # the statistics did move


@pytest.mark.smoke
def test_engines_agree_on_a_method_of_the_users_own(cluster, quick, write_module):
    write_module("drifting", DRIFTING)
    assert_agree(quick | {"algorithm": {"name": "drifting:drift", "share": 0.5}, "steps": 6})


DRIFTING = """
from decentral.algorithms import Algorithm, Averaging, StepRule
from decentral.algorithms.schedules import Every

class Drift(StepRule):
    equation = "s <- W (s + g);  x <- W (x - gamma (g + share s))"
    source, sends, requires = "made up", "2 D to each neighbour", "doubly stochastic"

    def __init__(self, share):
        self.share = share

    def step(self, replica):
        gradient, state = replica.gradient(), replica.state
        total = state["sum"] + gradient if state else gradient.clone()
        replica.mix_(total)
        state["sum"] = total
        replica.descend(gradient + self.share * total)
        replica.average()

def drift(share: float, period: int = 4) -> Algorithm:
    return Algorithm(Drift(share), Averaging.NEIGHBOURS, Every(period))
"""


NORMED = """
import torch
from torch import nn
from decentral import Task

def make(workers, seed):
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(90, 6, generator=generator) * 3 + 1
    y = (x[:, 0] > x[:, 1]).long()
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        first, last = nn.Linear(6, 6), nn.Linear(6, 2)
        tied = nn.Linear(6, 6)
        tied.weight = first.weight
        frozen = nn.Linear(6, 6).requires_grad_(False)
        norm = nn.BatchNorm1d(6)  # one layer in two places
        model = nn.Sequential(first, norm, tied, frozen, nn.Tanh(), norm, last)
    return Task(model, nn.functional.cross_entropy, (x, y), (x, y))
"""


@pytest.mark.parametrize("exclude", ["none", "norms_and_biases"])
@pytest.mark.nightly_except("norms_and_biases")
def test_engines_agree_on_a_model_with_every_kind_of_parameter(
    cluster, small, write_module, exclude
):
    """Weights, biases, norms, and an embedding that is also the output layer.

    Some are frozen, and one worker is replaced.
    """
    write_module("language", LANGUAGE)
    config = small | {
        "workers": 3,
        "steps": 12,
        "task": {"name": "language:make", "batch_size": 4},
        "optimizer": {
            "name": "adamw",
            "lr": 0.001,
            "weight_decay": 20.0,
            "weight_decay_exclude": exclude,
        },
        "topology": {"name": "path"},
        "faults": [{"kind": "kill", "worker": 1, "step": 5}],
    }
    sim = assert_agree(config)[0].model.state_dict()
    start = build(load(config)).task.model.state_dict()
    for name, value in sim.items():
        frozen = name in ("mixer.bias", "first_norm.weight")
        assert torch.equal(value, start[name].double()) == frozen, name
    assert torch.equal(sim["embedding.weight"], sim["head.weight"])
    # Twelve steps shrink what decays by 0.98^12 = 0.785; Adam itself moves it by about 0.012.
    for name in ("embedding.weight", "mixer.weight", "last_norm.weight"):
        decays = name != "last_norm.weight" or exclude == "none"
        expected = start[name] * (0.98**12 if decays else 1)
        assert (sim[name] - expected).abs().max() < 0.02, name


LANGUAGE = """
import torch
from torch import nn
from decentral import Task

class Language(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(7, 6)
        self.first_norm, self.last_norm = nn.LayerNorm(6), nn.LayerNorm(6)
        self.mixer = nn.Linear(6, 6)
        self.head = nn.Linear(6, 7, bias=False)
        self.head.weight = self.embedding.weight
        self.mixer.bias.requires_grad_(False)
        self.first_norm.weight.requires_grad_(False)

    def forward(self, tokens):
        x = self.embedding(tokens)
        return self.head(self.last_norm(x + torch.tanh(self.mixer(self.first_norm(x)))))

def loss(output, target):
    return nn.functional.cross_entropy(output.flatten(0, 1), target.flatten())

def accuracy(output, target):
    return (output.argmax(-1) == target).double().mean()

def make(workers, seed):
    generator = torch.Generator().manual_seed(seed)
    text = torch.randint(7, (60, 9), generator=generator)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        model = Language()
    data = (text[:, :-1], (text[:, :-1] * 3 + 1) % 7)
    return Task(model, loss, data, data, accuracy=accuracy)
"""


def assert_gone(pids):
    """The processes end within ten seconds."""
    _, alive = psutil.wait_procs([psutil.Process(p) for p in pids if psutil.pid_exists(p)], 10)
    assert not alive


def test_a_killed_worker_is_named_at_once(cluster):
    config = load(
        QUICKSTART,
        {
            "workers": 4,
            "steps": 10_000,
            "record.every": 5_000,
            "on_worker_failure": "stop",
        },
    )
    experiment = prepare(config)
    engine = RayEngine(experiment, clock=ManualClock())  # so no deadline of the driver passes
    try:
        coordinator = RunCoordinator(experiment, engine)
        segments = coordinator.records()
        next(segments)
        pid = engine._worker_group.workers[2].pid
        os.kill(pid, signal.SIGKILL)
        with pytest.raises(decentral.WorkerError, match=rf"worker 2 \(process {pid}.*died.*step"):
            for _ in segments:
                pass
    finally:
        pids = [handle.pid for handle in engine._worker_group.workers.values()]
        engine.close()
    assert_gone(pids)


FAILING = """
import torch
from decentral import Task

class Fails(torch.nn.Linear):
    calls = 0

    def forward(self, x):
        Fails.calls += 1
        if Fails.calls > 20:
            raise OSError("the disk is gone")
        return super().forward(x)

def make(workers, seed):
    return Task(Fails(2, 1), torch.nn.functional.mse_loss, (torch.ones(9, 2), torch.ones(9, 1)))
"""


def test_a_workers_error_is_reported_and_the_records_are_kept(
    cluster, small, tmp_path, write_module
):
    write_module("failing", FAILING)
    config = small | {"workers": 2, "steps": 1000, "engine": "ray", "record": {"every": 5}}
    config["task"] = {"name": "failing:make", "batch_size": 4}
    with pytest.raises(decentral.WorkerError, match=r"worker \d failed at step \d+.*disk is gone"):
        decentral.run(config, out=tmp_path / "out")
    assert len(rows_of(tmp_path / "out")) >= 2
    assert summary_of(tmp_path / "out")["status"] == "failed"


def test_one_worker_runs_on_ray(cluster):
    _, launched = assert_agree(QUICKSTART, workers=1, steps=20, dtype="float64")
    assert launched.metrics.consensus_distance.abs().max() == 0


@pytest.mark.nightly
def test_bfloat16_runs_on_both_engines(cluster):
    changes: dict[str, Any] = {"workers": 3, "steps": 24, "dtype": "bfloat16", "record.every": 8}
    sim, launched = (result.metrics.loss for result in on_both(QUICKSTART, **changes))
    assert launched.iloc[-1] < 0.7 * launched.iloc[0]
    np.testing.assert_allclose(sim, launched, rtol=0.2)  # eight bits of mantissa


def test_the_simulator_takes_only_threads_that_the_work_is_worth(quick, monkeypatch):
    seen = []

    def watch(self, *_, **__):
        seen.append(torch.get_num_threads())
        return original(self, *_, **__)

    original = SynchronousReplica.run_steps
    monkeypatch.setattr(SynchronousReplica, "run_steps", watch)
    before = torch.get_num_threads()
    large = {"name": "digits", "batch_size": 64, "model": {"name": "mlp", "hidden": [1024, 1024]}}
    try:
        torch.set_num_threads(2)
        for change in ({}, {"task": large}, {"sim": {"threads": 3}}):
            decentral.run(quick | {"engine": "sim", "steps": 1} | change)
            assert torch.get_num_threads() == 2  # as before the run
    finally:
        torch.set_num_threads(before)
    assert seen == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "side", "workers", "steps"),
    [
        ({"name": "mlp", "hidden": [256]}, 8, 130, CALLS_BEFORE),  # most passes are replayed
        # The first passes run in turn, and then side by side.
        ({"name": "cnn"}, 8, 16, 2),  # in one pass
        ({"name": "resnet", "depth": 8}, 32, 5, 2),
    ],
)
@pytest.mark.nightly_except("model1-8-16-2")
def test_the_simulator_computes_the_same_with_any_number_of_cores(model, side, workers, steps):
    def images(workers, seed):
        draws = torch.Generator().manual_seed(0)
        x = torch.randn(320, 1, side, side, generator=draws)
        target = torch.randint(10, (320,), generator=draws)
        network = build_model(model, (1, side, side), 10, seed)
        return decentral.Task(network, nn.functional.cross_entropy, (x, target))

    config = {
        "workers": workers,
        "steps": steps,
        "task": {"name": images, "batch_size": 32},
        "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9},
        "algorithm": {"name": "gossip_pga", "period": 2},
        "topology": "ring",
    }
    before, ends = torch.get_num_threads(), []
    try:
        for cores in (1, 2, 3, 8):
            torch.set_num_threads(cores)
            simulator = Simulator(experiment := prepare(load(config)))
            list(RunCoordinator(experiment, simulator).records())
            ends.append(simulator.replica.x)
    finally:
        torch.set_num_threads(before)
    assert all(torch.equal(ends[0], end) for end in ends[1:])
