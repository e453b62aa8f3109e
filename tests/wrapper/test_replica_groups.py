"""Workers of several processes train like workers of one process, and go on from a checkpoint."""

import math
import sys
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    parallelize_module,
)

import decentral
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow

STEPS = 8
UNEQUAL = {3: [1, 2], 4: [1, 1, 2], 5: [2, 3]}  # processes of each worker
GRAPH = {"name": "ring", "weights": "lazy"}  # keeps the two models apart
GRAPHS = {
    "local_sgd": None,
    "diloco": None,
    "slowmo": None,
    "parallel_sgd": None,
    "streaming_diloco": None,
    "relay_sgd": {"name": "path"},
    "sgp": {"name": "ring"},
}
METHODS = {
    "gossip_pga": {"period": 3},
    "local_sgd": {"period": 3},
    "diloco": {"period": 3},
    "gradient_tracking": {},
    "qg_dsgdm": {},
    "consensus_control": {"fraction": 0.05, "every": 2},  # needs norms of the whole model
    "gossip_aga": {"initial_period": 2, "warmup": 3},  # needs the mean loss
    "slowmo": {"period": 3},
    "streaming_diloco": {"period": 3, "fragments": 1, "delay": 2},
    "parallel_sgd": {},
    "gossip_cta": {},
    "d2": {},
    "decentlam": {},
    "noloco": {"period": 3},
    "relay_sgd": {},
    "sgp": {},
}


def network():
    torch.manual_seed(5)
    # 3 rows do not halve, and of one row only one process has something.
    layers = nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3), nn.Linear(3, 1)
    return nn.Sequential(*layers).double()


def batch(worker, step):
    generator = torch.Generator().manual_seed(1000 * worker + step)
    return torch.randn(12, 6, generator=generator, dtype=torch.float64)


def full(tensor):
    return (tensor.full_tensor() if isinstance(tensor, DTensor) else tensor).detach().clone()


class Loop:
    """The training loop of a process.

    how: what the two processes of a worker do with the model; "alone": a worker is one process;
        "unequal": they share it by FSDP, and workers have as many processes as UNEQUAL says.
    """

    def __init__(self, rank, how, method, options, make: Any = torch.optim.SGD):
        self.how, mesh, self.processes = how, None, 1 if how == "alone" else 2
        self.worker, self.part = divmod(rank, self.processes)
        self.model = model = network()
        if how == "unequal":
            of_ranks = torch.arange(dist.get_world_size()).split(UNEQUAL[dist.get_world_size()])
            own = next(ranks.tolist() for ranks in of_ranks if rank in ranks)
            self.worker = [ranks[0] for ranks in of_ranks].index(own[0])
            self.part, self.processes = own.index(rank), len(own)
            self.group = dist.new_group(own, use_local_synchronization=True)
            part = DeviceMesh.from_group(self.group, "cpu")
            fully_shard(model[0], mesh=part)
            fully_shard(model, mesh=part)
        elif how != "alone":
            mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "part"))
            part, mesh = mesh["part"], mesh["worker"]
            self.group = part.get_group()
            if how == "fsdp":
                fully_shard(model[0], mesh=part)
                fully_shard(model, mesh=part)
                mesh = None  # the model says which processes share it
            elif how == "ddp":
                self.model = nn.parallel.DistributedDataParallel(model, process_group=self.group)
            else:
                plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
                parallelize_module(model, part, plan)
        plain = make is not torch.optim.SGD or method in ("qg_dsgdm", "decentlam")
        momentum: dict[str, Any] = {} if plain else {"momentum": 0.9}
        optimizer = make(self.model.parameters(), lr=0.1, **momentum)
        graph = GRAPHS.get(method, GRAPH)
        self.optimizer = decentral.wrap(self.model, optimizer, method, graph, mesh=mesh, **options)

    def train(self, start, stop, scheduler=None):
        for step in range(start, stop):
            self.optimizer.step(loss=self.backward(step))
            if scheduler is not None:
                scheduler.step()
        return self

    def backward(self, step):
        x = batch(self.worker, step)
        if self.how != "tp":
            x = x.chunk(self.processes)[self.part]
        self.optimizer.zero_grad()
        loss = self.model(x).square().mean()
        loss.backward()
        return loss

    def weights(self):
        return [full(p).tolist() for p in self.model.parameters()]


def train(rank, how, methods):
    """The worker's model after some steps, the mean, and the consensus distance."""
    ends = {}
    for method, options in methods.items():
        loop = Loop(rank, how, method, options).train(0, STEPS)
        apart = loop.optimizer.consensus_distance()
        with loop.optimizer.averaged():
            mean = loop.weights()
        ends[method] = loop.weights(), mean, apart
    return ends


