"""Runs a function on processes whose GPU is pretended, on machines without one.

Torch takes host memory for that of a GPU: see pretended_gpu.cpp. As on a GPU, tensors on different
devices cannot be combined. `waits` counts how often the host waits for the GPU, as it does
for a blocking copy in either direction. The simulator runs without CUDA graphs, and mixes as on a
CPU instead of with a sparse product. The GPU has no sparse tensors.

NCCL is pretended over gloo. Like NCCL it refuses tensors in host memory, takes the timeout of the
group instead of an operation's, and lets the host wait only if there is a timeout. The rest follows
torch's earlier NCCL backend. In torch 2.16, an aborted wait raises, and a batch belongs to a group.

- It does not report a dead peer. A wait lasts until its timeout, or until the group is aborted, and
  then returns normally. Memory that never arrived holds zeros.
- The first operation of a group from `open_group` blocks until all ranks have begun theirs. It also
  blocks the connection to the store. No timeout ends this wait, and an abort meanwhile is lost.
- An aborted group refuses new operations.
- A batch that is left open belongs to the thread, and makes its later operations fail.
"""

import ctypes
import functools
import os
import shutil
import subprocess
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d
from torch.distributed.fsdp._fully_shard import _fsdp_param

from decentral.engines.simulator import stacked_gradient
from decentral.network import copy_queue, stacked
from decentral.network.tcp import waiter
from tests.helpers import processes

SOURCE = Path(__file__).with_suffix(".cpp")
PRELOADED = {"TORCH_CPP_LOG_LEVEL": "ERROR"}  # torch would warn of each operation that is replaced
needs_compiler = pytest.mark.skipif(
    shutil.which("g++") is None or torch.cuda.is_available(),
    reason="needs a machine without a GPU" if torch.cuda.is_available() else "needs g++",
)

MEMORY_BYTES = 2**34  # what the GPU reports; it never refuses an allocation

_PROCESSES: list[processes._Process] = []
_deepcopy = torch.Tensor.__deepcopy__
_own = threading.local()  # the stream of each thread
_on_host = 0  # waits for streams and exchanges


@functools.cache
def compiled() -> Path:
    """The compiled SOURCE. That takes 15 seconds, so the file stays for the next run."""
    torch_at = Path(torch.__file__).parent
    version = f"{torch.__version__}-{SOURCE.stat().st_mtime_ns}"
    file = SOURCE.parent / "__pycache__" / f"pretended_gpu-{version}.so"
    if not file.exists():
        file.parent.mkdir(exist_ok=True)
        made = file.with_suffix(f".{os.getpid()}")
        subprocess.run(
            [
                *("g++", "-std=c++20", "-shared", "-fPIC", "-o", made, SOURCE),
                *(f"-I{torch_at}/include", f"-I{torch_at}/include/torch/csrc/api/include"),
                *(f"-L{torch_at}/lib", f"-Wl,-rpath,{torch_at}/lib", "-lc10", "-ltorch_cpu"),
            ],
            check=True,
        )
        made.rename(file)
    return file


