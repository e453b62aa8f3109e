"""Run the points of a sweep as tasks on a Ray cluster.

Each task runs its point in a temporary directory on its node and returns the files. The driver
writes them to the directory of the sweep. A task that is stopped saves a checkpoint first.
"""

import asyncio
import math
import tempfile
import time
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import ray
from ray.exceptions import RayError

from decentral.analysis.sweeps.job import REFRESH_S, Job, Outcome, record_failure, run
from decentral.config.limits import MAX_POINTS
from decentral.config.schema import RayConfig
from decentral.engines.cluster.processes.ray_cluster import connect
from decentral.engines.cluster.shipping import Shipped
from decentral.engines.inheritance import Inheritance
from decentral.errors import UserError
from decentral.records.progress import Watcher
from decentral.records.run_directory import remove, write_atomically
from decentral.training.freed_memory import keep_freed_memory


class Cluster:
    """Runs jobs as Ray tasks. It has the same interface as `Processes`.

    Args:
        config: Identifies the Ray cluster.
        processes: The number of concurrent jobs; None for as many as the cluster's CPUs allow.
        threads: The number of CPUs and threads per job.
        uses_gpus: Whether each job reserves a GPU. If `processes` exceeds the number of GPUs, jobs
            share them.

    Raises:
        UserError: If jobs need a GPU and the cluster has none. Ray would wait for one forever.
    """

    def __init__(self, config: RayConfig, processes: int | None, threads: int, uses_gpus: bool):
        self._uses_gpus = uses_gpus
        self._processes = processes
        self._threads = threads
        self._cluster = connect(config, (processes or 1) * threads)
        share = 0.0
        if uses_gpus:
            if not (gpus := ray.cluster_resources().get("GPU", 0)):
                self._cluster.close()
                raise UserError(
                    "is cuda, but the Ray cluster has no GPU; add a node with one, or set"
                    " sim.device=cpu",
                    "sim.device",
                )
            share = 1 / math.ceil((processes or 1) / gpus)
        # The actor restarts if its node dies, so that the jobs on other nodes continue.
        # Each running job has one pending call of `wait`, and `stop_all` needs one more slot.
        actor: Any = ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)(_StopFlag)
        self._flag = actor.options(max_concurrency=MAX_POINTS + 1).remote()
        # With these options, Ray ends a process after its GPU task, which frees the GPU's memory.
        self._run = ray.remote(num_cpus=threads, num_gpus=share, max_retries=0)(_run)
        self._driver = Inheritance.of_this_process(config.env or ())
        self._busy: dict[Any, tuple[Job, float]] = {}  # job and start time, by Ray object ref

    @property
    def slots(self) -> int:
        resources = ray.cluster_resources()
        fitting = resources.get("CPU", 0) / self._threads
        if self._uses_gpus:
            fitting = min(fitting, resources.get("GPU", 0))
        return self._processes or max(1, int(fitting))

    def start(self, job: Job) -> None:
        shipped = Shipped(job)
        files = _read(job.directory)
        task = self._run.remote(self._driver, shipped, files, self._threads, self._flag)
        self._busy[task] = job, time.perf_counter()

    def wait(self, timeout_s: float) -> list[Outcome]:
        done, _ = ray.wait(list(self._busy), timeout=timeout_s)
        return [self._outcome(task, *self._busy.pop(task)) for task in done]

    def _outcome(self, task: Any, job: Job, started: float) -> Outcome:
        """Fetch the result of an ended Ray task and write its files to the job's directory.

        `started` is the job's start time according to `time.perf_counter`.
        """
        try:
            error, files = ray.get(task)
        except RayError as failure:  # its process or its node died
            return Outcome(job, record_failure(job, str(failure), started))
        job.directory.parent.mkdir(parents=True, exist_ok=True)
        # The earlier checkpoint stays until all new files are written.
        with tempfile.TemporaryDirectory(dir=job.directory.parent.parent) as scratch:
            received = Path(scratch) / job.directory.name
            _write(received, files)
            remove(job.directory)
            received.rename(job.directory)
        return Outcome(job, error)

    def close(self) -> None:
        """Wait for the running jobs to save a checkpoint, cancel the others, and disconnect."""
        with self._cluster:
            try:
                begun = ray.get(self._flag.stop_all.remote()) if self._busy else set()
                while any(job.directory in begun for job, _ in self._busy.values()):
                    self.wait(REFRESH_S)
            finally:
                for task in self._busy:
                    ray.cancel(task, force=True)
                self._busy = {}
                ray.kill(self._flag)


class _StopFlag:
    """The Ray actor through which the driver stops the running jobs."""

    def __init__(self) -> None:
        self._is_set = asyncio.Event()
        self._begun: set[Path] = set()

    async def wait(self, directory: Path) -> None:
        """Register the job of `directory`, and return when it must stop."""
        self._begun.add(directory)
        await self._is_set.wait()

    async def stop_all(self) -> set[Path]:
        """Stop all jobs, and return the directories of those that have registered."""
        self._is_set.set()
        return self._begun


class _StoppedBy(Watcher):
    """Stops a run once the future `stop` is done."""

    def __init__(self, stop: Future[None]):
        self._stop = stop

    def wants_stop(self) -> bool:
        return self._stop.done()


def _run(
    driver: Inheritance, shipped: Shipped, files: dict[str, bytes], threads: int, flag: Any
) -> tuple[str | None, dict[str, bytes]]:
    """Execute one run of a sweep in a temporary directory.

    `shipped` has the job. Unpickling it may import the user's modules. `files` are those of the
    run that it resumes. `flag` is the sweep's `_StopFlag`.

    Returns:
        The error message (None on success), and the contents of the run's files by relative path.
    """
    driver.use()
    job = shipped.unpickle()
    keep_freed_memory()
    stop = flag.wait.remote(job.directory)
    try:
        with tempfile.TemporaryDirectory() as scratch:
            directory = Path(scratch) / job.directory.name
            _write(directory, files)
            job = job._replace(directory=directory, watcher=_StoppedBy(stop.future()))
            return run(job, threads), _read(directory)
    finally:
        ray.cancel(stop)


def _read(directory: Path) -> dict[str, bytes]:
    """Return the contents of the files in `directory`, by relative path."""
    paths = [path for path in directory.rglob("*") if path.is_file(follow_symlinks=False)]
    return {str(path.relative_to(directory)): path.read_bytes() for path in paths}


def _write(directory: Path, files: dict[str, bytes]) -> None:
    for name, content in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, content)
