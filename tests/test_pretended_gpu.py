"""The code for GPUs, on a GPU and with an NCCL that are pretended: see pretended_gpu.py."""

import ctypes
import gc
import os
import threading
import time
import weakref
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils._python_dispatch import TorchDispatchMode

import decentral
from decentral import UserError
from decentral import topology as topologies
from decentral.algorithms.outer import TorchOptimizer
from decentral.cli.tools.plan.candidates import Candidate
from decentral.cli.tools.plan.language_models import model_copies
from decentral.config.reading import load
from decentral.core.averaging.codec_state import CodecState
from decentral.core.averaging.models import Models
from decentral.core.comm import PeerError
from decentral.core.mixing import Mixing
from decentral.core.segment import Averaging, Segment
from decentral.engines.cluster.calls import training
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.experiment import build
from decentral.network import copy_queue
from decentral.network.averaging.encoded import average_in_stages
from decentral.network.averaging.models import QuantizedGossip, QuantizedMean
from decentral.network.codecs import chunks
from decentral.network.codecs import quantization_kernels as kernels
from decentral.network.codecs.chunks import split_into_chunks
from decentral.network.codecs.encoding import count_pieces, encoding_for_mean
from decentral.network.collectives import DirectExchange
from decentral.network.peer import PeerComm
from decentral.network.tcp.groups import abort_groups, open_group, start_communicator
from decentral.network.timeout import FixedTimeout
from decentral.network.transport import Transport, TransportError
from decentral.training.model import gradient_buckets
from decentral.wrapper.comm_hook.exchanges import MachineExchanges
from decentral.wrapper.peers import in_pieces
from tests.helpers.bucketed_task import CONFIG
from tests.helpers.pretended_gpu import (
    end_processes,
    held_bytes,
    live_communicators,
    needs_compiler,
    peak_bytes,
    run_on_gpus,
    waits,
    watch_nccl,
)
from tests.helpers.processes import run_on_ranks
from tests.helpers.random_configs import draw
from tests.helpers.rendezvous import OneProcess, hosting, joined_worker

pytestmark = [pytest.mark.system, needs_compiler]

GPU = torch.device("cuda", 0)
HOUR = timedelta(hours=1)
SIZE = 2**20  # numbers
METHODS = {
    "gossip_pga": {"topology": "ring", "period": 3},
    "gossip_cta": {"topology": "ring"},
    "parallel_sgd": {},
    "diloco": {"period": 3},
    "streaming_diloco": {"period": 4, "fragments": 2, "delay": 1, "wire": {"name": "int4"}},
}

# Their outer steps are taken in host memory during the last step of the delay.
BEGUN_EARLY = [
    {"period": 3, "fragments": 1, "delay": 2, "outer_device": "cpu"},
    {"period": 6, "fragments": 3, "delay": 4, "outer_device": "cpu", "wire": {"name": "int8"}},
]


@pytest.fixture(scope="module", autouse=True)
def _end_processes():
    yield
    end_processes()


def trained(rank, device, cases):
    """The model after a loop of 8 steps for each case, and how often a step waited for the GPU."""
    ends = []
    for method, options in cases:
        torch.manual_seed(rank)
        model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3)).double().to(device)
        bare = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        optimizer, waited = decentral.wrap(model, bare, method, **options), []
        for step in range(8):
            draws = torch.Generator().manual_seed(10 * step + rank)
            x = torch.randn(4, 6, dtype=torch.float64, generator=draws).to(device)
            optimizer.zero_grad()
            model(x).square().mean().backward()
            if device == "cuda":
                waits()
            optimizer.step()
            if device == "cuda":
                waited.append(waits())
        flat = torch.cat([p.detach().cpu().flatten() for p in model.parameters()])
        ends.append((flat.numpy(), waited))
    return ends


@pytest.mark.parametrize("backend", ["nccl", pytest.param("gloo", marks=pytest.mark.nightly)])
def test_wrapped_loops_train_on_gpus_as_on_cpus(backend):
    cases = [*METHODS.items()]
    cases += [
        (name, {**METHODS[name], "outer_device": "cpu"}) for name in ("diloco", "streaming_diloco")
    ]
    cases += [("streaming_diloco", options) for options in BEGUN_EARLY]
    cases += [("gossip_pga", METHODS["gossip_pga"] | {"bits": 2, "overlap": True})]
    cases += [("gossip_sgd", {"topology": "base"})]  # one worker has no neighbour in each step
    on_gpus = run_on_gpus(3, trained, "cuda", cases, backend=backend)
    for ours, theirs in zip(on_gpus, run_on_ranks(3, trained, "cpu", cases), strict=True):
        for case, (own, _), (expected, _) in zip(cases, ours, theirs, strict=True):
            np.testing.assert_allclose(own, expected, 1e-9, 1e-12, err_msg=str(case))


