"""An emulator of GPUs and NCCL, for machines without a GPU.

It replaces the CUDA runtime, libnccl and the kernels, whose sources are in gpu_emulator/. Torch's
own CUDA allocator, streams and NCCL backend run on top, so it requires torch's build for CUDA.

- Each process has one GPU. Tensors on different devices cannot be combined.
- `waits` counts how often the host would wait for a real GPU.
- Kernels are those of the CPU, and run at once. They draw from the CPU's default generator.
- NCCL's operations run in the background, in the order of their streams. They hang if a peer has
  died. A call with a freed communicator ends the process. Neighbours connect when NCCL starts, and
  not at their first message.
- There are no CUDA graphs, cuDNN, fused attention, Triton or sparse tensors. So the simulator
  mixes as on a CPU.
"""

import ctypes
import enum
import functools
import hashlib
import os
import shutil
import subprocess
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from decentral.core import stacked
from decentral.engines.simulator import chunked_passes
from decentral.network import copy_queue
from decentral.network.tcp import waiter
from tests.helpers import processes

SOURCES = Path(__file__).parent / "gpu_emulator"
LIBRARY_NAME = "libcuda.so.1"  # torch opens the driver by this name, and so finds the emulator


def _why_unavailable() -> str:
    if hasattr(ctypes.CDLL(None), "watch_nccl"):  # asking torch would forbid CUDA after a fork
        return "needs a machine without a GPU, but this process has the emulator's"
    if torch.cuda.is_available():
        return "needs a machine without a GPU"
    if torch.version.cuda is None:
        return "needs torch's build for CUDA"
    return "" if shutil.which("g++") else "needs g++"


needs_compiler = pytest.mark.skipif(bool(_why_unavailable()), reason=_why_unavailable())


class NcclCall(NamedTuple):
    """A call of NCCL by `rank`, in a communicator of `size` ranks.

    `name` is "init", "send", "recv", "allreduce" or another collective, for `elements` numbers.
    """

    name: str
    elements: int
    rank: int
    size: int


class Fault(enum.IntEnum):
    """What happens in an `NcclCall`. nccl.cpp has the same numbers."""

    ERROR = 1  # ncclSystemError, with the text "no space in /dev/shm"
    DEATH = 2  # the process is killed halfway through the operation


_Watcher = ctypes.CFUNCTYPE(
    ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int
)
_WATCHERS: list[Any] = []  # a callback must outlive all calls of it
_PROCESSES: list[processes._Process] = []
_reset_peak = torch.cuda.reset_peak_memory_stats
_earlier_peak = 0  # from before the code under test has reset torch's statistics


@functools.cache
def compiled() -> Path:
    """Return the emulator's library. It is compiled once for each version of torch and SOURCES."""
    if reason := _why_unavailable():
        raise RuntimeError(f"the emulator of GPUs {reason}")
    sources = b"".join(file.read_bytes() for file in sorted(SOURCES.iterdir()))
    version = f"{torch.__version__}-{hashlib.sha256(sources).hexdigest()[:12]}"
    library = SOURCES.parent / "__pycache__" / f"gpu_emulator-{version}.so"
    if not library.exists():
        library.parent.mkdir(exist_ok=True)
        unfinished = library.with_suffix(f".{os.getpid()}")
        subprocess.run([*_compiler_command(), "-o", unfinished], check=True)
        unfinished.rename(library)
    return library


def _compiler_command() -> list[str | Path]:
    packages = Path(torch.__file__).parents[1]
    cuda = f"nvidia/cu{str(torch.version.cuda).partition('.')[0]}"
    # NVIDIA's runtime package lacks the folder crt/ of its headers, which Triton has.
    with_headers = "torch", cuda, "triton/backends/nvidia", "nvidia/nccl"
    return [
        *("g++", "-std=c++20", "-shared", "-fPIC", "-pthread", f"-Wl,-soname,{LIBRARY_NAME}"),
        *SOURCES.glob("*.cpp"),
        *(f"-I{packages}/{package}/include" for package in with_headers),
        *(f"-L{packages}/torch/lib", f"-Wl,-rpath,{packages}/torch/lib"),
        *("-lc10", "-lc10_cuda", "-ltorch_cpu"),
    ]


