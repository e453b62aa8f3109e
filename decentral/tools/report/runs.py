"""Read run directories for a report, and runs of sites. This never executes code from them.

A damaged directory raises UserError, which says what is wrong.
"""

import hashlib
import json
import math
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from decentral.config import own_code
from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.records import run_directory as records
from decentral.records.budget import Budget, read_budget
from decentral.tools.report import workers
from decentral.tools.watch import is_bucket

MAX_COLUMNS = 200
MAX_SPLIT = 2**30  # bytes of split.npz, also unpacked: 130 million samples
LARGEST = 1e100  # a run with larger numbers has diverged, and their squares would overflow
STATUSES = ("done", "stopped", "failed")
# Where all workers have the same model, the consensus distance is the rounding error of their mean:
# about 1e-15, 1e-6 and 1e-4. If it never exceeds this, it is zero.
ROUNDING = {"float64": 1e-13, "float32": 1e-5, "bfloat16": 1e-3}


@dataclass(frozen=True)
class Run:
    """One run directory.

    columns  the numbers of initial.json and metrics.jsonl by name, float64 [records]: nan if a
             record has no such number, inf if it is not finite (null in the file) or beyond LARGEST
    status   done, stopped or failed, as in summary.json; unfinished without this file
    labels   the classes [classes], and each worker's samples of them [workers, classes], if known
    code     eight letters for the user's own code, if the run has a copy of it: other code, others
    asked    columns that are shown only if somebody asks for them
    workers  the metrics of each worker at the last evaluation, by name: float64 [workers]
    url      of the bucket, if it is a run of sites
    rounds   of sites: the steps of each one that took part
    sites    how each of them does: the caption, head and rows of a table
    data     the task's description of its data, if the run has recorded one
    warnings those that the run has printed
    budget   what it was allowed to spend, in a sweep with `compare.budget`
    planned  then its config before the steps were fitted to that budget
    """

    path: Path
    config: Config
    columns: dict[str, np.ndarray]
    status: str
    labels: tuple[np.ndarray, np.ndarray] | None
    code: str | None = None
    asked: frozenset[str] = frozenset()
    workers: Mapping[str, np.ndarray] = field(default_factory=dict)
    url: str | None = None
    rounds: Sequence[Mapping[str, int]] = ()
    sites: tuple[str, list[str], list[list[str]]] | None = None
    data: str | None = None
    warnings: Sequence[str] = ()
    budget: Budget | None = None
    planned: Config | None = None

    @property
    def finished(self) -> bool:
        return self.status == "done"

    @property
    def steps(self) -> int:
        """Steps recorded so far."""
        steps = self.columns["step"]
        return int(steps[-1]) if len(steps) else 0

    def final(self, column: str) -> float:
        """The last value of a column: nan if it has none, inf if the last is not finite."""
        values = self.columns.get(column, np.empty(0))
        known = values[~np.isnan(values)]
        return float(known[-1]) if len(known) else math.nan


def find(directories: Sequence[Path]) -> list[Path]:
    """The run directories at and below these, sorted by name. Raises UserError for none."""
    found: dict[Path, Path] = {}
    for directory in directories:
        if not directory.is_dir():
            raise UserError(f"{directory} is no directory; name one with runs", "DIR")
        before = len(found)
        for folder, below, _ in os.walk(directory):
            below.sort()
            if records.is_run(Path(folder)):
                below.clear()  # do not look inside a run
                found.setdefault(Path(folder).resolve(), Path(folder))
        if len(found) == before and directory.resolve() not in found:
            raise UserError(
                f"{directory} holds no run: there is no config.yaml in it or below", "DIR"
            )
    return list(found.values())


def read_all(directories: Sequence[str | Path], notify: Callable[[str], None]) -> list[Run]:
    """The runs at and below some directories, and those at URLs of sites' buckets. `notify`
    hears of
    damaged directories, which are left out.

    Raises UserError if there is no readable run.
    """
    buckets = [str(place) for place in directories if is_bucket(str(place))]
    found = []
    for path in find([Path(place) for place in directories if str(place) not in buckets]):
        try:
            found.append(read(path))
        except UserError as error:
            notify(f"{path}: left out; {error}")
    found += [read_sites(url) for url in buckets]
    if not found:
        raise UserError("none of the runs can be read", "DIR")
    return found


