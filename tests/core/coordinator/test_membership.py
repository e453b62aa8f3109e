"""Workers leave and join. The others are compared with hand-written loops."""

import gc
import weakref

import numpy as np
import pytest
import torch
import torch.distributed as dist

import decentral
from decentral import topology as topologies
from decentral.algorithms import PRESETS
from decentral.config.reading import load
from decentral.core.events import Event
from decentral.core.mixing import Mixing
from decentral.core.segment import Averaging, Segment
from decentral.core.synchronous import SynchronousReplica
from decentral.engines.experiment import build
from decentral.engines.simulator.engine import Simulator
from decentral.network.peer import PeerComm
from decentral.network.timeout import FixedTimeout
from decentral.network.transport import Transport
from decentral.topology.timing.clock import Clock
from decentral.training.recovery import change_workers
from tests.helpers.harness import N, Quadratic, replica_of, ring
from tests.helpers.processes import run_on_ranks
from tests.helpers.runs import Diary

LR = 0.1


@pytest.fixture
def points(small):
    """Five workers with one sample each, so that their gradients are exact: a_i (x - c_i)."""
    del small["checkpoint"]
    return small | {
        "workers": 5,
        "steps": 8,
        "task": small["task"] | {"samples_per_worker": 1},
        "optimizer": {"name": "sgd", "lr": LR},
        "algorithm": {"name": "gossip_sgd"},
        "record": {"every": 1},
    }


def gradients(config):
    """a_i and a_i c_i of each worker, [n, D]."""
    train = build(load(config)).task.train
    samples = [train[i] for i in range(config["workers"])]
    root, scaled = (torch.stack(part).numpy() for part in zip(*samples, strict=True))
    return root**2, root * scaled


def gossip(x, W, a, b, steps):
    for _ in range(steps):
        x = W @ (x - LR * (a * x - b))
    return x


def mixing_matrix(n):
    return topologies.build(n, "ring").matrices[0].toarray()


def model_of(config):
    return decentral.run(config).model.get_parameter("x").detach().numpy()


# In the simulator.


@pytest.mark.slow
def test_remaining_workers_continue_over_a_smaller_ring(points):
    """Worker 2 dies before step 3. From then on worker 0 reads the data of both."""
    points |= {"faults": [{"kind": "kill", "worker": 2, "step": 3}], "on_worker_failure": "shrink"}
    a, b = gradients(points)
    x = gossip(np.zeros((5, 3)), mixing_matrix(5), a, b, 3)
    left = [0, 1, 3, 4]
    a[0], b[0] = (a[0] + a[2]) / 2, (b[0] + b[2]) / 2
    x = gossip(x[left], mixing_matrix(4), a[left], b[left], 5)
    np.testing.assert_allclose(model_of(points), x.mean(0), rtol=1e-12)
    metrics = decentral.run(points).metrics
    assert list(metrics.workers) == [5, 5, 5, 4, 4, 4, 4, 4]
    assert list(np.diff(metrics.bytes_sent)) == [5 * 2 * 24] * 2 + [4 * 2 * 24] * 5


@pytest.mark.parametrize(
    "optimizer", [{"name": "sgd", "lr": LR, "momentum": 0.9}, {"name": "adamw", "lr": LR}]
)
def test_the_memory_of_the_old_group_is_freed_at_once(points, optimizer):
    """This includes models, gradients and momentum, and needs no garbage collection."""
    points |= {"optimizer": optimizer, "lr_schedule": {"name": "cosine", "T_max": 8}}
    simulator = Simulator(build(load(points)))
    segment = Segment(0, 2, Averaging.NEIGHBOURS, True, record=True)
    gc.disable()
    try:
        simulator.train(segment)
        replica = simulator.replica
        assert isinstance(replica, SynchronousReplica)
        state = [t for held in replica.optimizer.state.values() for t in held.values()]
        buffers = [replica.x, replica.passes.gradient.value, *(t for t in state if t.dim() == 2)]
        assert len(buffers) >= 3
        before = [weakref.ref(buffer) for buffer in buffers]
        del replica, state, buffers
        simulator.regroup([0, 1, 3, 4])
        assert [buffer() for buffer in before] == [None] * len(before)
    finally:
        gc.enable()


