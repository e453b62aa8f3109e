"""Records have measurements that do not depend on where they fall in the period."""

import json
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral.algorithms import Algorithm, Averaging
from decentral.config.reading import load
from decentral.core.coordinator.columns import BEFORE_AVERAGE, CONSENSUS
from decentral.core.rule import StepRule
from decentral.core.schedules import Every
from decentral.core.stacked import StackedComm
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.evaluation.own_models import columns
from decentral.engines.preflight import prepare
from decentral.engines.simulator.engine import Simulator
from decentral.records.run_directory import read_workers
from tests.helpers.layered import as_format
from tests.helpers.method_cases import CONFIG, MLP, PLAIN_SGD
from tests.helpers.runs import Diary, assert_same_records, rows_of, sign

pytestmark = pytest.mark.slow

STEPS = 23
BASE = CONFIG | PLAIN_SGD | {"steps": STEPS, "record": {"every": 4, "evaluate_every": 8}}
LOCAL = {"name": "local_sgd", "period": 3}
LOSS = f"eval_loss{BEFORE_AVERAGE}"
UNEQUAL = MLP | {"partition": {"kind": "dirichlet_unequal", "alpha": 0.5}}
UNEQUAL["model"] = {"name": "mlp", "hidden": [2]}  # so that a sketch has all parameters


class WithoutMean(StepRule):
    """Local SGD that measures the consensus distance before it knows the mean."""

    requires, may_idle, takes_weights = None, True, True

    def step(self, replica):
        replica.local_step()
        replica.record(replica.x)
        if replica.averaging is Averaging.EVERYONE:
            replica.mean_(replica.x)


def every(period, first=None):
    return range(first or period, STEPS + 1, period)


# The method, further keys, and the averages that records show. None takes them from the traffic.
CASES = {
    "local_sgd": (LOCAL, {}, every(3)),
    "long period": (LOCAL | {"period": 9}, {}, every(9)),
    "gossip_pga": ({"name": "gossip_pga", "period": 5}, {}, every(5)),
    "hierarchical": (
        {"name": "hierarchical_sgd", "period": 6, "group_period": 2, "groups": 2},
        {},
        every(6),
    ),
    "diloco": ({"name": "diloco", "period": 5}, {}, every(5)),
    "streaming": (
        {"name": "streaming_diloco", "period": 6, "fragments": 2, "delay": 1},
        {},
        every(6, 7),
    ),
    "scaffold": ({"name": "scaffold", "period": 5}, {"participation": 0.5}, every(5)),
    "fedavg": (LOCAL, {"participation": 0.5}, every(3)),
    "overlap": (LOCAL | {"overlap": True}, {}, every(3)),
    "bits": (LOCAL | {"bits": 4}, {"task": UNEQUAL, "weighting": "samples"}, every(3)),
    "own rule": (
        Algorithm(WithoutMean(), Averaging.NOBODY, Every(3)),
        {"participation": 0.5},
        every(3),
    ),
    "proxskip": ({"name": "proxskip", "probability": 0.3}, {}, None),
    "qsr": ({"name": "qsr", "base_period": 3, "alpha": 0.12}, {}, None),
    "post_local": ({"name": "post_local_sgd", "period": 5, "start": 9}, {}, None),
    "asynchronous": (
        {"name": "ad_psgd", "schedule": {"name": "every", "period": 5}},
        {},
        every(5),
    ),
}
WITHOUT_GLOBAL_PERIOD = {
    "gossip_period": ({"name": "gossip_sgd", "gossip_period": 3}, {}, every(3)),
    "noloco": ({"name": "noloco", "period": 5}, {}, every(5)),
    "gossip_sgd": ("gossip_sgd", {}, every(1)),
    "period 1": (LOCAL | {"period": 1}, {}, every(1)),
    "ad_psgd": ("ad_psgd", {}, ()),
    "sites": ({"name": "diloco", "period": 5}, {"over": {}}, ()),
}
ALL_CASES = CASES | WITHOUT_GLOBAL_PERIOD


def config_of(name, **changes):
    method, keys, _ = ALL_CASES[name]
    config = BASE | keys | {"algorithm": method}
    return load(config | ({"topology": None} if "over" in keys else {}), changes)


def records_of(config) -> dict[Any, Any]:
    """The records and the workers' metrics, by step."""
    experiment = prepare(config)
    coordinator = RunCoordinator(experiment, Simulator(experiment))
    records = filter(None, coordinator.records())
    return {record["step"]: (record, coordinator.evaluator.worker_metrics) for record in records}


