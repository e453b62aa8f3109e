"""Every method gives the same run on processes that exchange messages as in the simulator.

This is the one comparison of all methods. test_engines.py repeats it for some of them on Ray, and
test_wrapper.py through `decentral.wrap`.
"""

from typing import Any
from unittest import mock

import numpy as np
import pandas
import pytest

from decentral.algorithms import PRESETS
from decentral.config.reading import load
from decentral.engines.cluster.worker import ClusterWorker
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.preflight import prepare
from decentral.engines.simulator.engine import Simulator
from tests.helpers.method_cases import ASYNCHRONOUS, CASES, IRREGULAR, METHODS, SENDING, WEIGHTED
from tests.helpers.processes import run_on_ranks
from tests.helpers.rendezvous import OneProcess, hosting, rendezvous

pytestmark = pytest.mark.slow

ALL_CASES = CASES | IRREGULAR | WEIGHTED | SENDING
TABLE = {"name": "table", "sklearn": "iris", "standardize": True, "l2": 1.0, "sampling": "full"}
UNEQUAL_AND_EXACT = {
    "workers": 3,
    "steps": 300,
    "dtype": "float64",
    "task": TABLE | {"partition": {"kind": "dirichlet_unequal", "alpha": 0.5}},
    "weighting": "samples",
    "optimizer": {"name": "sgd", "lr": 0.1},
    "topology": {"name": "path", "weights": "lazy"},
    "network": {"compute_ms": 1},
    "record": {"every": 300},
}


def arrays_of(state):
    return {name: tensor.numpy() for name, tensor in (state or {}).items()}


@mock.patch("decentral.algorithms.selection.check_topology")  # slow, and the simulator does it too
def run_worker(rank, config, port, _):
    """Return the run's records, this worker's model at its end, and the averaged model."""
    experiment = prepare(load(config))
    worker = ClusterWorker(experiment, rank, rendezvous(port, rank))
    worker.rendezvous()
    engine: Any = OneProcess(worker, config["workers"])
    records = list(RunCoordinator(experiment, engine).records())
    return records, worker.replica.x.numpy(), arrays_of(engine.average_model())


def on_processes(config):
    """Return the records, the workers' models [n, D], and their average."""
    with hosting(config["workers"]) as (port,):
        ends = run_on_ranks(config["workers"], run_worker, config, port)
    return ends[0][0], np.stack([end[1] for end in ends]), ends[0][2]


@pytest.mark.parametrize(
    "method",
    [
        pytest.param({"name": "gradient_tracking"}, marks=pytest.mark.nightly),
        pytest.param({"name": "extra"}, marks=pytest.mark.smoke),
        pytest.param({"name": "scaffold", "period": 3}, marks=pytest.mark.nightly),
    ],
)
def test_unequal_workers_reach_the_pooled_optimum_on_both_engines(method):
    config = UNEQUAL_AND_EXACT | {"algorithm": method}
    simulator = Simulator(experiment := prepare(load(config)))
    assert len({len(shard) for shard in experiment.data.shards}) == 3
    list(RunCoordinator(experiment, simulator).records())
    task: Any = experiment.task
    optimum = task.solve(*task.train.tensors).expand(3, -1)  # by Newton's method
    for x in simulator.replica.x, on_processes(config)[1]:
        np.testing.assert_allclose(x, optimum, rtol=0, atol=1e-10)


def test_all_methods_are_compared():
    assert [*METHODS, *ASYNCHRONOUS] == list(PRESETS)


@pytest.mark.parametrize("name", ALL_CASES)
@pytest.mark.nightly_except(*CASES, *[*IRREGULAR, *WEIGHTED, *SENDING][::3])
def test_processes_give_the_simulated_run(name):
    simulator = Simulator(experiment := prepare(load(ALL_CASES[name])))
    simulated = list(RunCoordinator(experiment, simulator).records())
    records, x, model = on_processes(ALL_CASES[name])
    np.testing.assert_allclose(x, simulator.replica.x, rtol=1e-9, atol=1e-11)
    ours, theirs = (
        pandas.DataFrame([record for record in each if record is not None])
        for each in (records, simulated)
    )
    for column in ("step", "period", "lr", "bytes_sent", "sim_time_s"):
        assert list(ours[column]) == list(theirs[column]), column
    has_one_model = name.startswith(("parallel_sgd", "zo_sgd", "one drawn"))
    assert ours.consensus_distance.max() > 1e-6 or has_one_model
    assert [*ours] == [*theirs]
    for column in [
        "loss",
        *ours.filter(regex="^(consensus|eval|own|train|optimality)_"),
    ]:
        np.testing.assert_allclose(ours[column], theirs[column], 1e-9, 1e-11, err_msg=column)
    expected = arrays_of(simulator.average_model())
    assert [*model] == [*expected]
    for key, value in model.items():
        np.testing.assert_allclose(value, expected[key], 1e-9, 1e-11, err_msg=key)
