"""Reads the workers' batches, either in the training process or ahead of time in forked ones."""

import copy
import gc
import itertools
import math
import multiprocessing
import os
import signal
import sys
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from multiprocessing.util import get_temp_dir
from typing import Any

import torch
from torch import Tensor

from decentral.tasks.batches.collation import Batch
from decentral.tasks.batches.nests import pinned, tensors_in
from decentral.tasks.data import Data, in_memory
from decentral.tasks.sampling.forking import OpenFile, Pickled, open_files, separate_from
from decentral.tasks.sampling.prepared import begin_epoch
from decentral.tasks.sampling.sampler import Sampler, read
from decentral.tasks.stream import Stream
from decentral.utils.activity import note_activity, share_activity
from decentral.utils.messages import say_once, warn_once

PREFETCH_BATCHES = 2  # per reader process
POLL_S = 0.1  # between two checks whether a reader makes progress
PATIENCE = 10  # a reader may pause for this multiple of the time of the worker's own first batch
ROUNDING = 1e-3  # relative; a reader computes with one thread, and may round differently


class Reader:
    """A callable that maps a step to the batches of a sampler's workers, as `read` returns them.

    The processes that prefetch are forks, so they have the same code and settings. Some data cannot
    be read in a fork, for example with CUDA. If a process fails, makes no progress, or returns
    another first batch than this process, this process warns and reads the batches itself.

    Args:
        data: the data set.
        sampler: provides the indices and seeds of each step.
        processes: the number of processes that prefetch batches; 0 disables prefetching.
        pin: whether to read into pinned host memory, from which a GPU copies while it computes.
        before_fork: undoes earlier reads of `data`, so that each process opens its own files.
        max_wait_s: how long to wait for a process that makes no progress. A fork waits for ever
            for a lock that another thread has held.
        is_edited: returns whether the user's code has changed `data`, which processes would miss.

    Attributes:
        processes: the number of processes; 0 once this process reads the batches itself.
    """

    def __init__(
        self,
        data: Data,
        sampler: Sampler,
        processes: int = 0,
        pin: bool = False,
        before_fork: Callable[[], None] = lambda: None,
        max_wait_s: float = 120.0,
        is_edited: Callable[[], bool] = lambda: False,
    ):
        if processes and sys.platform != "linux":  # the libraries of macOS do not survive a fork
            warn_once("loading batches in the background requires Linux, so it is turned off")
            processes = 0
        self._data = data
        self._sampler = sampler
        self.processes = processes
        self._pin = pin
        self._before_fork = before_fork
        self._max_wait_s = max_wait_s
        self._is_edited = is_edited
        self._is_stream = isinstance(data, Stream)
        self._is_compared = in_memory(data)  # tensors run none of the user's code
        self._prefetched: _Prefetcher | None = None
        self._epochs: set[int] = set()  # of the latest batches, if the data need to know them
        self._next = 0  # the step whose batch the processes return next

    def __call__(self, step: int) -> Batch:
        """Return the workers' batches for `step`, as tensors [workers, batch, ...]."""
        if self.processes and self._is_edited():
            self.close()
            say_once(
                "a hook or a callback can change the data set, so batches are not loaded in the"
                " background. To keep that, make the change in the data set's set_epoch"
            )
        if not self.processes or step < self._next:
            return self._read_here(step)
        # A data set may keep its epoch in shared memory, so processes read one epoch at a time.
        if (epochs := _epochs_at(self._sampler, step)) != self._epochs:
            self._prefetched = None  # this ends the processes
            self._epochs = epochs
        if len(epochs) > 1:
            return self._read_here(step)
        for epoch in epochs:  # evaluations read in this process
            begin_epoch(self._data, epoch, self._sampler.run_seed)
        try:
            return self._take_prefetched(step)
        except Exception as error:
            reason = (str(error) or repr(error)).strip().splitlines()[-1]
        self.close()
        batch = self._read_here(step)  # raises the error again, unless the fork has caused it
        warn_once(
            "a process of num_workers or ray.readers has failed (%s), so batches are no longer"
            " loaded in the background. These processes are forked, and cannot use CUDA or the"
            " training process's threads and connections",
            reason,
        )
        return batch

    def close(self) -> None:
        """End the processes. Later calls read in this process."""
        if self._prefetched is not None:
            self._prefetched.end()
        self._prefetched = None
        self.processes = 0

    def _read_here(self, step: int) -> Batch:
        batch = _read_step(self._data, self._sampler, step)
        return pinned(batch) if self._pin else batch

    def _fresh_data(self) -> Data:
        """Return the data, but a stream as a copy without the open iterators of this process."""
        return copy.copy(self._data) if self._is_stream else self._data

    def _take_prefetched(self, step: int) -> Batch:
        is_far = step > self._next + PREFETCH_BATCHES * self.processes
        if self._prefetched is None or (is_far and not self._is_stream):
            self._prefetched = None  # this ends the earlier processes
            self._before_fork()
            read_step = partial(_read_within, self._epochs, self._fresh_data(), self._sampler)
            self._prefetched = _Prefetcher(read_step, step, self.processes, self._pin)
        else:  # new processes would read a stream from its start
            for _ in range(self._next, step):
                self._prefetched.take(self._max_wait_s)
        self._next = step + 1
        if self._is_compared:
            return self._prefetched.take(self._max_wait_s)
        self._is_compared = True
        return self._take_compared(self._prefetched, step)

    def _take_compared(self, prefetched: _Prefetcher, step: int) -> Batch:
        """Take the first batch. Raise RuntimeError if it differs in a tensor that is repeatable."""
        began = time.monotonic()
        own = self._try_reading(step)
        self._max_wait_s = max(self._max_wait_s, PATIENCE * (time.monotonic() - began))
        batch = prefetched.take(self._max_wait_s)
        if own is None or not (differing := _differing(own, tensors_in(batch))):
            return batch
        again = self._try_reading(step)
        if again is not None and differing - _differing(own, again):
            raise RuntimeError("its first batch differs from the worker's own")
        return batch

    def _try_reading(self, step: int) -> list[Tensor] | None:
        """Return the tensors of this process's batch, or None if only a reader can read it."""
        with suppress(Exception):  # if the data are at fault, the reader fails too
            return tensors_in(_read_step(self._fresh_data(), self._sampler, step))
        return None