@pytest.mark.slow
def test_a_replacement_starts_from_the_mean_of_the_others(points):
    points |= {"faults": [{"kind": "kill", "worker": 2, "step": 3}]}
    a, b = gradients(points)
    x = gossip(np.zeros((5, 3)), mixing_matrix(5), a, b, 3)
    x[2] = x[[0, 1, 3, 4]].mean(0)
    x = gossip(x, mixing_matrix(5), a, b, 5)
    np.testing.assert_allclose(model_of(points), x.mean(0), rtol=1e-12)


@pytest.mark.slow
def test_a_worker_that_comes_back_has_its_own_data_again(points):
    faults = [{"kind": "kill", "worker": 2, "step": 1}, {"kind": "join", "worker": 2, "step": 4}]
    points |= {"faults": faults, "on_worker_failure": "shrink"}
    a, b = gradients(points)
    x = gossip(np.zeros((5, 3)), mixing_matrix(5), a, b, 1)
    left, shared = [0, 1, 3, 4], (a[0] + a[2]) / 2
    fewer_a, fewer_b = a.copy(), b.copy()
    fewer_a[0], fewer_b[0] = shared, (b[0] + b[2]) / 2
    y = gossip(x[left], mixing_matrix(4), fewer_a[left], fewer_b[left], 3)
    x[left], x[2] = y, y.mean(0)
    x = gossip(x, mixing_matrix(5), a, b, 4)
    np.testing.assert_allclose(model_of(points), x.mean(0), rtol=1e-12)


@pytest.mark.slow
def test_stop_stops_at_a_scripted_death(points):
    points |= {"faults": [{"kind": "kill", "worker": 2, "step": 3}], "on_worker_failure": "stop"}
    with pytest.raises(decentral.WorkerError, match="worker 2 died before step 3"):
        decentral.run(points)


@pytest.mark.slow
def test_a_run_without_workers_fails(points):
    faults = [{"kind": "kill", "worker": worker, "step": 3} for worker in range(5)]
    with pytest.raises(decentral.WorkerError, match="no workers are left"):
        decentral.run(points | {"faults": faults})


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gossip_pga", "gradient_tracking", "sgp", "parallel_sgd"])
def test_a_resumed_run_has_the_workers_that_it_had(quick, tmp_path, method):
    """Two workers are absent at the checkpoint. The run is bit for bit the uninterrupted one."""
    quick |= {
        "workers": 5,
        "algorithm": {"name": method},
        "optimizer": {"name": "adam", "lr": 0.01},
        "on_worker_failure": "shrink",
        "checkpoint": {"every": 11},
        "faults": [
            {"kind": "kill", "worker": 1, "step": 4},
            {"kind": "kill", "worker": 3, "step": 9},
            {"kind": "join", "worker": 1, "step": 17},
        ],
    }
    if method == "gossip_pga":
        quick["algorithm"] = {"name": method, "period": 4}
    if method == "sgp":
        quick["topology"] = {"name": "exponential", "weights": "push"}
    whole = decentral.run(quick)
    decentral.run(quick, out=tmp_path, watcher=Diary(stop_at=11))
    (tmp_path / "checkpoints/step-00000011/checksums.json").stat()
    resumed = decentral.resume(tmp_path, steps=24)
    assert list(resumed.metrics.workers)[-4:] == [3, 4, 4, 4]
    for column in ("loss", "consensus_distance", "bytes_sent", "sim_time_s", "workers"):
        assert list(resumed.metrics[column])[4:] == list(whole.metrics[column])[4:], column


@pytest.mark.slow
@pytest.mark.parametrize("workers", [3, 7])
def test_a_run_resumes_with_another_number_of_workers(points, tmp_path, workers):
    """The first workers keep their models. New ones start from the mean."""
    a, b = gradients(points | {"workers": workers})
    own_a, own_b = gradients(points)
    x = gossip(np.zeros((5, 3)), mixing_matrix(5), own_a, own_b, 4)
    diary = Diary()
    decentral.run(points | {"steps": 4, "checkpoint": {"every": 4}}, out=tmp_path)
    resumed = decentral.resume(tmp_path, watcher=diary, workers=workers, steps=8)
    x = np.concatenate([x, np.tile(x.mean(0), (2, 1))])[:workers]
    x = gossip(x, mixing_matrix(workers), a, b, 4)
    np.testing.assert_allclose(
        resumed.model.get_parameter("x").detach().numpy(), x.mean(0), rtol=1e-12
    )
    told = {
        3: ["3 of 5 workers continue"],
        7: ["5 of 5 workers continue", "2 new workers start from their mean"],
    }
    assert diary.said[1 : 1 + len(told[workers])] == told[workers]
    assert list(resumed.metrics.step) == list(range(1, 9))


