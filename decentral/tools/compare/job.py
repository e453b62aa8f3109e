"""Run the points of a sweep, on this machine or on a cluster."""

import json
import time
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from decentral.records.progress import Watcher
from decentral.records.run_directory import open_file, read, remove, write_atomically
from decentral.tools.compare.observer import Observer
from decentral.tools.compare.spec import Point

if TYPE_CHECKING:
    from decentral.tools.compare.on_ray import Cluster
    from decentral.tools.compare.processes import Processes

REFRESH_S = 1.0  # how often the remaining time is shown


class Job(NamedTuple):
    """A point and its run directory.

    watcher  may stop the run, with a checkpoint
    resumes  whether to continue such a run; otherwise it starts anew
    """

    point: Point
    directory: Path
    watcher: Watcher = Watcher()
    resumes: bool = False


class Outcome(NamedTuple):
    """A job that has ended. `error` is None if all went well."""

    job: Job
    error: str | None


def run(job: Job, threads: int) -> str | None:
    """Run a point. Returns the error, if there is one."""
    from decentral.runner import execute, resume
    from decentral.tools.compare.budget import run_within

    torch.set_num_threads(threads)
    directory, started = job.directory, time.perf_counter()
    try:
        if job.resumes:
            resume(directory, watcher=job.watcher)
        elif job.point.budget is not None:
            remove(directory)
            run_within(job.point.config, job.point.budget, directory, job.watcher)
        else:
            remove(directory)
            execute(job.point.config, directory, job.watcher)
    except Exception as error:
        message = " ".join(f"{type(error).__name__}: {error}".split())
        if not summary_of(directory):
            record_failure(job, message, started)
        (directory / "error.txt").write_text(traceback.format_exc(), encoding="utf-8")
        return message
    return None


def record_failure(job: Job, error: str, started: float) -> None:
    """Write the summary of a job that could not write its own. `started`: by the performance
    counter."""
    config, directory = job.point.config, job.directory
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


def summary_of(directory: Path) -> Mapping[str, Any]:
    """The summary of a run; empty if it has none, because it was killed or has not started."""
    try:
        with open_file(directory / "summary.json") as file:
            summary = json.loads(file.read())
    except (FileNotFoundError, ValueError):
        return {}
    return summary if isinstance(summary, dict) else {}


def run_jobs(
    runner: "Processes | Cluster", jobs: Sequence[Job], before: int, observer: Observer
) -> None:
    """Run all jobs, as many at a time as there are slots. `before`: points finished earlier."""
    waiting, running, ended, failed = list(jobs), 0, 0, 0
    first_s = 0.0
    while waiting or running:
        while waiting and running < runner.slots:
            runner.start(waiting.pop(0))
            running += 1
        left_s = None
        if ended > 1:  # the first one also had to wait for processes to start
            left_s = (time.perf_counter() - first_s) / (ended - 1) * (len(jobs) - ended)
        observer.advance(before + ended - failed, running, failed, left_s)
        for outcome in runner.wait(REFRESH_S):
            first_s = first_s if ended else time.perf_counter()
            running, ended = running - 1, ended + 1
            if outcome.error is not None:
                failed += 1
                observer.failure(outcome.job.point, outcome.error)
    observer.advance(before + ended - failed, 0, failed, 0.0)