def quantized(rank, device):
    """Return quantized means of a gradient, and how often the host waited for the GPU in each."""
    shapes, seen = ((40, 96), (7,), (3, 27)), []
    exchanges = MachineExchanges(dist.group.WORLD, [0, 1, 2], torch.device(device))
    for bits in (1, 2, 4, 8) * 2:  # the first call with each copies its tables to the GPU
        flat = torch.randn(3928, generator=torch.Generator().manual_seed(rank)).to(device)
        parts = split_into_chunks(shapes, bits, device == "cpu")
        if device == "cuda":
            waits()
        for _ in average_in_stages(flat, parts, exchanges):
            pass
        seen.append((waits() if device == "cuda" else 0, flat.cpu().tolist()))
    return seen[4:]


def test_the_quantized_mean_never_waits_for_the_gpu():
    assert run_on_gpus(3, quantized, "cuda") == run_on_ranks(3, quantized, "cpu")


def test_the_host_waits_for_the_gpu_only_in_an_average():
    """Once with neighbours, to see whether the average is finite, and twice with everyone."""
    cases = [("gossip_sgd", {"topology": "ring"}), ("local_sgd", {"period": 3})]
    for (_, gossip), (_, local) in run_on_gpus(3, trained, "cuda", cases):
        assert gossip[1:] == [1] * 7
        assert local[1:] == [0, 2, 0, 0, 2, 0, 0]


def training_besides(rank, folder):
    """The threads that take outer steps in host memory; how far a loop that goes on from a
    checkpoint between the begin and the end of such a step leads from the one that saved it."""
    threads, step = set(), TorchOptimizer.step

    def noting(*arguments):
        threads.add(threading.current_thread() is threading.main_thread())
        step(*arguments)

    def made():
        torch.manual_seed(rank)
        model = nn.Linear(6, 8).double().cuda()
        bare = torch.optim.SGD(model.parameters(), lr=0.1)
        return model, decentral.wrap(model, bare, "streaming_diloco", **BEGUN_EARLY[0])

    def train(model, optimizer, steps):
        for _ in range(steps):
            for parameter in model.parameters():
                parameter.grad = parameter.detach() * (1 + rank + optimizer.steps)
            optimizer.step()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TorchOptimizer, "step", noting)
        first, second = made(), made()
        train(*first, 4)  # the model is sent after step 3, and merged after step 5
        decentral.save(folder, *first).result()
        decentral.load(folder, *second)
        for loop in (first, second):
            train(*loop, 6)
    apart = [
        (a - b).abs().max().item()
        for a, b in zip(*map(nn.Module.parameters, (first[0], second[0])), strict=True)
    ]
    return threads, max(apart)


def test_the_host_takes_outer_steps_while_the_gpu_trains(tmp_path):
    for threads, apart in run_on_gpus(2, training_besides, str(tmp_path / "checkpoint")):
        assert threads == {True, False}
        assert apart == 0


def with_nccl(rank, timeout_s, group_timeout_s=20):
    """A PeerComm over NCCL, as in `decentral run`."""
    n, store = dist.get_world_size(), dist.distributed_c10d._get_default_store()
    group = open_group(
        dist.PrefixStore("own", store), rank, n, timedelta(seconds=group_timeout_s), "nccl"
    )
    start_communicator(group, GPU, timedelta(seconds=group_timeout_s))
    timeout = FixedTimeout(timeout_s)
    transport = Transport(group, "cuda", timeout, "nccl", owns_group=True)
    return PeerComm(Mixing(topologies.build(n, "ring")), transport)