@pytest.fixture(scope="module")
def one_process():
    return run_on_ranks(2, train, "alone", METHODS)


def test_the_models_of_plain_workers_differ(one_process):
    apart = [distance > 1e-3 for *_, distance in one_process[0].values()]
    assert sum(apart) >= 9  # the others have just averaged


@pytest.mark.system
@pytest.mark.parametrize("how", ["fsdp", "ddp", "tp"])
@pytest.mark.nightly_except("ddp")
def test_a_replica_group_trains_like_one_process(one_process, how):
    ends = run_on_ranks(4, train, how, METHODS)
    for method in METHODS:
        for rank in range(4):
            for seen, expected in zip(
                ends[rank][method], one_process[rank // 2][method], strict=True
            ):
                torch.testing.assert_close(seen, expected, rtol=1e-9, atol=1e-11, msg=method)


@pytest.mark.parametrize("processes", [3, pytest.param(5, marks=pytest.mark.system)])
@pytest.mark.nightly
def test_workers_with_different_numbers_of_processes_train_like_one_process(one_process, processes):
    ends = run_on_ranks(processes, train, "unequal", METHODS)
    for method in METHODS:
        for rank in range(processes):
            plain = one_process[int(rank >= processes // 2)][method]
            for seen, expected in zip(ends[rank][method], plain, strict=True):
                torch.testing.assert_close(seen, expected, rtol=1e-9, atol=1e-11, msg=method)


CODED = {  # each process codes its part by itself
    "gossip_pga": {"period": 3, "bits": 2, "overlap": True},
    "choco_sgd": {"compression": {"name": "top_k", "fraction": 0.3}, "consensus_step": 0.3},
    "streaming_diloco": {"period": 4, "fragments": 2, "delay": 1, "wire": {"name": "int4"}},
}


@pytest.mark.nightly
def test_unequal_workers_exchange_the_parts_of_the_smallest():
    equal, unequal = run_on_ranks(4, train, "fsdp", CODED), run_on_ranks(5, train, "unequal", CODED)
    for rank, ends in enumerate(unequal):
        torch.testing.assert_close(ends, equal[2 if rank > 1 else 0], rtol=1e-9, atol=1e-11)


def differ(rank):
    """What is said on each process if the first worker averages while the second takes a step."""
    loop = Loop(rank, "unequal", "local_sgd", {"period": 2}).train(0, 3)
    if loop.worker:
        loop.backward(3)
    with pytest.raises(decentral.UserError) as error:
        (loop.optimizer.step if loop.worker else loop.optimizer.average)()
    return str(error.value)


def test_an_error_in_an_exchange_is_raised_on_all_processes():
    first, second, idle = run_on_ranks(3, differ)
    assert "worker 1 takes its next step" in first
    assert "worker 0 averages the model" in second
    assert "another process of this worker has failed" in idle


def skip_last_batch(rank, worker):
    loop = Loop(rank, "unequal", "local_sgd", {"period": 2}).train(0, 3)
    loop.backward(3)
    if loop.worker != worker:
        loop.optimizer.step()
    loop.optimizer.average()
    return loop.optimizer.steps


@pytest.mark.parametrize("worker", [0, 1])
def test_all_processes_of_a_worker_catch_up_on_a_skipped_step(worker):
    assert run_on_ranks(3, skip_last_batch, worker) == [4] * 3


def shared_by_columns(rank):
    model = network()
    if rank:
        group = dist.new_group([1, 2], use_local_synchronization=True)
        mesh = DeviceMesh.from_group(group, "cpu")
        parallelize_module(model, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    with pytest.raises(decentral.UserError) as error:
        decentral.wrap(model, torch.optim.SGD(model.parameters()), "local_sgd", period=2)
    return str(error.value)


def test_unequal_workers_must_share_their_models_by_rows():
    for told in run_on_ranks(3, shared_by_columns):
        assert "[1, 2] processes" in told
        assert "2.weight is sharded as [Shard(dim=1)] over the ranks [1, 2]" in told


def beside_a_group_of_some_ranks(rank, is_local):
    """Return the steps of a worker of one process, and of a worker that FSDP shards over two."""
    if rank or not is_local:
        pair = dist.new_group([1, 2], use_local_synchronization=is_local)
    model = nn.Linear(4, 4)
    if rank:
        fully_shard(model, mesh=DeviceMesh.from_group(pair, "cpu"))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = decentral.wrap(model, optimizer, "local_sgd", period=2)
    torch.manual_seed(rank)
    for _ in range(2):
        model(torch.randn(3, 4)).sum().backward()
        optimizer.step()
    return optimizer.steps


@pytest.mark.parametrize("is_local", [False, True], ids=["all ranks call", "only members call"])
def test_wrap_works_after_the_script_has_made_a_group_of_some_ranks(is_local):
    assert run_on_ranks(3, beside_a_group_of_some_ranks, is_local) == [2] * 3


def change(rank, how):
    """The ends of loops that clip gradients, and freeze a layer for some steps."""
    ends = []
    for method, options in {"parallel_sgd": {}, "diloco": {"period": 2}}.items():
        loop = Loop(rank, how, method, options, torch.optim.AdamW)
        for step in range(STEPS):
            loop.model[0].requires_grad_(not 3 <= step < 6)
            loop.backward(step)
            nn.utils.clip_grad_norm_(loop.model.parameters(), 0.01)
            loop.optimizer.step()
        ends.append(loop.weights())
    return ends


@pytest.mark.nightly
def test_unequal_workers_may_clip_gradients_and_freeze_layers():
    plain = run_on_ranks(2, change, "alone")
    for rank, ends in enumerate(run_on_ranks(3, change, "unequal")):
        torch.testing.assert_close(ends, plain[int(rank > 0)], rtol=1e-9, atol=1e-11)


def go_on(rank, how, folder):
    """The ends of loops in which the second worker has a gradient of NaN."""
    ends = []
    for method, options in {"local_sgd": {"period": 2}, "gossip_pga": {"period": 4}}.items():
        loop = Loop(rank, how, method, options, torch.optim.AdamW)
        for step in range(STEPS):
            loop.backward(step)
            if loop.worker == 1 and step in (2, 6):
                for parameter in loop.model.parameters():
                    parameter.grad.mul_(math.nan)
            loop.optimizer.step()
            if step == 6:  # local_sgd has not averaged yet
                decentral.save(f"{folder}/{method}", loop.model, loop.optimizer).result()
        ends.append(loop.weights())
    return ends


@pytest.mark.nightly
def test_an_unequal_worker_that_is_not_finite_goes_on_like_one_process(tmp_path):
    plain = run_on_ranks(2, go_on, "alone", str(tmp_path / "plain"))
    assert torch.cat([torch.tensor(w).flatten() for w in plain[1][0]]).isfinite().all()
    for rank, ends in enumerate(run_on_ranks(5, go_on, "unequal", str(tmp_path / "unequal"))):
        torch.testing.assert_close(ends, plain[int(rank > 1)], rtol=1e-9, atol=1e-11)


# Checkpoints.

SAVED = {
    "diloco": {"period": 3},
    "gossip_pga": {"period": 3},
    "gradient_tracking": {},
    "streaming_diloco": {"period": 3, "fragments": 1, "delay": 2},  # has a message in flight
}


def begin(rank, how, method):
    """A loop, and a scheduler that changes its learning rate after steps 3 and 6."""
    loop = Loop(rank, how, method, SAVED[method], torch.optim.AdamW)
    return loop, torch.optim.lr_scheduler.StepLR(loop.optimizer, 3, gamma=0.5)


def save(rank, how, folder):
    """Save in the middle of a run; the models at its end."""
    ends = {}
    for method in SAVED:
        loop, scheduler = begin(rank, how, method)
        loop.train(0, 4, scheduler)
        path = f"{folder}/{method}"
        saving = decentral.save(path, loop.model, loop.optimizer, scheduler=scheduler)
        ends[method] = loop.train(4, STEPS, scheduler).weights()
        saving.result()
    return ends


def load(rank, how, folder):
    """Go on from the middle of that run."""
    ends = {}
    for method in SAVED:
        loop, scheduler = begin(rank, how, method)
        decentral.load(f"{folder}/{method}", loop.model, loop.optimizer, scheduler=scheduler)
        ends[method] = loop.train(4, STEPS, scheduler).weights()
    return ends


@pytest.mark.parametrize(
    ("saved", "loaded"),
    [
        ("fsdp", "alone"),
        ("fsdp", "fsdp"),
        pytest.param("fsdp", "tp", marks=pytest.mark.system),
        ("unequal", "unequal"),
        ("unequal", "fsdp"),
        pytest.param("fsdp", "unequal", marks=pytest.mark.system),
    ],
)
@pytest.mark.nightly_except("fsdp-alone")
def test_a_run_goes_on_from_a_checkpoint_with_another_sharding(tmp_path, saved, loaded):
    processes = {"alone": 2, "unequal": 5}
    ends = run_on_ranks(processes.get(saved, 4), save, saved, str(tmp_path))
    resumed = run_on_ranks(processes.get(loaded, 4), load, loaded, str(tmp_path))
    for rank, methods in enumerate(resumed):
        of_worker = ends[-1 if rank >= len(resumed) // 2 else 0]
        for method, weights in methods.items():
            expected = of_worker[method]
            torch.testing.assert_close(weights, expected, rtol=1e-9, atol=1e-11, msg=method)
    for method in SAVED:
        assert len([*(tmp_path / method).iterdir()]) == 2, "checkpoint.json and one folder"


def stop_between_exchanges(rank, folder):
    """The model of a run that is stopped after steps 4 and 7, and of one that is not.

    A part is sent after steps 3 and 6, added up a step later, and merged after one more.
    """
    code = {"period": 3, "fragments": 1, "delay": 2, "wire": {"name": "int4"}}
    whole = stopped = Loop(rank, "alone", "streaming_diloco", code).train(0, STEPS + 1)
    for start, stop in ((0, 4), (4, 7), (7, STEPS + 1)):
        stopped = Loop(rank, "alone", "streaming_diloco", code)
        if start:
            decentral.load(folder, stopped.model, stopped.optimizer)
        stopped.train(start, stop)
        decentral.save(folder, stopped.model, stopped.optimizer).result()
    return stopped.weights(), whole.weights()


def test_a_run_that_stops_between_the_exchanges_of_a_coded_part_goes_on_exactly(tmp_path):
    for stopped, whole in run_on_ranks(2, stop_between_exchanges, str(tmp_path / "last")):
        torch.testing.assert_close(stopped, whole, rtol=1e-9, atol=1e-11)


def grow(rank, how, folder):
    """What each of three workers has of a checkpoint of two."""
    loop = Loop(rank, how, "gossip_pga", {"period": 3}, torch.optim.AdamW)
    decentral.load(f"{folder}/gossip_pga", loop.model, loop.optimizer)
    moments = [full(s["exp_avg"]).tolist() for s in loop.optimizer.state.values()]
    weights = loop.weights()
    loop.train(4, 5)
    return weights, moments


@pytest.mark.parametrize(("how", "processes"), [("alone", 3), ("unequal", 4)])
@pytest.mark.nightly_except("unequal-4")
def test_a_new_worker_starts_from_the_mean_of_the_others(tmp_path, how, processes):
    run_on_ranks(2, save, "alone", str(tmp_path))
    first, second, new, *_ = run_on_ranks(processes, grow, how, str(tmp_path))
    for of_first, of_second, of_new in zip(first, second, new, strict=True):
        for a, b, c in zip(of_first, of_second, of_new, strict=True):
            a, b, c = (torch.tensor(x) for x in (a, b, c))
            torch.testing.assert_close(c, (a + b) / 2)
            assert not torch.equal(a, b)


def with_torch(rank, folder):
    """Save and load with torch.distributed.checkpoint alone, in a folder for each worker."""
    ends = []
    for resumes in (False, True):
        loop = Loop(rank, "fsdp", "diloco", {"period": 3}, torch.optim.AdamW)
        own = {"checkpoint_id": f"{folder}/{loop.worker}", "process_group": loop.group}
        if not resumes:
            loop.train(0, 4)
        model, optimizer = get_state_dict(loop.model, loop.optimizer)
        state = {"model": model, "optimizer": optimizer}
        if resumes:
            dcp.load(state, **own)
            loaded = {"model_state_dict": model, "optim_state_dict": state["optimizer"]}
            set_state_dict(loop.model, loop.optimizer, **loaded)
        else:
            dcp.save(state, **own)
        ends.append(loop.train(4, STEPS).weights())
    return ends


@pytest.mark.filterwarnings("ignore")  # torch's
def test_torchs_own_checkpoints_work(tmp_path):
    for rank, (end, resumed) in enumerate(run_on_ranks(4, with_torch, str(tmp_path))):
        torch.testing.assert_close(resumed, end, rtol=1e-9, atol=1e-11, msg=str(rank))


def calls_upwards(rank, how):
    """The functions of the wrapper that `network/` calls in the steps of a loop."""
    found = set()

    def trace(frame, event, _):
        caller = frame.f_back.f_globals.get("__name__", "") if frame.f_back else ""
        called = frame.f_globals.get("__name__", "")
        if event == "call" and caller.startswith("decentral.network"):
            found.add(called)

    sys.setprofile(trace)
    try:
        train(rank, how, METHODS)
    finally:
        sys.setprofile(None)
    assert "decentral.network.transport" in found
    return {name for name in found if name.startswith("decentral.wrapper")}


@pytest.mark.parametrize(("how", "processes"), [("alone", 2), ("unequal", 3)])
@pytest.mark.nightly
def test_the_network_never_calls_the_wrapper(how, processes):
    assert run_on_ranks(processes, calls_upwards, how) == [set()] * processes