def regression(workers, seed):
    data = torch.randn(12, 3), torch.randn(12, 1)
    return decentral.Task(nn.Linear(3, 1, bias=False), nn.functional.mse_loss, data, data)


def test_local_sgd_has_the_values_of_a_loop_by_hand():
    task = {"name": regression, "sampling": "full"}
    config = load(BASE, {"task": task, "algorithm": LOCAL | {"period": 5}, "lr_schedule": None})
    experiment = prepare(config)
    data, model = experiment.task.train, experiment.task.model
    a, b = (tensor.double().numpy() for tensor in data[:])  # pyright: ignore
    x = np.tile(next(model.parameters()).detach().double().numpy(), (4, 1))
    found, distance, losses = records_of(config), None, None
    for step in range(1, STEPS + 1):
        if step % 5 == 0:
            losses = np.mean((a @ x.T - b) ** 2, axis=0)
        for worker, rows in enumerate(map(np.asarray, experiment.data.shards)):
            x[worker] -= 0.1 * 2 * a[rows].T @ (a[rows] @ x[worker] - b[rows, 0]) / len(rows)
        now = np.sqrt(np.sum((x - x.mean(axis=0)) ** 2) / 4)
        if step % 5 == 0:
            distance, x[:] = now, x.mean(axis=0)
        if step in found:
            assert found[step][0][CONSENSUS] == pytest.approx(distance or now, rel=1e-12)
        if step in (8, 16, STEPS):
            record, workers = found[step]
            assert losses is not None
            assert workers[LOSS] == pytest.approx(losses, rel=1e-12)
            assert record[f"{LOSS}_worst"] == pytest.approx(losses.max(), rel=1e-12)


@pytest.mark.parametrize("name", ALL_CASES)
@pytest.mark.nightly_except(
    "local_sgd", "gossip_pga", "streaming", "overlap", "gossip_period", "ad_psgd"
)
def test_a_record_shows_the_last_average_as_a_record_of_each_step_does(name):
    dense = records_of(config_of(name, record={"every": 1, "evaluate_every": 1}))
    averages = ALL_CASES[name][2]
    if averages is None:
        sent = [0, *(record["bytes_sent"] for record, _ in dense.values())]
        averages = [step for step in dense if sent[step] > sent[step - 1]]
    for step, (record, workers) in records_of(config_of(name)).items():
        last = max((average for average in averages if average <= step), default=None)
        expected = dense[last or step][0]["consensus_distance"]
        assert record[CONSENSUS] == pytest.approx(expected, rel=1e-6)  # weights may be float32
        for column in "consensus_distance", "bytes_sent", "sim_time_s":
            assert record[column] == pytest.approx(dense[step][0][column], rel=1e-12)
        if name in WITHOUT_GLOBAL_PERIOD:
            assert not any(column.startswith(LOSS) for column in record)
        elif "eval_loss" in record:
            before = step if last is None or (name == "post_local" and last <= 9) else last - 1
            assert workers[LOSS] == dense[before][1]["eval_loss"]


@pytest.mark.parametrize("name", ["gossip_period", "streaming", "bits", "own rule", "overlap"])
def test_the_measurement_needs_no_exchange(name, monkeypatch):
    steps, start_mean = set(), StackedComm.start_mean

    def spy(comm, x, step, counted=True, *others, **options):
        steps.update([] if counted else [step + 1])
        return start_mean(comm, x, step, counted, *others, **options)

    monkeypatch.setattr(StackedComm, "start_mean", spy)
    records_of(config_of(name, record={"every": STEPS, "exact_consensus": True}))
    assert steps - {3} == {STEPS}  # the first average with `bits` compares the anchors


def test_only_the_averages_that_records_show_are_measured(monkeypatch):
    experiment = prepare(config_of("local_sgd", record={"every": 10, "evaluate_every": 20}))
    simulator, segments, evaluated = Simulator(experiment), [], []
    run, evaluate = simulator.train, simulator.evaluate_workers
    monkeypatch.setattr(simulator, "train", lambda each, _: segments.append(each) or run(each))
    monkeypatch.setattr(
        simulator, "evaluate_workers", lambda _: evaluated.append(segments[-1].stop) or evaluate()
    )
    list(RunCoordinator(experiment, simulator).records())
    assert [segment.stop for segment in segments if segment.before_average] == [9, 18, 21]
    assert evaluated == [17, 20]