def _epochs_at(sampler: Sampler, step: int) -> set[int]:
    return (
        set()
        if sampler.epochs_at is None
        else {*sampler.epochs_at(step)[sampler.rows_at(step)].tolist()}
    )


def _read_within(epochs: set[int], data: Data, sampler: Sampler, step: int) -> Batch:
    """Read the batches of `step`, or nothing if they belong to other `epochs`."""
    return _read_step(data, sampler, step) if _epochs_at(sampler, step) == epochs else ()


def _read_step(data: Data, sampler: Sampler, step: int) -> Batch:
    """Read the batches of the workers in `sampler.rows_at(step)`."""
    if not (rows := sampler.rows_at(step)):
        return ()
    sizes = sampler.sizes_at(step)
    indices, sizes = sampler.indices(step)[rows], [sizes[row] for row in rows]
    return read(data, indices, sampler, lambda draw: draw(step)[rows], sizes)


def _differing(first: list[Tensor], second: list[Tensor]) -> set[int]:
    """Return the positions in `first` at which `second` has no equal tensor."""

    def are_equal(a: Tensor, b: Tensor) -> bool:
        if (a.shape, a.dtype) != (b.shape, b.dtype):
            return False
        a, b = (t.detach().to_dense().cpu() for t in (a, b))
        if not (a.is_floating_point() and a.numel()):
            return a.equal(b)
        scale = float(a.nan_to_num(0.0, 0.0, 0.0).abs().max())
        return a.allclose(b, rtol=0.0, atol=ROUNDING * scale, equal_nan=True)

    if len(first) != len(second):
        return {*range(len(first))}
    return {k for k, pair in enumerate(zip(first, second, strict=True)) if not are_equal(*pair)}