def read(path: Path) -> Run:
    """The run in `path`. Raises UserError if it is damaged."""
    records.check_format(path)
    config = records.read_config(path)
    try:
        rows = records.read(path / "metrics.jsonl")
        first, own_first = records.read_initial(path) if rows and rows[0]["step"] else ([], [])
        columns = _columns([*first, *rows])
        own = records.read_workers(path)
        distance = columns.get("consensus_distance", np.empty(0))
        if (distance <= ROUNDING[config.dtype]).all():
            distance[:] = 0
        status, data, warnings = _summary(path / "summary.json")
        fitted = read_budget(path)
        labels = _labels(path / "split.npz", config.workers)
    except OSError as error:
        reason = error.strerror or str(error)
        raise UserError(f"cannot read {Path(error.filename or path).name}: {reason}") from None
    more = workers.columns([*own_first, *own], columns["step"])
    run = Run(
        path,
        config,
        more | columns,
        status,
        labels,
        _code(path, config),
        frozenset(more.keys() - columns.keys()),
        workers.of_each(own[-1]) if own else {},
        data=data,
        warnings=warnings,
        budget=fitted.budget if fitted else None,
        planned=fitted.planned_config(config) if fitted else None,
    )
    if run.finished and run.steps != config.steps:
        raise UserError(
            f"summary.json says done, but metrics.jsonl ends at step {run.steps} of {config.steps}"
        )
    return run


def read_sites(url: str) -> Run:
    """The run of sites that exchange at a URL. Raises UserError if there is none."""
    from decentral.tools.report import sites  # it imports torch

    config, rows, rounds, table = sites.read(url)
    return Run(Path(url), config, _columns(rows), "done", None, url=url, rounds=rounds, sites=table)


def _code(path: Path, config: Config) -> str | None:
    functions = own_code.functions(config)
    texts = records.read_code(path) if functions else {}
    if not texts:
        return None
    return hashlib.sha256(repr(own_code.used(functions, texts)).encode()).hexdigest()[:8]


def _columns(rows: Sequence[dict[str, Any]]) -> dict[str, np.ndarray]:
    def is_number(value: Any) -> bool:
        return isinstance(value, int | float) and not isinstance(value, bool)

    def number(value: Any) -> float:
        # Compared before the conversion, because a large int is no float.
        return float(value) if is_number(value) and abs(value) <= LARGEST else math.inf

    numeric = (
        name for row in rows for name, value in row.items() if value is None or is_number(value)
    )
    names = dict.fromkeys(["step", *numeric])
    if len(names) > MAX_COLUMNS:
        raise UserError(f"metrics.jsonl has {len(names)} columns, more than {MAX_COLUMNS}")
    columns = {
        name: np.array([number(row[name]) if name in row else math.nan for row in rows], float)
        for name in names
    }
    if "rounds_closed" in columns:  # of sites
        columns[records.ROUNDS] = np.where(columns["step"] == 0, 0.0, columns["rounds_closed"])
    steps = columns["step"]
    if len(steps) and not (steps[0] >= 0 and np.all(np.diff(steps) > 0)):
        raise UserError("the steps of metrics.jsonl do not increase")
    return columns


def _summary(path: Path) -> tuple[str, str | None, list[str]]:
    """Read the status, the description of the data, and the warnings from summary.json."""
    try:
        with records.open_file(path) as file:
            summary = json.loads(file.read())
        status = summary["status"]
        data = str(summary["data"]) if "data" in summary else None
        warnings = [str(line) for line in summary.get("warnings", ())]
    except FileNotFoundError:
        return "unfinished", None, []
    except (ValueError, RecursionError, KeyError, TypeError):
        raise UserError("summary.json is damaged") from None
    if status not in STATUSES:
        raise UserError(f"summary.json has the status {status!s:.40}, not {', '.join(STATUSES)}")
    return status, data, warnings


def _labels(split: Path, workers: int) -> tuple[np.ndarray, np.ndarray] | None:
    try:
        with (
            records.open_file(split, MAX_SPLIT) as file,
            np.load(file, allow_pickle=False) as content,
        ):
            if sum(entry.file_size for entry in content.zip.infolist()) > MAX_SPLIT:
                raise UserError(f"split.npz holds more than {MAX_SPLIT} bytes")
            if "label_counts" not in content:
                return None
            classes, counts = content["classes"], content["label_counts"]
    except FileNotFoundError:
        return None
    except (OSError, UserError):
        raise
    except Exception:  # zipfile and numpy do not document what they raise
        raise UserError("split.npz is damaged") from None
    is_sound = counts.dtype.kind == classes.dtype.kind == "i" and counts.size and counts.min() >= 0
    if not is_sound or counts.shape != (workers, *classes.shape):
        raise UserError("the label counts of split.npz are wrong")
    return classes, counts