def run_on_gpus(
    n: int, function: Callable[..., Any], *arguments: Any, backend: str = "nccl"
) -> list[Any]:
    """As `run_on_ranks`, in a group of `backend`. Each process has one GPU."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in (PRELOADED | {"LD_PRELOAD": str(compiled())}).items():
            patch.setenv(name, value)
        patch.setattr(processes, "_PROCESSES", _PROCESSES)
        spawn = processes.multiprocessing.get_context("spawn")  # so that they load SOURCE first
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

    path = os.pathsep.join(filter(None, [str(SOURCE.parents[2]), os.environ.get("PYTHONPATH")]))
    variables = PRELOADED | {"LD_PRELOAD": str(compiled()), "PYTHONPATH": path}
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
    """How often the host has waited for the GPU since the last call."""
    global _on_host
    count, _on_host = _on_host, 0
    return count + _library().gpu_waits()


def peak_bytes() -> int:
    """The most memory that tensors on the GPU took since the last call."""
    return _library().gpu_peak()


def held_bytes() -> int:
    """The memory of all tensors on the GPU."""
    return _library().gpu_bytes()


@functools.cache
def _library() -> Any:
    opened = ctypes.CDLL(None)  # the library is preloaded, and Ray's workers lose LD_PRELOAD
    for function in (opened.gpu_waits, opened.gpu_peak, opened.gpu_bytes):
        function.restype = ctypes.c_long
    return opened


def _run(rank: int, backend: str, function: Callable[..., Any], arguments: Any) -> Any:
    pretend()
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
    """Let `torch.cuda` and `torch.distributed` find a GPU and NCCL in this process."""
    _library().become_gpu()
    for name, pretended in {
        "_lazy_init": lambda: None,
        "is_available": lambda: True,
        "device_count": lambda: 1,
        "current_device": lambda: 0,
        "set_device": lambda device: None,
        "get_device_capability": lambda device=None: (9, 0),
        "get_device_properties": lambda device=None: SimpleNamespace(
            uuid=os.getpid(), total_memory=MEMORY_BYTES, major=9, minor=0
        ),
        "is_bf16_supported": lambda including_emulation=True: True,
        "is_current_stream_capturing": lambda: False,
        "get_rng_state": lambda device=None: torch.get_rng_state(),
        "set_rng_state": lambda state, device=None: None,
        "mem_get_info": lambda device=None: (MEMORY_BYTES - held_bytes(), MEMORY_BYTES),
        "memory_allocated": lambda device=None: held_bytes(),
        "memory_reserved": lambda device=None: held_bytes(),
        "max_memory_allocated": lambda device=None: held_bytes(),
        "reset_peak_memory_stats": lambda device=None: None,
        "synchronize": _wait,
        "current_stream": _current_stream,
        "stream": lambda stream: stream,
        "Stream": Stream,
        "Event": Event,
    }.items():
        setattr(torch.cuda, name, pretended)
    os.environ["LOCAL_RANK"] = "0"  # its GPU
    for name in ("alloc_storage", "free_storage"):  # FSDP resizes memory that torch knows as CUDA's
        setattr(_fsdp_param, name, lambda tensor: None)
    torch.UntypedStorage.cpu = _storage_on_host  # for `torch.save`
    torch.Tensor.__deepcopy__ = _copy_on_gpu  # pyright: ignore
    stacked_gradient.CudaGraphs = lambda module, loss: None
    stacked._sparse = lambda ends, columns, weights: None
    torch.cuda.nccl.version = lambda: (2, 27, 3)
    warnings.filterwarnings("ignore", "Attempted to get default timeout for nccl")
    torch.backends.cudnn.is_acceptable = lambda tensor: False
    distributed_c10d._NCCL_AVAILABLE = True
    dist.ProcessGroupNCCL = distributed_c10d.ProcessGroupNCCL = Nccl  # pyright: ignore
    distributed_c10d.ProcessGroupNCCL2 = Nccl  # pyright: ignore
    group = dist.ProcessGroup
    for name in ("allreduce", "broadcast", "send", "recv"):
        setattr(group, name, _as_nccl(name, getattr(group, name)))
    group._start_coalescing = _start_coalescing
    group.abort = _abort
    group._end_coalescing = _end_coalescing


def _storage_on_host(storage: torch.UntypedStorage) -> torch.UntypedStorage:
    if storage.device.type == "cpu":
        return storage
    copy = torch.UntypedStorage(storage.nbytes())
    ctypes.memmove(copy.data_ptr(), storage.data_ptr(), storage.nbytes())
    return copy


def _copy_on_gpu(tensor: torch.Tensor, memo: dict[int, Any]) -> torch.Tensor:
    """Replace `Tensor.__deepcopy__`, because a build for CPUs cannot create a storage on a GPU."""
    if not tensor.is_cuda or not tensor.is_leaf:
        return _deepcopy(tensor, memo)
    return memo.setdefault(id(tensor), tensor.detach().clone().requires_grad_(tensor.requires_grad))


def _aborted(group: dist.ProcessGroup) -> threading.Event:
    return getattr(group._get_backend(torch.device("cuda")), "aborted", threading.Event())


def _abort(group: dist.ProcessGroup) -> None:
    if not getattr(group._get_backend(torch.device("cuda")), "is_starting", False):
        _aborted(group).set()


def _start_coalescing(group: dist.ProcessGroup, device: torch.device) -> None:
    assert not hasattr(_own, "works"), "an open batch swallows this one"
    _own.works = []


def _end_coalescing(group: dist.ProcessGroup, device: torch.device) -> Work | None:
    """As ProcessGroupNCCL::endCoalescing, which returns nullptr for an empty batch."""
    works = _own.__dict__.pop("works")
    return Work(works, group) if works else None


def _wait(*_: object) -> None:
    global _on_host
    without_kernels = copy_queue.THREAD_NAME, waiter.THREAD_NAME
    _on_host += threading.current_thread().name not in without_kernels


class Stream:
    """A stream whose work is done at once."""

    def __init__(self, *_: object, **options: object):
        self._outer: Stream | None = None

    synchronize = _wait

    def wait_event(self, event: Event) -> None:
        pass

    wait_stream = wait_event

    def record_event(self, event: Event | None = None) -> Event:
        return event or Event()

    def __enter__(self) -> None:
        self._outer, _own.stream = _current_stream(), self

    def __exit__(self, *_: object) -> None:
        _own.stream = self._outer


class Event:
    def __init__(self, **options: object):
        pass

    synchronize = _wait

    def record(self, stream: Stream | None = None) -> None:
        pass

    def elapsed_time(self, other: Event) -> float:
        return 1.0


DEFAULT = Stream()


def _current_stream(device: Any = None) -> Stream:
    torch.cuda._utils._get_device_index(device, optional=True)  # refuses other devices
    return getattr(_own, "stream", DEFAULT)


class Options:
    """Those of a group of NCCL."""

    _timeout = timedelta(minutes=10)
    lazy_init = False


class Nccl(dist.ProcessGroupGloo):
    """A backend of gloo that torch takes for NCCL."""

    Options = Options
    error: str | None = None  # with which each operation fails

    def __init__(self, store: dist.Store, rank: int, size: int, options: Options, device=None):
        own = dist.ProcessGroupGloo._Options()
        own._devices = [dist.ProcessGroupGloo.create_default_device()]
        own._timeout = options._timeout
        super().__init__(store, rank, size, own)
        self.aborted = threading.Event()
        self.dumps_on_timeout = os.environ.get("TORCH_NCCL_DUMP_ON_TIMEOUT") != "0"
        self.is_starting = False
        self.has_started = False
        self.store = store
        _KEPT[:] = [*_KEPT[-7:], self]
        if os.environ.get("TORCH_NCCL_BLOCKING_WAIT") == "1":
            assert device == torch.device("cuda", 0), "torch would derive the GPU from the rank"
            assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "0", "errors would be fatal"
            BLOCKING.append(self)

    def get_reconfigure_handle(self) -> str:
        return str(self.rank())

    def reconfigure(self, options: Any) -> None:
        self.start()

    def start(self) -> None:
        """Wait for all ranks as ncclCommInitRank does, unless that has been done."""
        if self.has_started:
            return
        self.is_starting = True
        self.store.set(f"started/{self.rank()}", "")
        self.store.wait([f"started/{rank}" for rank in range(self.size())], timedelta(days=1))
        self.is_starting = False
        self.has_started = True


BLOCKING: list[Nccl] = []  # those in which the host always waits
_KEPT: list[Nccl] = []  # the latest ones; torch keeps only their base class alive
LAUNCHES: list[tuple[str, int]] = []  # the name and the size of each operation on the GPU


class Work:
    """Exchanges that `group` has begun together."""

    def __init__(self, works: list[dist.Work], group: dist.ProcessGroup):
        self._works = works
        self._blocks = group._get_backend(torch.device("cuda")) in BLOCKING
        self._aborted = _aborted(group)
        self._error: str | None = None

    def block_current_stream(self) -> None:
        """Finish now, as a stream's work does. Only `wait` reports an error."""
        try:
            while self._works:
                self._works.pop(0).wait()
        except RuntimeError as error:
            self._error = str(error)

    def wait(self, timeout: timedelta | None = None) -> bool:
        if self._blocks or timeout is not None:
            _wait()
        try:
            if self._error is not None:
                raise RuntimeError(self._error)
            return all(work.wait(*([] if timeout is None else [timeout])) for work in self._works)
        except RuntimeError as error:
            is_quiet = self._blocks and "Timed out" not in str(error)
            if is_quiet and self._aborted.wait(timeout.total_seconds() if timeout else 10):
                return True
            raise

    def get_future(self) -> torch.futures.Future:
        """Return the future of a single exchange, which torch's communication hooks use."""
        (work,) = self._works
        return work.get_future()


