"""Run the points of a sweep in processes on this machine.

Each process runs many points in turn, so that it imports torch only once. If a process dies, only
its current point is lost. All processes exit with the driver, even if the driver is killed.
A signal stops a point with a checkpoint, as it stops a single run, and then ends its process.
"""

import contextlib
import multiprocessing
import multiprocessing.connection
import os
import pickle
import signal
import threading
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from multiprocessing.reduction import ForkingPickler

import torch

from decentral.analysis.sweeps.job import Job, Outcome, record_failure, run
from decentral.config.given import ConfigObject
from decentral.engines.inheritance import Inheritance
from decentral.records.signals import STOPPING, Interruptible, ignoring_interrupts
from decentral.training.freed_memory import keep_freed_memory
from decentral.utils.environment import with_variables
from decentral.utils.resources import allowed_cores

VISIBLE = "CUDA_VISIBLE_DEVICES"


def visible_gpus() -> list[str]:
    """Return the GPUs that this process may use, as values of CUDA_VISIBLE_DEVICES."""
    count = torch.cuda.device_count()
    if VISIBLE in os.environ:
        return [name.strip() for name in os.environ[VISIBLE].split(",")][:count]
    return [str(index) for index in range(count)]


def _reduce_by_value(option: ConfigObject) -> tuple[Callable[[bytes], object], tuple[bytes]]:
    """Pickle an option with its class, because a process cannot import a notebook's classes."""
    from ray import cloudpickle  # slow to import

    return pickle.loads, (cloudpickle.dumps(option),)


ForkingPickler.register(ConfigObject, _reduce_by_value)


class Processes:
    """Runs jobs in local processes. A job that fails or crashes does not affect others.

    Args:
        processes: The number of concurrent jobs; None for as many as the CPU cores allow.
        threads: The number of threads per job.
        gpus: The GPUs over which the processes are spread. By default, each GPU gets one process.
    """

    def __init__(self, processes: int | None, threads: int, gpus: Sequence[str] = ()):
        fitting = max(1, allowed_cores() // threads)
        self.slots = processes or min(fitting, len(gpus) or fitting)
        self._gpus = gpus
        self._threads = threads
        self._inheritance = Inheritance.of_this_process()
        self._idle: list[_Process] = []
        self._busy: dict[Connection, tuple[_Process, Job, float]] = {}

    def start(self, job: Job) -> None:
        if self._idle:
            process = self._idle.pop()
        else:
            process = _Process(self._inheritance, self._threads, self._least_used_gpu())
        self._busy[process.connection] = process, job, time.perf_counter()
        with contextlib.suppress(OSError):  # the process died while idle; `wait` reports that
            process.connection.send(job)

    def _least_used_gpu(self) -> str | None:
        used = [process.gpu for process, *_ in self._busy.values()]
        return min(self._gpus, key=used.count, default=None)

    def wait(self, timeout_s: float) -> list[Outcome]:
        outcomes = []
        for ready in multiprocessing.connection.wait(list(self._busy), timeout_s):
            assert isinstance(ready, Connection)
            process, job, started = self._busy.pop(ready)
            try:
                error = ready.recv()
                self._idle.append(process)
            except EOFError, OSError:
                error = record_failure(job, f"its process died ({process.end()})", started)
            outcomes.append(Outcome(job, error))
        return outcomes

    def close(self) -> None:
        """End all processes. Running jobs first save a checkpoint, unless Ctrl-C interrupts."""
        busy = [process for process, *_ in self._busy.values()]
        try:
            for process in busy:
                process.child.terminate()
            for process in busy:
                process.child.join()
        finally:
            for process in [*self._idle, *busy]:
                process.kill()


class _Process:
    """A child process that runs jobs with `threads` threads, and sees only `gpu` if that is set.

    It receives each job through `connection`, and replies with an error message or None.
    """

    def __init__(self, inheritance: Inheritance, threads: int, gpu: str | None):
        self.gpu = gpu
        context = multiprocessing.get_context("spawn")
        self.connection, child_connection = context.Pipe()
        self.child = context.Process(
            target=_serve, args=(child_connection, inheritance, threads), daemon=True
        )
        # The variable must be inherited, because importing the user's script may start CUDA.
        with ignoring_interrupts(), with_variables({VISIBLE: gpu}):
            self.child.start()
        child_connection.close()

    def end(self) -> str:
        """Join a process that has closed its connection, and describe how it exited.

        Raises:
            KeyboardInterrupt: If a signal has stopped it. The driver's own signal may come later.
        """
        self.connection.close()
        self.child.join()
        code = self.child.exitcode
        assert code is not None
        if -code in STOPPING or code - 128 in STOPPING:
            raise KeyboardInterrupt
        if code >= 0:
            return f"exit code {code}"
        why = ", perhaps because memory ran out" if code == -signal.SIGKILL else ""
        return f"killed by {signal.Signals(-code).name}{why}"

    def kill(self) -> None:
        self.child.kill()
        self.child.join()
        self.connection.close()


def _serve(connection: Connection, inheritance: Inheritance, threads: int) -> None:
    """Run each job received on `connection` and send back its error or None, until it closes."""
    threading.Thread(target=_end_with_driver, daemon=True).start()
    # The driver still ends this process at its exit, but a task may now start its own processes.
    multiprocessing.current_process().daemon = False
    inheritance.use()
    keep_freed_memory()
    while True:
        try:
            job: Job = connection.recv()
        except EOFError:
            return
        with Interruptible(job.watcher, in_script=True) as watcher:
            error = run(job._replace(watcher=watcher), threads)
        connection.send(error)


def _end_with_driver() -> None:
    """Wait until the parent process dies, and then exit this process.

    Otherwise a restarted sweep could write to the same run directory as this process.
    """
    driver = multiprocessing.parent_process()
    assert driver is not None
    multiprocessing.connection.wait([driver.sentinel])
    os._exit(1)