# What is remembered.


def tensors(value):
    """The tensors in a nested state."""
    if isinstance(value, dict):
        return [tensor for inner in value.values() for tensor in tensors(inner)]
    return [value.clone()] if isinstance(value, torch.Tensor) else []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "count"),
    [
        ({"optimizer": {"name": "sgd", "lr": 0.01, "momentum": 0.9}}, 2),
        ({"optimizer": {"name": "adamw", "lr": 0.01}}, 3),
        # The optimizer has a state for each of several groups of parameters.
        (
            {
                "optimizer": {
                    "name": "adamw",
                    "lr": 0.01,
                    "weight_decay_exclude": "norms_and_biases",
                }
            },
            9,
        ),
        ({"algorithm": {"name": "qg_dsgdm"}, "optimizer": {"name": "sgd", "lr": 0.01}}, 2),
    ],
)
def test_new_workers_start_from_the_mean_model_and_state(quick, change, count):
    simulator = Simulator(build(load(quick | change)))
    simulator.train(Segment(0, 3, Averaging.NEIGHBOURS, False, record=False))

    def memory():
        replica = simulator.replica
        assert isinstance(replica, SynchronousReplica)
        return [replica.x.clone(), *tensors(replica.state), *tensors(replica.optimizer.state)]

    before = memory()
    simulator.regroup([0, 1, 2, 3], new=[2])
    assert sum(t.dim() == 2 for t in before) == count
    for was, now in zip(before, memory(), strict=True):
        if was.dim():
            torch.testing.assert_close(now[[0, 1, 3]], was[[0, 1, 3]], rtol=0, atol=0)
            torch.testing.assert_close(now[2], was[[0, 1, 3]].mean(0), rtol=1e-12, atol=1e-16)
        else:
            assert now == was == 3


@pytest.mark.parametrize("method", ["gradient_tracking", "d2", "choco_sgd", "sgp"])
def test_state_that_depends_on_the_group_starts_again_with_a_new_group(method):
    """The next step equals the first step of a run."""
    topology = topologies.build(N, "ring", weights="lazy") if method == "d2" else ring()
    options = {"compression": {"name": "top_k", "fraction": 0.5}, "consensus_step": 0.4}
    algorithm = PRESETS[method](**options if method == "choco_sgd" else {})
    replica = replica_of(algorithm, Quadratic(), topology)
    replica.run_steps(Segment(0, 3, Averaging.NEIGHBOURS, False, record=False))
    fresh_problem = Quadratic()
    fresh_problem.parameters = replica.x.clone()
    fresh = replica_of(algorithm, fresh_problem, topology)
    change_workers(replica, replica.comm, None)
    segment = Segment(3, 4, Averaging.NEIGHBOURS, False, record=False)
    for one in (replica, fresh):
        one.run_steps(segment)
    torch.testing.assert_close(replica.x, fresh.x, rtol=1e-14, atol=0)


def test_parallel_workers_have_one_model_again_after_a_failure():
    replica = replica_of(PRESETS["parallel_sgd"](), Quadratic())
    replica.run_steps(Segment(0, 2, Averaging.NOBODY, False, record=False))
    replica.x[0] += 1
    mean = replica.x.mean(0)
    change_workers(replica, replica.comm, None)
    torch.testing.assert_close(replica.x, mean.expand(N, -1), rtol=1e-14, atol=0)


def test_an_interrupted_average_is_completed():
    """A segment without steps takes the record and the global average, also of the outer
    optimizer's state.
    """
    algorithm = PRESETS["slowmo"](period=4)
    replica = replica_of(algorithm, Quadratic())
    replica.run_steps(Segment(0, 3, Averaging.NOBODY, False, record=False))
    x = replica.x.clone()
    replica.state["outer_model"][0] += 1  # as if worker 0 had had its global average
    outer = replica.state["outer_model"].mean(0)
    report = replica.run_steps(Segment(3, 3, Averaging.NOBODY, True, record=True))
    assert report.stop == 3
    assert not report.loss.any()
    assert report.deviation is not None
    np.testing.assert_allclose(report.deviation, ((x - x.mean(0)) ** 2).sum(1), rtol=1e-13)
    torch.testing.assert_close(replica.x, x.mean(0).expand(N, -1), rtol=1e-14, atol=0)
    torch.testing.assert_close(replica.state["outer_model"], outer.expand(N, -1))