@pytest.mark.parametrize("steps", [96, 100, 103])
def test_longer_periods_have_larger_distances_wherever_the_run_ends(steps):
    config = BASE | {"steps": steps, "lr_schedule": None, "optimizer": {"name": "sgd", "lr": 0.02}}
    runs = (records_of(load(config, {"algorithm": LOCAL | {"period": h}})) for h in (4, 8, 16, 32))
    distances = np.array([records[steps][0][CONSENSUS] for records in runs])
    assert all(distances[1:] > 1.3 * distances[:-1])


def test_step_0_has_the_ordinary_values(tmp_path):
    decentral.run(config_of("bits", steps=1), out=tmp_path)
    initial = json.loads((tmp_path / "initial.json").read_text())
    record, workers = initial["record"], initial["workers"]
    assert record[CONSENSUS] == 0
    for name in "eval_accuracy", "own_accuracy":
        assert workers[name + BEFORE_AVERAGE] == workers[name]
        assert record[f"{name}{BEFORE_AVERAGE}_worst"] == record[f"{name}_worst"]
    assert f"{LOSS}_worst" not in record


def test_the_worst_worker_follows_the_declared_direction():
    name = f"eval_dice{BEFORE_AVERAGE}"
    assert columns({name: [0.2, 0.7]}, {"dice": True})[f"{name}_worst"] == 0.2


@pytest.mark.parametrize("name", ["local_sgd", "streaming", "qsr"])
@pytest.mark.parametrize("stop", [5, 6, 7])
def test_a_resumed_run_has_the_same_records(name, stop, tmp_path):
    config = config_of(name, checkpoint={"every": stop})
    whole = decentral.run(config, out=tmp_path / "whole")
    decentral.run(config, out=tmp_path / "run", watcher=Diary(stop))
    assert_same_records(decentral.resume(tmp_path / "run").metrics, whole.metrics)
    assert read_workers(tmp_path / "run") == read_workers(tmp_path / "whole")


def test_a_run_of_an_earlier_release_is_measured_from_its_next_average_on(tmp_path):
    config = config_of("local_sgd", checkpoint={"every": 7})
    decentral.run(config, out=tmp_path, watcher=Diary(7))
    as_format(tmp_path, 8)
    decentral.resume(tmp_path)
    rows = {row["step"]: row for row in rows_of(tmp_path)}
    assert rows[8][CONSENSUS] == rows[8]["consensus_distance"]
    assert f"{LOSS}_worst" not in rows[8]
    assert rows[16] | {"time_s": 0} == records_of(config)[16][0] | {"time_s": 0}


@pytest.mark.parametrize("damage", [{"consensus": ["far"]}, {"metrics": [["eval_loss", 1]]}])
def test_a_checkpoint_with_invalid_measurements_is_not_used(damage, tmp_path):
    decentral.run(config_of("local_sgd", checkpoint={"every": 7}), out=tmp_path, watcher=Diary(7))
    [file] = tmp_path.glob("checkpoints/*/coordinator.json")
    state = json.loads(file.read_text())
    state["before_average"] |= damage
    file.write_text(json.dumps(state))
    sign(file.parent)
    with pytest.raises(decentral.UserError, match="checkpoint"):
        decentral.resume(tmp_path)


def test_the_lists_of_an_evaluation_have_the_workers_that_are_present():
    faults = [{"kind": "kill", "worker": 1, "step": 7}, {"kind": "join", "worker": 1, "step": 15}]
    config = config_of("local_sgd", faults=faults, on_worker_failure="shrink")
    found, dense = records_of(config), records_of(load(config, {"record.evaluate_every": 1}))
    assert found[8][1][LOSS] == [dense[5][1]["eval_loss"][worker] for worker in (0, 2, 3)]
    first, *others = dense[14][1]["eval_loss"]
    assert found[16][1][LOSS] == [first, found[16][1]["eval_loss"][1], *others]


def test_a_failed_evaluation_before_an_average_leaves_out_its_columns(monkeypatch):
    evaluate = Simulator.evaluate_workers
    monkeypatch.setattr(
        Simulator,
        "evaluate_workers",
        lambda self, _: evaluate(self) if self.replica.step != 13 else 1 / 0,
    )
    result = decentral.run(config_of("local_sgd"), watcher=(diary := Diary()))
    assert [*result.metrics.dropna(subset=f"{LOSS}_worst").step] == [8, STEPS]
    assert any("own models at step 14 has failed" in line for line in diary.said)


@pytest.mark.nightly_except("local_sgd")
@pytest.mark.parametrize("name", ["local_sgd", "streaming", "bits", "gossip_period"])
def test_real_workers_have_the_simulated_records(name, cluster):
    real = decentral.run(config_of(name), engine="ray", ray={"cpus_per_worker": 0})
    assert_same_records(real.metrics, decentral.run(config_of(name)).metrics)