class _Prefetcher:
    """Forked `processes` that take turns to call `read_step`, from the step `first` on.

    A DataLoader would raise the death of a process in whatever line is running, and its thread that
    pins memory changes torch's number of threads. The processes end when this object is deleted, or
    when `end` is called.
    """

    def __init__(self, read_step: Callable[[int], Batch], first: int, processes: int, pin: bool):
        get_temp_dir()  # or each process would make its own, and leave it behind when it is killed
        started: list[_Process] = []
        self.end = weakref.finalize(self, _end, started, os.getpid())
        for number in range(processes):
            started.append(_Process(read_step, itertools.count(first + number, processes)))
        self._turns = itertools.cycle(started)
        self._pinning: ThreadPoolExecutor | None = None
        self._pinned: Future[Batch] | None = None
        if pin:
            device = torch.cuda.current_device()
            self._pinning = ThreadPoolExecutor(1, "pinning", torch.cuda.set_device, (device,))
            weakref.finalize(self, self._pinning.shutdown, wait=False)

    def take(self, max_wait_s: float) -> Batch:
        """Return the next batch. Raise an error if its process fails, or stalls for that long."""
        if self._pinning is None:
            return next(self._turns).receive(max_wait_s)
        pending = self._pinned or self._pinning.submit(_pin_next, next(self._turns), max_wait_s)
        batch = pending.result()
        self._pinned = self._pinning.submit(_pin_next, next(self._turns), max_wait_s)
        return batch


def _pin_next(process: _Process, max_wait_s: float) -> Batch:
    return pinned(process.receive(max_wait_s))


class _Process:
    """A forked process that reads the batches of `steps`, at most `PREFETCH_BATCHES` ahead."""

    def __init__(self, read_step: Callable[[int], Batch], steps: Iterator[int]):
        context = multiprocessing.get_context("fork")
        self._progress: Any = context.RawValue("q", 0)
        files = open_files()
        self._connection, theirs = context.Pipe()
        arguments = read_step, steps, theirs, self._progress, os.getpid(), files
        self.process: BaseProcess = context.Process(target=_serve, args=arguments, daemon=True)
        collects = gc.isenabled()
        gc.disable()  # in the new process, until it has set the worker's garbage aside
        try:
            self.process.start()
        finally:
            theirs.close()
            if collects:
                gc.enable()

    def receive(self, max_wait_s: float) -> Batch:
        """Return the next batch. Raise an error if the process has failed, ended or stalled."""
        progress, deadline = None, math.inf
        while not self._connection.poll(POLL_S):
            note_activity()  # this wait has its own limit, so the worker does not hang
            if progress != self._progress.value:
                progress, deadline = self._progress.value, time.monotonic() + max_wait_s
            elif time.monotonic() > deadline:
                raise TimeoutError(f"it has read nothing for {max_wait_s:.3g} seconds")
            if not self.process.is_alive():
                break
        try:
            if not self._connection.poll():
                raise EOFError
            message = self._connection.recv()
        except EOFError, OSError:  # receiving a tensor also needs the process
            raise RuntimeError("it has ended, or was killed") from None
        if isinstance(message, str):
            raise RuntimeError(message)
        with suppress(OSError):  # the next call reports that the process has ended
            self._connection.send_bytes(b"")
        return message


def _serve(
    read_step: Callable[[int], Batch],
    steps: Iterator[int],
    connection: Connection,
    progress: Any,
    worker: int,
    files: list[OpenFile],
) -> None:
    """Send the batches of `steps` to the process `worker`, which has forked with `files` open."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the worker decides what Ctrl-C does
    separate_from(worker, files)
    gc.enable()
    torch.set_num_threads(1)  # a fork lacks the threads of OpenMP
    share_activity(progress)
    with suppress(EOFError, OSError):  # the worker has closed the connection
        for count, step in enumerate(steps):
            if count >= PREFETCH_BATCHES:
                connection.recv_bytes()
            try:
                message: Pickled | str = Pickled(read_step(step))
            except Exception as error:  # its class may not be picklable
                message = repr(error)
            connection.send(message)


def _end(processes: list[_Process], worker: int) -> None:
    """Kill `processes`, unless a later fork of the process `worker` calls this."""
    for each in processes if os.getpid() == worker else ():
        each.process.kill()
        each.process.join()