# Data.


def test_remaining_workers_read_the_data_of_absent_ones(points):
    experiment = build(load(points | {"workers": 6}))
    sampler = experiment.data.sampler([1, 4], members=[1, 4])
    drawn = [set(sampler.indices(step)[row].tolist()) for step in range(9) for row in (0, 1)]
    # Absent are 0, 2, 3 and 5, which go to 1, 4, 1 and 4.
    assert set.union(*drawn[::2]) == {1, 0, 3}
    assert set.union(*drawn[1::2]) == {4, 2, 5}
    alone = experiment.data.sampler([1], members=[1, 4])
    assert alone.indices(5).tolist() == sampler.indices(5)[:1].tolist()


# The clock.


def test_the_clock_continues_for_the_remaining_workers():
    clock = Clock(np.array([1.0, 2.0, 5.0]), 0.5, 1e3, topologies.build(3, "ring"))
    clock.advance(Event("compute", 0, 0))
    clock.regroup([0, 1], topologies.build(2, "ring"))
    clock.advance(Event("neighbours", 0, 100))  # from 2 on, latency, and 0.1 s of sending
    np.testing.assert_allclose(clock.now, [2.6, 2.6, 5.0])
    clock.advance(Event("everyone", 0, 100))
    np.testing.assert_allclose(clock.now[:2], 2.6 + 2 * 0.5 + 2 * 100 / 2 / 1e3)
    clock.advance(Event("compute", 1, 0))
    clock.regroup([0, 1, 2], topologies.build(3, "ring"))
    np.testing.assert_allclose(clock.now, [4.7, 5.7, 5.7])


# One worker's side of a failure.


def _cut_off(rank):
    """Three in a ring; 2 stays connected but misses the second exchange, so a timeout ends it."""
    store, transport = dist.distributed_c10d._get_default_store(), Transport()
    comm = PeerComm(Mixing(topologies.build(3, "ring")), transport, survives_failure=True)
    x = torch.full((2,), float(rank), dtype=torch.float64)
    first = comm.mix(x, 0)
    dist.barrier()
    if rank == 2:
        store.wait(["gave up 0", "gave up 1"])
        return first.tolist(), None, None, None
    transport.timeout = FixedTimeout(0.5)
    second = comm.mix(x, 1)
    store.set(f"gave up {rank}", "")
    assert comm.failure is not None
    alone = comm.mean(x, 2), comm.mix(x, 2), comm.minimum(x, 2)
    peer = comm.failure.peer, comm.failure.step
    return first.tolist(), second.tolist(), peer, [value.tolist() for value in alone]


@pytest.mark.slow
def test_a_disconnected_worker_continues_alone():
    for rank, (first, second, peer, alone) in enumerate(run_on_ranks(3, _cut_off)[:2]):
        assert first == [1.0, 1.0]
        assert second == [rank, rank]  # no averaging at the step that failed
        assert peer == (2, 1)
        assert alone == [[rank, rank]] * 3


def test_an_elastic_number_of_workers_is_two_keys(points):
    config = load(points | {"workers": {"min": 2, "max": 5}})
    assert (config.workers, config.min_workers) == (5, 2)
    assert Simulator(build(config)).members == (0, 1, 2, 3, 4)


@pytest.mark.slow
def test_a_run_whose_method_has_no_topology_for_those_left_stops(quick):
    """D2 needs eigenvalues above -1/3, which a ring of four has not."""
    quick |= {
        "workers": 5,
        "algorithm": {"name": "d2"},
        "optimizer": {"name": "sgd", "lr": 0.01},
        "topology": {"name": "ring", "weights": "metropolis"},
        "faults": [{"kind": "kill", "worker": 1, "step": 4}],
        "on_worker_failure": "shrink",
    }
    with pytest.raises(
        decentral.WorkerError, match=r"there is no topology for the 4 workers that are left"
    ):
        decentral.run(quick)
