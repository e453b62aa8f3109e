"""What the `ray` section of a config sets, without a cluster."""

import os
from contextlib import nullcontext

import pytest
import ray
import torch

from decentral import UserError
from decentral.config.reading import load
from decentral.config.schema import RayConfig
from decentral.config.user_code import user_traceback
from decentral.core.segment import Averaging, Segment
from decentral.core.synchronous import SynchronousReplica
from decentral.engines.cluster.calls import evaluating, training
from decentral.engines.cluster.processes.capacity import check_resources
from decentral.engines.cluster.processes.ray_cluster import check_addresses
from decentral.engines.cluster.worker_evaluation import Request
from decentral.engines.preflight import prepare
from decentral.engines.simulator.engine import Simulator
from decentral.network.tcp.sockets import LOCAL, interface_of, use_interface_of
from decentral.tasks import fetch
from decentral.tasks.sampling.own_test import random_parts
from tests.helpers.rendezvous import alone


@pytest.mark.parametrize(
    ("config", "missing"),
    [
        (RayConfig(cpus_per_worker=2.0), "3 workers x 2 CPU needed, the cluster has 4"),
        (RayConfig(gpus_per_worker=0.5), "3 workers x 0.5 GPU needed, the cluster has 1"),
        (
            RayConfig(gpus_per_worker=1, cpu_workers=1, cpus_per_worker=2),
            "3 workers x 2 CPU needed, the cluster has 4",
        ),
        (RayConfig(gpus_per_worker=0.8, cpu_workers=1), "2 workers x 0.8 GPU needed, the cluster"),
    ],
)
def test_a_cluster_that_is_too_small_is_refused(config, missing):
    nodes = [{"CPU": 4.0, "GPU": 1.0}]
    with pytest.raises(UserError, match=missing):
        check_resources(config, 3, nodes)
    check_resources(config, 2, nodes)


@pytest.mark.parametrize(
    ("keys", "missing"),
    [
        ({"gpus_per_worker": 0.6}, "x 0.6 GPU needed, the cluster has 2, in which 2 fit"),
        ({"cpus_per_worker": 3}, "x 3 CPU needed, the cluster has 9, in which 2 fit"),
        ({"resources": {"ssd": 3}}, "ray.resources: 3 workers x 3 ssd needed, the cluster has 8"),
        ({"resources": {"ssd": 1}, "cpus_per_worker": 2}, "the suitable nodes have room for 2"),
    ],
)
def test_workers_must_fit_on_single_nodes_and_gpus(keys, missing):
    nodes = [{"CPU": 4.0, "GPU": 2.0, "ssd": 8.0}, {"CPU": 5.0}]
    with pytest.raises(UserError, match=missing):
        check_resources(RayConfig(**keys), 3, nodes)
    check_resources(RayConfig(**keys), 2, nodes)


@pytest.mark.parametrize(
    ("addresses", "wrong"),
    [
        (["127.0.1.1"], "127.0.1.1"),  # Debian's for the host name
        (["10.0.0.2", "127.0.0.1"], "127.0.0.1"),
        (["127.0.0.1", "127.0.0.1"], None),  # nodes of one machine
        (["10.0.0.2", "fd00::1"], None),
    ],
)
def test_a_cluster_whose_nodes_do_not_reach_each_other_is_refused(addresses, wrong, monkeypatch):
    nodes = [{"NodeManagerAddress": address, "Alive": True} for address in addresses]
    monkeypatch.setattr(ray, "nodes", lambda: nodes)
    refused = pytest.raises(UserError, match=f"{wrong}.*--node-ip-address")
    with refused if wrong else nullcontext():
        check_addresses()


@pytest.mark.slow
def test_a_worker_compiles_its_model_only_if_asked(quick, monkeypatch):
    calls = []

    def compiled(module):
        return lambda *inputs: calls.append(module) or module(*inputs)

    monkeypatch.setattr(torch, "compile", compiled)
    monkeypatch.setenv("CXX", "true")  # any program
    for compiles in (False, True):
        options = {"workers": 1, "algorithm": {"name": "local_sgd", "period": 1}, "topology": None}
        config = load(quick, options | {"engine": "ray", "ray.compile": compiles})
        with alone(config) as worker:
            training.run_segments(worker, [Segment(0, 3, Averaging.NOBODY, True, record=False)])
        assert len(calls) == (3 if compiles else 0)
    monkeypatch.setenv("CXX", "no-such-compiler")
    with pytest.raises(UserError, match=r"compile: requires a C\+\+") as caught, alone(config):
        pass
    on_a_worker = caught.value.with_traceback(None)  # there, no frame is the user's
    assert user_traceback(on_a_worker) == str(on_a_worker)


@pytest.mark.slow
def test_each_worker_is_tested_on_its_own_part_of_a_large_test_set(quick):
    """Each worker may take 90 samples of 360: one of four random parts.

    This is the same in the simulator and on processes.
    """
    config = load(quick, {"workers": 7, "dtype": "float64", "record.worker_test_samples": 90})
    simulator = Simulator(prepare(config))
    simulator.regroup((0, 1, 3, 4, 6))
    assert isinstance(simulator.replica, SynchronousReplica)
    x = simulator.replica.x
    x += 0.5 * torch.randn(x.shape, dtype=x.dtype, generator=torch.Generator().manual_seed(0))
    own = {}
    for row, number in enumerate(simulator.members):
        with alone(config, number) as worker:
            worker.replica.x.copy_(x[row])
            [own[number]] = evaluating.evaluate(worker, Request(0, [number], [], 1, [], {}, 0)).own[
                "eval_accuracy"
            ]
        task, model = worker.experiment.task, worker.model
        assert task.test is not None
        inputs, target = fetch(task.test, random_parts(360, 4)[0])
        views, samples = model.parameters.views(x[row]), inputs.double()
        output = model(views, {}, lambda module, x=samples: module(x))
        right = (output.argmax(1) == target).double().mean().item()
        assert own[number] == pytest.approx(right, abs=1e-6)
    assert simulator.evaluate()[1]["eval_accuracy"] == pytest.approx([*own.values()], rel=1e-9)


def test_all_workers_choose_one_backend():
    assert RayConfig(gpus_per_worker=1).peer_backend == "nccl"
    assert RayConfig(gpus_per_worker=2).peer_backend == "nccl"
    machine = {"gpus_per_worker": 2, "processes_per_worker": 2}
    assert RayConfig(**machine, backend="nccl").peer_backend == "nccl"
    assert RayConfig(**machine).peer_backend == "gloo"
    for shared in (
        RayConfig(),
        RayConfig(gpus_per_worker=0.5),
        RayConfig(gpus_per_worker=1, cpu_workers=1),
    ):
        assert shared.peer_backend == "gloo"


@pytest.mark.parametrize("chosen", [None, "ib0,ib1"])
def test_nccl_takes_the_interface_of_the_node_unless_the_user_has_chosen_one(chosen, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "another")
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", chosen or "")
    if chosen is None:
        monkeypatch.delenv("NCCL_SOCKET_IFNAME")
    use_interface_of(LOCAL)
    own = interface_of(LOCAL)
    assert os.environ["GLOO_SOCKET_IFNAME"] == own
    assert os.environ["NCCL_SOCKET_IFNAME"] == (chosen or f"={own}")
