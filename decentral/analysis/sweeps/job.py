"""Run the points of a sweep, on this machine or on a cluster."""

import json
import os
import re
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

import torch

from decentral.analysis.sweeps.observer import Observer
from decentral.analysis.sweeps.same_task import DriverTask, verify
from decentral.analysis.sweeps.spec import Point
from decentral.config.storing import masks_of
from decentral.records.progress import Watcher
from decentral.records.run_directory import (
    has_finished,
    open_file,
    read,
    read_summary,
    remove,
    write_atomically,
)
from decentral.utils.masking import masked, without
from decentral.utils.messages import say

REFRESH_S = 1.0  # interval between progress updates
ERROR = "error.txt"  # the traceback of a failed run
TAIL_BYTES = 2**14  # of metrics.jsonl; enough for its last record


class Job(NamedTuple):
    """A point and its run directory.

    Attributes:
        point: The point to run.
        directory: The run directory.
        watcher: Follows the run, and may stop it with a checkpoint.
        resumes: Whether to resume a stopped run instead of starting from scratch.
        driver_task: The task that the job's process must build, or None to verify nothing.
    """

    point: Point
    directory: Path
    watcher: Watcher = Watcher()
    resumes: bool = False
    driver_task: DriverTask | None = None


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
    from decentral.analysis.sweeps.budget import run_within
    from decentral.engines.runner import execute

    torch.set_num_threads(threads)
    directory = job.directory
    config = job.point.config
    if config.on_not_finite == "warn":  # a run that diverges is a result of the sweep
        config = config.model_copy(update={"on_not_finite": "continue"})
    started = time.perf_counter()
    try:
        warnings = [] if job.driver_task is None else verify(job.driver_task)
        if not job.resumes:
            remove(directory)
        (directory / ERROR).unlink(missing_ok=True)
        if job.point.budget is None:
            execute(config, directory, job.watcher, auto_resume=job.resumes, warnings=warnings)
        else:
            run_within(config, job.point.budget, directory, job.watcher, warnings=warnings)
        _clear_automatic_checkpoint(job)
    except Exception as error:
        message = f"{type(error).__name__}: {error}"
        return record_failure(job, message, started, traceback.format_exc())
    return None


def _clear_automatic_checkpoint(job: Job) -> None:
    """Remove the checkpoint of a finished run, unless requested: hundreds would fill the disk."""
    from decentral.engines.checkpoints import frozen_file, task_file
    from decentral.engines.checkpoints.checkpoints import DEFAULT_FOLDER, Checkpoints

    directory = job.directory
    checkpoints = Checkpoints.of(job.point.config.checkpoint, directory)
    if has_finished(directory) and not checkpoints.has_permanent():
        remove(directory / DEFAULT_FOLDER)
        for name in task_file.NAME, frozen_file.NAME:
            (directory / name).unlink(missing_ok=True)


def record_failure(job: Job, error: str, started: float, details: str = "") -> str:
    """Write `error` to summary.json, and its `details` to error.txt, with secrets masked.

    `started` is the job's start time according to `time.perf_counter`.

    Returns:
        The masked error, as one line.
    """
    config = job.point.config
    directory = job.directory
    error, details = (masked(without(masks_of(config), text)) for text in (error, details))
    error = " ".join(error.split())
    metrics = directory / "metrics.jsonl"
    rows = read(metrics) if metrics.exists() else []
    summary = {
        "name": config.name,
        "engine": config.engine,
        "algorithm": config.algorithm.name,
        "final": rows[-1] if rows else None,
        "seconds": time.perf_counter() - started,
    }
    summary |= read_summary(directory) | {"status": "failed", "error": error}
    with suppress(OSError):  # the disk may be full
        directory.mkdir(parents=True, exist_ok=True)
        write_atomically(directory / ERROR, (details or error).encode())
        write_atomically(directory / "summary.json", json.dumps(summary, indent=2).encode())
    return error


def run_jobs(
    runner: Runner,
    jobs: Sequence[Job],
    done_before: int,
    observer: Observer,
    wants_stop: Callable[[], bool] = lambda: False,
) -> None:
    """Run all jobs, at most `runner.slots` at a time, and report the progress to `observer`.

    `done_before` is the number of the sweep's runs that had finished before this call. If
    `wants_stop` ends this call early, closing the runner stops the jobs that are still running.
    """
    waiting = list(jobs)
    running: dict[Path, Job] = {}
    ended = failed = 0
    before = sum(_fraction_done(job) for job in jobs if job.resumes)
    first: tuple[float, float] | None = None  # time and progress, once the processes have started
    while (waiting or running) and not wants_stop():
        while waiting and len(running) < runner.slots:
            runner.start(job := waiting.pop(0))
            running[job.directory] = job
        now, progress = time.perf_counter(), ended + sum(map(_fraction_done, running.values()))
        left_s = None
        if first is not None and progress > first[1]:
            left_s = (now - first[0]) / (progress - first[1]) * (len(jobs) - progress)
        elif first is None and progress > before:
            first = now, progress
        observer.advance(done_before + ended - failed, len(running), failed, left_s)
        for outcome in runner.wait(REFRESH_S):
            del running[outcome.job.directory]
            ended += 1
            if outcome.error is not None:
                failed += 1
                observer.failure(outcome.job.point, outcome.error)
    if running:
        say("stopping soon; Ctrl-C again stops at once")
    observer.advance(done_before + ended - failed, 0, failed, 0.0)


def _fraction_done(job: Job) -> float:
    if job.point.budget is not None:
        return 0.0
    try:
        with open_file(job.directory / "metrics.jsonl") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
            steps = re.findall(rb'"step": (\d{1,18}),', file.read())
    except OSError:
        return 0.0
    return min(1.0, int(steps[-1]) / job.point.config.steps) if steps else 0.0