def _as_nccl(name: str, start: Callable[..., dist.Work]) -> Callable[..., Any]:
    """`start` begins an exchange. For tensors on the GPU it is NCCL's."""

    def started(group: dist.ProcessGroup, tensors: Any, *arguments: Any, **named: Any) -> Any:
        if not (tensor := tensors[0] if isinstance(tensors, list) else tensors).is_cuda:
            return start(group, tensors, *arguments, **named)
        if Nccl.error and isinstance(group._get_backend(tensor.device), Nccl):
            raise dist.DistBackendError(Nccl.error)
        if _aborted(group).is_set():
            raise dist.DistBackendError("NCCL communicator was aborted")
        if (backend := group._get_backend(tensor.device)) in BLOCKING:
            backend.start()
        assert name in ("send", "recv") or not hasattr(_own, "works"), "an open batch swallows it"
        LAUNCHES.append((name, tensor.numel()))
        if name == "recv":
            tensor.zero_()
        options = [*arguments, *named.values()]
        if options and isinstance(options[0], dist.AllreduceOptions):
            without_timeout = dist.AllreduceOptions()
            without_timeout.reduceOp = options[0].reduceOp
            arguments, named = (without_timeout,), {}
        work = start(group, tensors, *arguments, **named)
        if hasattr(_own, "works"):
            _own.works.append(work)
        return Work([work], group)

    return started