def run_on_gpus(
    n: int, function: Callable[..., Any], *arguments: Any, backend: str = "nccl"
) -> list[Any]:
    """As `run_on_ranks`, in a group of `backend`. Each process has one GPU."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(compiled()))
        patch.setenv("CUDA_VISIBLE_DEVICES", "0")
        patch.setenv("NCCL_COMM_BLOCKING", "1")  # as in a worker's actor
        patch.setattr(processes, "_PROCESSES", _PROCESSES)
        spawn = processes.multiprocessing.get_context("spawn")  # so that they preload the library
        patch.setattr(processes, "new_context", lambda: spawn)
        return processes.run_on_ranks(n, _run, backend, function, arguments)


def run_on_gpu(function: Callable[..., Any], *arguments: Any) -> Any:
    """Return `function(*arguments)` from one process, in which `sim.device=cuda` works.

    Calls share the process until `end_processes`.
    """
    (result,) = run_on_gpus(1, _run_alone, function, arguments, backend="gloo")
    return result


def end_processes() -> None:
    """End the processes of `run_on_gpus`. The threads of their old groups poll even when idle."""
    while _PROCESSES:
        _PROCESSES.pop().end()


@contextmanager
def gpu_cluster(gpus: int = 4, module: str = "tests.helpers.with_gpu") -> Iterator[None]:
    """Join a new Ray cluster whose workers import `module`. This process gets no GPU."""
    import ray

    from decentral.engines.cluster.processes import fork_server, local_head

    path = os.pathsep.join(filter(None, [str(SOURCES.parents[2]), os.environ.get("PYTHONPATH")]))
    variables = {"LD_PRELOAD": str(compiled()), "PYTHONPATH": path}
    variables["JE_ARROW_MALLOC_CONF"] = "background_thread:false"  # a thread would prevent forking
    with mock.patch.dict(os.environ, variables):
        fork_server.start_early(module)
    init = ray.init
    with (
        mock.patch.object(ray, "init", lambda **options: init(**options | {"num_gpus": gpus})),
        local_head.local_cluster(2 * gpus, module, True),
    ):
        yield


def waits() -> int:
    """Return how often the host has waited for the GPU since the last call."""
    return _library().take_waits()


def peak_bytes() -> int:
    """Return the most memory that tensors on the GPU took since the last call."""
    global _earlier_peak
    peak = max(_earlier_peak, _requested_bytes("peak"))
    _earlier_peak = 0
    _reset_peak()
    return peak


def held_bytes() -> int:
    """Return the memory of all tensors on the GPU."""
    return _requested_bytes("current")


def live_communicators() -> int:
    """Return the number of NCCL communicators that this process has started and not freed."""
    return _library().count_communicators()


def watch_nccl(watcher: Callable[[NcclCall], Fault | None] | None) -> None:
    """Pass each call of NCCL in this process to `watcher`, which may return a fault to inject."""

    def callback(name: bytes, elements: int, rank: int, size: int) -> int:
        assert watcher is not None
        return watcher(NcclCall(name.decode(), elements, rank, size)) or 0

    _WATCHERS.append(None if watcher is None else _Watcher(callback))
    _library().watch_nccl(_WATCHERS[-1])


def _requested_bytes(statistic: str) -> int:
    torch.cuda.init()
    return torch.cuda.memory_stats()[f"requested_bytes.all.{statistic}"]


@functools.cache
def _library() -> ctypes.CDLL:
    library = ctypes.CDLL(None)  # it is preloaded, and Ray's workers lose LD_PRELOAD
    library.take_waits.restype = ctypes.c_long
    return library


def _run(rank: int, backend: str, function: Callable[..., Any], arguments: Any) -> Any:
    pretend()
    watch_nccl(None)
    if backend == "nccl":
        store, n = distributed_c10d._get_default_store(), dist.get_world_size()
        processes.wait_for_all(dist.PrefixStore("gloo", store), rank, n)  # some may still connect
        dist.destroy_process_group()
        place = dist.PrefixStore("nccl", store)
        dist.init_process_group("nccl", store=place, rank=rank, world_size=n)
    return function(rank, *arguments)


def _run_alone(rank: int, function: Callable[..., Any], arguments: Any) -> Any:
    store = distributed_c10d._get_default_store()
    dist.destroy_process_group()  # a notebook has none
    result = function(*arguments)
    dist.init_process_group("gloo", store=dist.PrefixStore("after", store), rank=0, world_size=1)
    return result


@functools.cache
def pretend() -> None:
    """Prepare a process that has preloaded the emulator. This does not start CUDA."""
    os.environ["LOCAL_RANK"] = "0"  # its GPU
    _library().disable_fused_attention()
    chunked_passes.CudaGraphs = lambda module, loss: None
    stacked._sparse = lambda ends, columns, weights: None
    torch.cuda.reset_peak_memory_stats = _reset_and_remember_peak
    for name in copy_queue.THREAD_NAME, waiter.THREAD_NAME:  # these threads launch no kernels
        _library().ignore_waits_of_thread(name.encode())
    _count_waits_for_nccl()


def _reset_and_remember_peak(device: Any = None) -> None:
    global _earlier_peak
    _earlier_peak = peak_bytes()


def _count_waits_for_nccl() -> None:
    """Count the calls of `Work.wait` that block the host.

    Torch polls an event in such a wait, which the runtime cannot tell from a single query. A wait
    blocks if it has a timeout, or in a group from `open_group`, which torch's registry lacks.
    """
    always_blocks: weakref.WeakKeyDictionary[dist.Work, bool] = weakref.WeakKeyDictionary()
    wait = dist.Work.wait

    def counted_wait(work: dist.Work, timeout: timedelta = timedelta(0)) -> bool:
        if work in always_blocks and (timeout or always_blocks[work]):
            _library().count_wait()
        return wait(work, timeout)

    def noting_work(start: Callable[..., Any]) -> Callable[..., Any]:
        def started(group: dist.ProcessGroup, first: Any, *arguments: Any, **named: Any) -> Any:
            work = start(group, first, *arguments, **named)
            example = first[0] if isinstance(first, list) else first  # a tensor or a device
            if work is not None and getattr(example, "device", example).type == "cuda":
                always_blocks[work] = group not in distributed_c10d._world.pg_map
            return work

        return started

    dist.Work.wait = counted_wait
    for name in "allreduce", "broadcast", "send", "recv", "_end_coalescing":
        setattr(dist.ProcessGroup, name, noting_work(getattr(dist.ProcessGroup, name)))