def sharded(rank, folder):
    """Two workers of two processes, whose outer models are in host memory: where a state dict has
    them, how far `save` and `load` lead from each other, and the most memory that these take."""
    mesh = init_device_mesh("cuda", (2, 2), mesh_dim_names=("worker", "shard"))

    def made():
        torch.manual_seed(rank)
        model = nn.Sequential(nn.Linear(8, SIZE // 8, bias=False), nn.Tanh(), nn.Linear(2, 2))
        model.cuda()
        fully_shard(model[0], mesh=mesh["shard"])
        fully_shard(model, mesh=mesh["shard"])
        bare = torch.optim.SGD(model.parameters(), lr=0.1)
        return model, decentral.wrap(model, bare, "diloco", period=3, outer_device="cpu")

    def train(model, optimizer):
        for _ in range(4):
            for number, parameter in enumerate(model.parameters()):
                parameter.grad = parameter.detach() * (number + rank + optimizer.steps)
            optimizer.step()

    model, optimizer = made()
    train(model, optimizer)
    gc.collect()
    held = held_bytes()
    peak_bytes()
    state = optimizer.state[next(model.parameters())]
    outer = state["decentral_outer_model"]
    decentral.save(folder, model, optimizer).result()
    taken = (peak_bytes() - held) / SIZE / 2  # each process has half of the model
    train(model, optimizer)
    other = made()
    decentral.load(folder, *other)
    train(*other)
    pairs = zip(model.parameters(), other[0].parameters(), strict=True)
    same = all(torch.equal(own.to_local(), theirs.to_local()) for own, theirs in pairs)
    return outer.device.type, outer.to_local().device.type, same, taken


@pytest.mark.nightly
def test_fsdp_keeps_outer_models_in_host_memory(tmp_path):
    for *seen, taken in run_on_gpus(4, sharded, str(tmp_path / "checkpoint")):
        assert seen == ["cpu", "cpu", True]
        assert taken < 0.01


def refused(rank):
    """What `wrap` says where processes share a GPU, and where torch uses another than the model."""
    said = []
    model = nn.Linear(2, 2).cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for name, value in {
        "get_device_properties": lambda device: SimpleNamespace(uuid="one"),
        "current_device": lambda: 1,
    }.items():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(torch.cuda, name, value)
            with pytest.raises(UserError) as error:
                decentral.wrap(model, optimizer, "local_sgd", period=2)
        said.append(str(error.value))
    return said


def test_wrap_notices_that_set_device_is_missing():
    for shared, other in run_on_gpus(2, refused):
        assert "the ranks 0 and 1 use the same GPU" in shared
        assert "the model is on cuda:0, but the process would also take memory of cuda:1" in other
        assert all('set_device(int(os.environ["LOCAL_RANK"]))' in said for said in (shared, other))


def streams(rank, port, config):
    """Those in which an asynchronous worker uses its gradients, and in which it averages."""
    worker, seen = joined_worker(config, port, rank, "cuda"), {"finish": set(), "meet": set()}
    for name, streams in seen.items():
        call = getattr(worker.replica, name)

        def noting(*arguments, call=call, streams=streams):
            streams.add(torch.cuda.current_stream().stream_id)
            return call(*arguments)

        setattr(worker.replica, name, noting)
    [report], error = training.run_segments(
        worker, [Segment(0, 20, Averaging.NEIGHBOURS, True, record=True)]
    )
    assert error is None
    assert np.isfinite(report.loss).all()
    return seen["finish"], seen["meet"]


def test_asynchronous_workers_average_in_a_stream_of_its_own(quick):
    quick |= {"algorithm": {"name": "ad_psgd"}, "workers": 2, "engine": "ray"}
    config = load(quick, {"ray.gpus_per_worker": 0.5})
    with hosting(2) as (port,):
        for computing, averaging in run_on_gpus(2, streams, port, config, backend="gloo"):
            assert len(computing) == len(averaging) == 1
            assert computing != averaging


def left_alone(rank):
    """Worker 0 notices that worker 1 misses an average, long before the group's timeout."""
    comm = with_nccl(rank, 1.0, group_timeout_s=3600)
    comm.transport.header_group = None  # by which it would notice that earlier
    x = torch.ones(4, device="cuda")
    comm.mean(x, 0)
    if rank == 1:
        dist.distributed_c10d._get_default_store().wait(["noticed"])
        return
    with pytest.raises(PeerError):
        comm.start_mean(x, 1, counted=False)()
    dist.distributed_c10d._get_default_store().set("noticed", "")


def test_nccl_waits_for_a_lost_worker_as_long_as_the_exchange_may_take():
    run_on_gpus(2, left_alone)


def with_tensors_on_the_host(rank):
    """What a worker on a GPU gets for tensors in host memory, over each backend."""
    comms = with_nccl(rank, 60.0), PeerComm(None, Transport(dist.new_group(backend="gloo"), "cuda"))
    x = torch.arange(5.0) + rank
    for comm in comms:
        first, into = comm.mean(x, 0), x.clone()
        comm.start_mean(into, 0)(into)
        others = comm.mean_of_others(x, torch.tensor(rank == 0))
        seen = first, into, others, comm.minimum(x, 0), comm.share(x, 1, 0)
        comm.mean(x + 1, 1)  # must not change what came before
        assert all(tensor.device == x.device for tensor in seen)
        expected = [[1.0], [1.0], [1.5], [0.0], [1.0]]
        torch.testing.assert_close(torch.stack(seen), torch.arange(5.0) + torch.tensor(expected))


def test_workers_on_gpus_average_tensors_in_host_memory():
    run_on_gpus(3, with_tensors_on_the_host)


@mock.patch.object(in_pieces, "MIN_PIECE_BYTES", 64)
def most_copies(rank):
    """The memory on the GPU in a global average, with AdamW: in copies of the model, by method."""
    seen = []
    for method in ("local_sgd", "diloco"):
        gc.collect()
        before, peaks = held_bytes(), []
        model = nn.Linear(SIZE, 1, bias=False).cuda()
        bare = torch.optim.AdamW(model.parameters(), fused=True)  # without temporary tensors
        optimizer = decentral.wrap(model, bare, method, period=1)
        for _ in range(9):
            model.weight.grad = torch.full_like(model.weight, rank + 1.0)
            peak_bytes()
            optimizer.step()
            peaks.append((peak_bytes() - before) / SIZE / 4)
        seen.append(min(peaks[1:]))  # a thread of gloo may keep a message a bit longer
        del model, bare, optimizer
    return seen


@pytest.mark.nightly
def test_the_planner_knows_the_memory_on_the_gpu():
    """docs/wrapper.md has it in a table, for 7 billion parameters of four bytes on 8 GPUs."""
    rows = {
        "`parallel_sgd` by FSDP alone": Candidate("parallel_sgd"),
        "`local_sgd`, `gossip_sgd` with one neighbour": Candidate("local_sgd", period=3),
        "`diloco`, `slowmo`": Candidate("diloco", period=3),
        "`streaming_diloco` with five fragments, a delay and int4": Candidate(
            "streaming_diloco", None, 100, 5, 5, "int4"
        ),
    }
    copies = {row: model_copies(candidate) for row, candidate in rows.items()}
    page = (Path(__file__).parents[1] / "docs" / "wrapper.md").read_text()
    for row, count in copies.items():
        gb = round(count * 7 * 4 / 8)
        assert f"| {row} | {count:g} | {gb} | {80 - gb} |" in page
    _, local_sgd, diloco, _ = copies.values()
    for seen in run_on_gpus(2, most_copies):
        assert seen == pytest.approx([local_sgd, diloco], abs=0.05)


def peaks(rank):
    """What outer steps take on the GPU at most, beside what is there before: in copies of the
    model."""
    gc.collect()  # what earlier tests have left
    model = nn.Linear(SIZE, 1, bias=False).cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = decentral.wrap(model, optimizer, "diloco", period=1)
    seen = []
    for _ in range(9):
        model.weight.grad = torch.zeros_like(model.weight)
        before = held_bytes()
        peak_bytes()
        optimizer.step()
        seen.append((peak_bytes() - before) / SIZE / 4)
    return seen


def test_the_sum_of_the_models_is_gone_before_the_outer_step():
    for seen in run_on_gpus(2, peaks):
        # Now and then a thread of gloo keeps it longer, and the next step seems to need none.
        assert np.median(seen) == pytest.approx(2, abs=0.01)  # the flat copy, and the sum


def waits_with_bits(rank):
    """The most waits in a step, for a model that has a chunk for each of its eight widths."""
    seen = []
    for method, options in (
        ("gossip_pga", METHODS["gossip_pga"]),
        ("gossip_pga", METHODS["gossip_pga"] | {"overlap": True}),
        ("parallel_sgd", {}),
    ):
        widths = 16, 24, 32, 40, 64, 96, 128, 160
        model = nn.ParameterList(torch.randn(4, width) for width in widths).cuda()
        bare = torch.optim.SGD(model.parameters(), 0.1)
        optimizer, waited = decentral.wrap(model, bare, method, bits=2, **options), []
        for _ in range(12):
            for parameter in model.parameters():
                parameter.grad = parameter.detach() * (1 + rank)
            waits()
            optimizer.step()
            waited.append(waits())
        optimizer.average()
        seen.append(max(waited[6:]))
    return seen


@pytest.mark.nightly
def test_a_step_with_bits_waits_for_the_gpu_at_most_twice_and_once_to_find_pruned_weights():
    for *of_models, of_gradients in run_on_gpus(3, waits_with_bits):
        assert max(of_models) <= 2
        assert of_gradients <= 3


@pytest.mark.parametrize("workers", [1, 2, 3, 7])
def test_merged_chunks_give_the_messages_and_the_values_of_a_cpu(workers, monkeypatch):
    monkeypatch.setattr(chunks, "GPU_CHUNK_SIZE", 4000)
    shapes = (41, 96), (7,), (30, 90), (13, 96), (50, 27), (700, 2)
    plain = chunks._split(shapes, 4, 1000, True)
    merged = chunks.merge_chunks(plain, count_pieces(workers), torch.device("cpu"))
    assert len(merged) < len(plain) - 4
    x, seen = torch.randn(sum(map(np.prod, shapes))), []
    for parts in plain, merged:
        encoding = encoding_for_mean(parts, workers)
        message = encoding.encode(x)
        seen.append((message, encoding.write(encoding.decode(message), torch.zeros_like(x))))
    torch.testing.assert_close(*seen, rtol=0, atol=0)


class Launches(TorchDispatchMode):
    """Counts the operations that compute on a GPU. A compiled call of the codec counts as one."""

    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += not (function.is_view or "empty" in str(function))
        return function(*args, **(kwargs or {}))

    def fused(self, function):
        def call(*arguments):
            before, result = self.count, function(*arguments)
            self.count = before + 1
            return result

        return call


def launches_with_bits(rank):
    """The operations of each step, for GPT-2's tensors and chunks with 1/128 of their rows."""
    block = [(6, 2304), (18,), (6, 768), (6,), (6, 3072), (24,), (24, 768), *[(6,)] * 5]
    shapes = [(393, 768), (8, 768), *block * 12]
    x = torch.randn(sum(map(np.prod, shapes)), device="cuda")
    comm, counts, launches = with_nccl(rank, 60.0), [], Launches()
    with pytest.MonkeyPatch.context() as patch:
        for name in "GPU_CHUNK_SIZE", "MODEL_CHUNK_SIZE":
            patch.setattr(chunks, name, getattr(chunks, name) // 128)
        for name in "encode", "decode_mean":
            patch.setattr(kernels, name, launches.fused(getattr(kernels, name)))
        flag = torch.tensor(False, device="cuda")
        averages = [QuantizedGossip(4), QuantizedMean(4, False)]
        for step, average in enumerate(averages * 2):
            models = Models(
                x, x * 0.9, {}, flag, tuple(shapes), None, comm, step, None, None, CodecState()
            )
            launches.count = 0
            with launches:
                average.run(models)
            counts.append(launches.count)
    return counts[2:]


@pytest.mark.nightly
def test_an_average_of_gpt2_with_bits_has_at_most_400_operations():
    assert max(run_on_gpus(3, launches_with_bits, backend="gloo")[0]) <= 400


def backends(rank):
    """Whether messages between two workers of two processes can go through NCCL."""
    mesh = init_device_mesh("cuda", (2, 2), mesh_dim_names=("worker", "shard"))
    seen = []
    for method, options in (
        ("local_sgd", {"period": 2}),
        ("local_sgd", {"period": 2, "overlap": True}),
        ("streaming_diloco", METHODS["streaming_diloco"]),
    ):
        model = fully_shard(nn.Linear(4, 4).cuda(), mesh=mesh["shard"])
        optimizer = decentral.wrap(
            model, torch.optim.SGD(model.parameters(), 0.1), method, **options
        )
        for _ in range(5):
            for parameter in model.parameters():
                parameter.grad = parameter.detach() * (1 + rank)
            optimizer.step()
        seen.append(torch.device("cuda") in optimizer.peers.comm.transport.group._device_types)
    return seen


@pytest.mark.nightly
def test_no_nccl_work_stays_pending_beside_fsdp():
    assert run_on_gpus(4, backends) == [[True, False, False]] * 4


def records_on_gpus(rank, config, port):
    worker = joined_worker(config, port, rank, "cuda")
    engine = OneProcess(worker, config.workers)
    return [*RunCoordinator(worker.experiment, engine).records()][-1]


@pytest.mark.parametrize(("workers", "seed"), [(n, seed) for n in (3, 5) for seed in range(25)])
@pytest.mark.nightly_except("3-2")
def test_a_random_config_runs_on_gpus_as_in_the_simulator(workers, seed):
    # Faults and buckets need a driver. A GPU casts other operations, and draws other numbers.
    unset = dict.fromkeys(["faults", "over", "gradient.autocast", "dtype"])
    config = load(draw(seed, (workers,)), unset)
    config = load(config, {"task.layer": "none"} if "dropout" in str(config) else {})
    if build(config).algorithm.rule.asynchronous:
        pytest.skip("not applicable: the result depends on timing")
    print(config.model_dump(exclude_defaults=True))
    simulated = decentral.run(config)
    config = load(simulated.config, {"engine": "ray", "ray.gpus_per_worker": 1})
    with hosting(workers) as (port,):
        final = run_on_gpus(workers, records_on_gpus, config, port, backend="gloo")[0]
    assert final["bytes_sent"] == simulated.summary["final"]["bytes_sent"]
    assert final["eval_loss"] == pytest.approx(simulated.summary["final"]["eval_loss"], rel=0.01)


def launched_in_buckets(rank, config, port):
    worker = joined_worker(config, port, rank, "cuda")
    calls = []
    watch_nccl(calls.append)
    training.run_segments(worker, [Segment(0, 4, Averaging.NEIGHBOURS, True, record=False)])
    return [(call.name, call.elements) for call in calls], worker.replica.x.cpu().numpy()


def test_buckets_go_through_nccl_in_one_order_although_workers_use_other_parameters():
    config = load(CONFIG, {"engine": "ray", "ray.gpus_per_worker": 1})
    with hosting(3) as (port,):
        seen = run_on_gpus(3, launched_in_buckets, config, port, backend="gloo")
    simulated = decentral.run(CONFIG, steps=4).model
    x = nn.utils.parameters_to_vector(simulated.parameters()).detach()
    sizes = 34042, 1087
    pieces = 17020, 17021, 1088  # gossip cuts the first bucket in two, at aligned addresses
    gossip = [(name, size) for size in pieces for name in ("recv", "recv", "send", "send")]
    for launches, actual in seen:
        assert launches == 3 * gossip + [("allreduce", size) for size in (*sizes, 2)]
        np.testing.assert_allclose(actual, x, 1e-9, 1e-12)


def quantized_in_buckets(rank, config, port):
    """Return the host's waits for the GPU in each backward pass, and the final model."""
    backward, counts = torch.Tensor.backward, []

    def counting(loss):
        waits()
        backward(loss)
        counts.append(waits())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gradient_buckets, "MIN_BUCKET_BYTES", 1)
        patch.setattr(gradient_buckets, "MAX_BUCKET_BYTES", 8)
        worker = joined_worker(config, port, rank, "cuda")
        patch.setattr(torch.Tensor, "backward", counting)
        training.run_segments(worker, [Segment(0, 4, Averaging.NEIGHBOURS, True, record=False)])
    return counts, worker.replica.x.cpu().numpy()


@pytest.mark.parametrize("backend", ["gloo", "auto"])
@pytest.mark.nightly_except("gloo")
def test_quantized_buckets_leave_a_gpu_with_the_results_of_whole_messages(backend):
    changes = {"engine": "ray", "ray.gpus_per_worker": 1, "ray.backend": backend}
    config = load(CONFIG, changes | {"algorithm.bits": 4})
    with hosting(3, 2) as ports:
        early, late = (
            run_on_gpus(3, quantized_in_buckets, load(config, sends), port, backend="gloo")
            for sends, port in zip(({}, {"ray.send_early": False}), ports, strict=True)
        )
    for (counts, x), (_, expected) in zip(early, late, strict=True):
        np.testing.assert_array_equal(x, expected)
        # The first pass verifies the buckets. NCCL's deadline needs a wait in a global average.
        assert not any(counts[1 : 4 if backend == "gloo" else 3])


@contextmanager
def with_a_busy_gpu(rank):
    """Yield a transport over gloo, and a semaphore whose release lets one copy finish."""
    store, n = dist.distributed_c10d._get_default_store(), dist.get_world_size()
    group = open_group(dist.PrefixStore("busy", store), rank, n, timedelta(seconds=20))
    transport = Transport(group, "cuda", FixedTimeout(20.0), "gloo", owns_group=True)
    del group
    finished, copy, late = threading.Semaphore(0), torch.Tensor.copy_, []

    def start_copy(buffer, source, non_blocking=False):
        if threading.current_thread() is threading.main_thread() and is_side_stream():
            late.append((buffer.zero_(), weakref.ref(source)))
            return buffer
        return copy(buffer, source)

    def record(event, stream=None):
        event.copies, late[:] = [*late], []

    def synchronize(event):
        assert threading.current_thread().name == copy_queue.THREAD_NAME
        assert finished.acquire(timeout=20)
        for buffer, source in event.copies:
            copy(buffer, source())

    default = torch.cuda.current_stream()
    is_side_stream = lambda: torch.cuda.current_stream() != default  # noqa: E731
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.Tensor, "copy_", start_copy)
        patch.setattr(torch.cuda.Event, "record", record)
        patch.setattr(torch.cuda.Event, "synchronize", synchronize)
        yield transport, finished


def sent_behind_the_gpu(rank):
    store, other = dist.distributed_c10d._get_default_store(), 1 - rank
    with with_a_busy_gpu(rank) as (transport, finished):
        values = lambda k: torch.full((3,), 10.0 * k + rank, device="cuda")  # noqa: E731
        received = torch.zeros(3, 3, device="cuda")
        waits()
        start = partial(transport.start_exchange, is_queued=True)
        exchanges = [start(values(k + 1), [other], [other], into=[received[k]]) for k in range(2)]
        exchanges.append(transport.start_sum_into(values(3), received[2]))
        assert waits() == 0
        finished.release(3 if rank else 2)
        if rank:
            exchanges.pop(0).wait()
            exchanges.pop(0).wait()
            store.set("has arrived", "")
        else:  # its messages leave although it calls nothing, and the GPU is still busy
            store.wait(["has arrived"], timedelta(seconds=20))
            threading.Timer(0.1, finished.release).start()
        (least,) = transport.start_minimum(values(4)).wait()  # must not overtake the sum
        for exchange in exchanges:
            exchange.wait()
        return [*received[:, 0].tolist(), least[0].item()]


def test_a_message_leaves_when_its_copy_has_finished_and_the_host_does_not_wait():
    seen = run_on_gpus(2, sent_behind_the_gpu, backend="gloo")
    assert seen == [[11, 21, 61, 40], [10, 20, 61, 40]]


def scattered_behind_the_gpu(rank):
    with with_a_busy_gpu(rank) as (transport, finished):
        comm, seen = PeerComm(None, transport), []
        for step in range(2):  # the second step uses receives that were posted in advance
            rows = torch.arange(2, dtype=torch.uint8, device="cuda")[:, None] + 10 * rank + step
            waits()
            exchange = DirectExchange(comm, is_queued=True)
            pending = [exchange.start_scatter(rows + k, step) for k in (0, 100)]
            assert waits() == 0
            finished.release(2)
            seen += [(wait().flatten() - rank).tolist() for wait in pending]
        return seen


def test_the_parts_of_a_quantized_mean_start_without_a_wait_for_the_gpu():
    expected = [[0, 10], [100, 110], [1, 11], [101, 111]]
    assert run_on_gpus(2, scattered_behind_the_gpu, backend="gloo") == [expected] * 2


def closed_behind_the_gpu(rank):
    store = dist.distributed_c10d._get_default_store()
    with with_a_busy_gpu(rank) as (transport, finished):
        x, total = torch.ones(3, device="cuda"), transport.buffer(torch.Size([3]), torch.float32)
        dist.barrier()
        exchange = transport.start_sum_into(x, total)
        if rank:
            finished.release()
            with pytest.raises(TransportError, match=r"closed by peer|reset by peer|Broken pipe"):
                exchange.wait()
            store.set("has noticed", "")
        else:
            transport.close()
            store.wait(["has noticed"], timedelta(seconds=30))
            finished.release()


def test_peers_notice_a_closed_transport_whose_gpu_is_still_busy():
    run_on_gpus(2, closed_behind_the_gpu, backend="gloo")


def after_a_failed_start(rank):
    queue, started = copy_queue.CopyQueue(torch.device("cuda")), []
    for start in lambda: 1 / 0, lambda: started.append(True):
        with pytest.raises(RuntimeError, match="division by zero"):
            queue.submit(start).result(20)
    return started


def test_no_queued_operation_starts_after_one_has_failed():
    assert run_on_gpus(1, after_a_failed_start, backend="gloo") == [[]]


def aborted_in_flight(rank, kind):
    """Worker 0 aborts after its messages have left, which NCCL does not tell the others."""
    comm = with_nccl(rank, 2.0)
    x = torch.full((4,), float(rank), device="cuda")
    finish = getattr(comm, kind)(x, 0)
    if rank == 0:
        abort_groups([comm.transport.group])
    with pytest.raises(PeerError):
        finish(x)
    dist.barrier()
    return x.tolist()


@pytest.mark.parametrize("kind", ["start_mix_", "start_mean"])
def test_nobody_uses_an_exchange_in_which_a_worker_has_aborted(kind):
    assert run_on_gpus(2, aborted_in_flight, kind, backend="gloo") == [[0.0] * 4, [1.0] * 4]


def refused_batch(rank):
    comm, x = with_nccl(rank, 60.0), torch.ones(4, device="cuda")
    dist.barrier()
    abort_groups([comm.transport.group])
    with pytest.raises(PeerError, match="aborted"):
        comm.mix(x, 0)
    dist.all_reduce(x)
    return x.tolist()


def test_an_error_leaves_no_batch_of_nccl_open():
    assert run_on_gpus(2, refused_batch) == [[2.0] * 4] * 2


def open_nccl_group(name, rank, n=2):
    store = dist.PrefixStore(name, dist.distributed_c10d._get_default_store())
    return open_group(store, rank, n, HOUR, "nccl")


def started_late(rank):
    """Worker 1 continues NCCL's start only after worker 0 has given up and aborted the group."""
    store = dist.distributed_c10d._get_default_store()
    group = open_nccl_group("own", rank)
    gc.collect()
    before = live_communicators()
    disconnected = threading.Event()

    def give_up_too(call):
        if call.name == "init" and call.size == 2:
            store.wait(["given up"])
            abort_groups([group])

    if rank == 1:
        watch_nccl(give_up_too)
        with pytest.raises(RuntimeError, match="NCCL"):
            start_communicator(group, GPU, HOUR)
    else:
        watch_nccl(lambda call: disconnected.set())
        transport = Transport(group, "cuda", FixedTimeout(3600), "nccl", disconnected=disconnected)
        with pytest.raises(TransportError, match="aborted while NCCL was starting"):
            transport.start_nccl(group)
        abort_groups([group])  # must not wait for the start
        store.set("given up", "")  # the abandoned start must not block this connection
        transport.close()
    group = None
    while live_communicators() > before:
        gc.collect()
        time.sleep(0.01)


def test_an_abort_does_not_wait_for_a_start_of_nccl_and_the_late_communicator_is_freed():
    run_on_gpus(2, started_late, backend="gloo")


def started_alone(rank):
    group = open_nccl_group("own", rank)
    if rank == 0:
        transport = Transport(
            group, "cuda", FixedTimeout(1.0), "nccl", disconnected=threading.Event()
        )
        with (
            mock.patch("decentral.network.transport.MIN_NCCL_START_S", 0.0),
            pytest.raises(TransportError, match=r"NCCL did not start within 1 s|wait timeout"),
        ):
            transport.start_nccl(group)
    dist.barrier()


def test_a_start_of_nccl_times_out():
    run_on_gpus(2, started_alone, backend="gloo")


def aborted_during_a_wait(rank, folder):
    """Return the communicators after the abort and without the group, and what torch printed."""
    gc.collect()
    before = live_communicators()
    comm = with_nccl(rank, 3600.0)
    comm.start_mix_(x := torch.ones(4, device="cuda"), 0)(x)  # connects the link
    with printing_to(log := folder / str(rank)):
        if rank == 0:  # worker 1 never sends
            exchange = comm.transport.start_exchange(torch.ones(4, device="cuda"), [], [1])
            abort = threading.Timer(0.1, abort_groups, [[comm.transport.group]])
            abort.start()
            with pytest.raises(TransportError, match="aborted"):
                exchange.wait()
            abort.join()
        dist.barrier()
        abort_groups([comm.transport.group])
        counts = [live_communicators() - before]
        comm.close()
        counts.append(live_communicators() - before)
    return counts, log.read_text()


@contextmanager
def printing_to(path):
    """Redirect the standard error of this process, to which torch's C++ code writes."""
    original = os.dup(2)
    with path.open("w") as file:
        os.dup2(file.fileno(), 2)
    try:
        yield
    finally:
        os.dup2(original, 2)
        os.close(original)


def test_an_aborted_communicator_is_freed_with_its_group_and_without_a_warning(tmp_path):
    assert run_on_gpus(2, aborted_during_a_wait, tmp_path, backend="gloo") == [([1, 0], "")] * 2


def on_the_wrong_device(rank):
    on_gpu, on_cpu = torch.ones(2, device="cuda"), torch.ones(2)
    for mistake in (
        lambda: on_gpu + on_cpu,
        lambda: on_cpu.add_(on_gpu),
        lambda: on_cpu[on_gpu.long()],
        lambda: torch.cat([on_gpu, on_cpu]),
        lambda: nn.Linear(2, 2)(on_gpu),
    ):
        with pytest.raises(RuntimeError, match="same device"):
            mistake()
    with pytest.raises(RuntimeError, match="device type cpu"):
        dist.all_reduce(on_cpu)
    return (on_gpu * torch.tensor(2.0)).tolist()  # a scalar may be on the host


def test_the_emulator_finds_tensors_on_the_wrong_device():
    assert run_on_gpus(2, on_the_wrong_device) == [[2.0, 2.0]] * 2


def waits_by_call(rank):
    x, own_group = torch.ones(2, device="cuda"), with_nccl(rank, 60.0).transport.group
    calls = {
        "kernel": lambda: x + 1,
        "non-blocking copy": lambda: x.to("cpu", non_blocking=True),
        "all-reduce": lambda: dist.all_reduce(x),
        "item": lambda: x[0].item(),
        "copy to the host": x.cpu,
        "copy to the GPU": torch.ones(2).cuda,
        "nonzero": x.nonzero,
        "synchronize": torch.cuda.synchronize,
        "wait with a timeout": lambda: dist.all_reduce(x, async_op=True).wait(HOUR),
        "blocking group": lambda: own_group.allreduce([x]).wait(),
    }
    counts = {}
    for name, call in calls.items():
        waits()
        call()
        counts[name] = waits()
    return counts


def test_the_emulator_counts_the_waits_of_the_host():
    for counts in run_on_gpus(2, waits_by_call):
        assert [*counts.values()] == [0] * 3 + [1] * 7, counts


def with_a_freed_communicator(rank):
    nccl = ctypes.CDLL(None)
    dist.all_reduce(torch.ones(1, device="cuda"))
    communicator = ctypes.c_void_p(dist.group.WORLD._get_backend(GPU).comm_ptr)
    nccl.ncclCommAbort(communicator)
    nccl.ncclCommAbort(communicator)


@pytest.mark.nightly
def test_the_emulator_ends_a_process_that_uses_a_freed_communicator():
    with pytest.raises(AssertionError, match="its process died"):
        run_on_gpus(1, with_a_freed_communicator)
