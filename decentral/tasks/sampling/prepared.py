"""Does for a data set what a DataLoader's processes and a training loop do before they read it."""

import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.utils.data import ConcatDataset, Subset, get_worker_info
from torch.utils.data._utils import worker as torch_worker

from decentral.errors import UserError, set_existing
from decentral.tasks.batches.collation import Collated, without_collator
from decentral.tasks.batches.own_generators import generators_of, seeding
from decentral.tasks.data import samples_at
from decentral.utils.counter_random import hash64
from decentral.utils.generators import forked_generators, seed_generators

WorkerInit = Callable[[int], None]
# The data sets that a DataLoader's processes would read, each with its `worker_init_fn`.
InProcesses = Sequence[tuple[Any, WorkerInit | None]]
_EPOCHS = int.from_bytes(b"dataset", "little")  # separates this from other uses of the seed
# The epoch of each data set's latest `set_epoch`. Unlike an attribute, a snapshot does not restore
# it. Nor does a snapshot restore an epoch in shared memory, which must then be set again.
_latest_epochs: WeakKeyDictionary[Prepared, int] = WeakKeyDictionary()


class Prepared(Subset[Any]):
    """All samples of a data set that has a `worker_init_fn`, `set_epoch` or its own generators.

    Each process that reads acts as the only process of a DataLoader. A `DataSnapshot` restores the
    attributes together with the data set, so the preparation is repeated after a trial.
    """

    _in_processes: InProcesses = ()  # earlier releases have pickled none

    def __init__(self, dataset: Any, worker_init: WorkerInit | None, in_processes: InProcesses):
        super().__init__(dataset, range(len(dataset)))
        self._worker_init = worker_init
        self._in_processes = in_processes
        self._process: int | None = None  # in which `worker_init` was called
        self._begun: tuple[int, int] | None = None  # the epoch, and the seed of its run
        self._generators: list[Any] = []

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "dataset":
            raise AttributeError(name)
        return getattr(self.dataset, name)

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_process": None}

    def __getitem__(self, index: Any) -> Any:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: list[int]) -> list[Any]:
        with _as_loader_process(self.dataset) if self._in_processes else nullcontext():
            if self._process != os.getpid():
                self._start_process()
            with seeding(self._generators):
                return samples_at(self.dataset, indices)

    def begin_epoch(self, epoch: int, seed: int) -> None:
        """Call `set_epoch` unless `epoch` has begun, with equal random numbers on all workers."""
        if (epoch, seed) == self._begun and _latest_epochs.get(self, epoch) == epoch:
            return
        with forked_generators():
            seed_generators(int(hash64(_EPOCHS, seed, epoch)) % 2**63)
            for part in reversed(sets_with_epochs(self.dataset)):  # an outer set may override
                part.set_epoch(epoch)
        if (size := len(self.dataset)) != len(self):  # pyright: ignore[reportArgumentType]
            raise UserError(
                f"a data set must keep its length, but set_epoch({epoch}) changes it from"
                f" {len(self)} to {size}. Let the loader's sampler choose the samples of an epoch"
            )
        self._begun = epoch, seed
        _latest_epochs[self] = epoch
        self._process = None  # a DataLoader starts new processes for each epoch

    def _start_process(self) -> None:
        for dataset, start in self._in_processes or [(self.dataset, self._worker_init)]:
            if start is not None:
                # The function often seeds the generators, but each batch has its own seed.
                with _as_loader_process(dataset), forked_generators(), _keeping_process_settings():
                    start(0)
        self._generators = generators_of(self.dataset)
        self._process = os.getpid()


class InLoaderProcess(Prepared):
    """A data set that needs no preparation, but may call `get_worker_info`."""


@contextmanager
def _as_loader_process(dataset: Any) -> Iterator[None]:
    """Let `get_worker_info` describe this process as the only one of a loader of `dataset`."""
    before = get_worker_info()
    info = torch_worker.WorkerInfo(id=0, num_workers=1, seed=torch.initial_seed(), dataset=dataset)
    set_existing(torch_worker, _worker_info=info)
    try:
        yield
    finally:
        set_existing(torch_worker, _worker_info=before)


@contextmanager
def _keeping_process_settings() -> Iterator[None]:
    """Restore the threads, cores and signal handlers on exit, because this process also trains."""
    threads = torch.get_num_threads()
    cores = os.sched_getaffinity(0) if sys.platform == "linux" else None
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    yield
    if torch.get_num_threads() != threads:
        torch.set_num_threads(threads)
    if cores is not None:
        os.sched_setaffinity(0, cores)
    for number, handler in handlers.items():
        if handler is not None and signal.getsignal(number) != handler:
            signal.signal(number, handler)


def prepared(
    data: Any, worker_init: WorkerInit | None = None, in_processes: InProcesses = ()
) -> Any:
    """Return the data set `data` as a `Prepared` if it needs that, and otherwise unchanged."""
    inner = data.dataset if isinstance(data, Subset) else data
    if isinstance(data, Prepared) or isinstance(inner, Prepared):
        return data
    generators = [] if isinstance(data, list) else generators_of(data)
    if worker_init is not None or generators or sets_with_epochs(data):
        return Prepared(data, worker_init, in_processes)
    return InLoaderProcess(data, None, in_processes) if in_processes else data


def unwrapped(data: Any) -> Any:
    """Return the user's own data set."""
    while isinstance(data, Collated | Prepared):
        data = data.dataset
    return data


def sets_with_epochs(data: Any) -> list[Any]:
    """Return the data sets with `set_epoch` among `data` and its inner sets, outermost first."""
    found = [data] if callable(getattr(type(data), "set_epoch", None)) else []
    if isinstance(data, Subset | Collated):
        return found + sets_with_epochs(data.dataset)
    for inner in data.datasets if isinstance(data, ConcatDataset) else ():
        found += sets_with_epochs(inner)
    return found


def begin_epoch(data: Any, epoch: int, seed: int) -> None:
    """Tell a task's training `data` the epoch of the next batch, in a run with this `seed`."""
    data = without_collator(data)
    if isinstance(data, Prepared):
        data.begin_epoch(epoch, seed)
