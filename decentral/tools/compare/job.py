"""Run the points of a sweep, on this machine or on a cluster."""

import json
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

import torch

from decentral.records.progress import Watcher
from decentral.records.run_directory import read, read_summary, remove, write_atomically
from decentral.tools.compare.observer import Observer
from decentral.tools.compare.spec import Point

REFRESH_S = 1.0  # interval between progress updates


class Job(NamedTuple):
    """A point and its run directory.

    Attributes:
        point: The point to run.
        directory: The run directory.
        watcher: Follows the run, and may stop it with a checkpoint.
        resumes: Whether to resume a stopped run instead of starting from scratch.
    """

    point: Point
    directory: Path
    watcher: Watcher = Watcher()
    resumes: bool = False


class Outcome(NamedTuple):
    """The result of a job. `error` is None if the job succeeded."""

    job: Job
    error: str | None


class Runner(Protocol):
    """Runs jobs concurrently. Implemented by `Processes` and `Cluster`."""

    @property
    def slots(self) -> int:
        """The maximum number of concurrent jobs."""
        ...

    def start(self, job: Job) -> None:
        """Start a job without waiting for it."""
        ...

    def wait(self, timeout_s: float) -> list[Outcome]:
        """Wait up to `timeout_s` for a job to end, and return the outcomes of ended jobs."""
        ...


def run(job: Job, threads: int) -> str | None:
    """Run a job in this process. Return its error message, or None if it succeeds."""
    from decentral.runner import continue_run, execute
    from decentral.tools.compare.budget import run_within

    torch.set_num_threads(threads)
    directory = job.directory
    started = time.perf_counter()
    try:
        if job.resumes:
            continue_run(directory, {}, job.watcher)
        elif job.point.budget is not None:
            remove(directory)
            run_within(job.point.config, job.point.budget, directory, job.watcher)
        else:
            remove(directory)
            execute(job.point.config, directory, job.watcher)
    except Exception as error:
        message = " ".join(f"{type(error).__name__}: {error}".split())
        if not read_summary(directory):
            record_failure(job, message, started)
        (directory / "error.txt").write_text(traceback.format_exc(), encoding="utf-8")
        return message
    return None


def record_failure(job: Job, error: str, started: float) -> None:
    """Write summary.json for a job that failed before it could write the file itself.

    `started` is the job's start time according to `time.perf_counter`.
    """
    config = job.point.config
    directory = job.directory
    directory.mkdir(parents=True, exist_ok=True)
    metrics = directory / "metrics.jsonl"
    rows = read(metrics) if metrics.exists() else []
    summary = {
        "name": config.name,
        "status": "failed",
        "engine": config.engine,
        "algorithm": config.algorithm.name,
        "final": rows[-1] if rows else None,
        "seconds": time.perf_counter() - started,
        "error": error,
    }
    write_atomically(directory / "summary.json", (json.dumps(summary, indent=2) + "\n").encode())


def run_jobs(runner: Runner, jobs: Sequence[Job], done_before: int, observer: Observer) -> None:
    """Run all jobs, at most `runner.slots` at a time, and report the progress to `observer`.

    `done_before` is the number of the sweep's runs that had finished before this call.
    """
    waiting = list(jobs)
    running = ended = failed = 0
    first_s = 0.0
    while waiting or running:
        while waiting and running < runner.slots:
            runner.start(waiting.pop(0))
            running += 1
        left_s = None
        if ended > 1:  # skip the first job, whose time includes starting the processes
            left_s = (time.perf_counter() - first_s) / (ended - 1) * (len(jobs) - ended)
        observer.advance(done_before + ended - failed, running, failed, left_s)
        for outcome in runner.wait(REFRESH_S):
            first_s = first_s if ended else time.perf_counter()
            running -= 1
            ended += 1
            if outcome.error is not None:
                failed += 1
                observer.failure(outcome.job.point, outcome.error)
    observer.advance(done_before + ended - failed, 0, failed, 0.0)
