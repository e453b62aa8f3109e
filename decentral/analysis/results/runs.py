"""Read run directories and runs of sites for a report, without executing any of their code.

A damaged directory raises a UserError that describes the damage.
"""

import hashlib
import math
import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from pathlib import Path
from typing import Any

import numpy as np

from decentral.analysis.results import workers
from decentral.analysis.results.stored_sweep import (
    StoredPoint,
    StoredSweep,
    read_stored_sweep,
    sweep_directory,
)
from decentral.config import own_code
from decentral.config.paths import expand_home
from decentral.config.schema import Config
from decentral.core.coordinator.columns import CONSENSUS, PASSES, ROUNDS
from decentral.errors import UserError
from decentral.records import run_directory as records
from decentral.records.budget import Budget, read_budget
from decentral.records.directions import STATISTIC, Directions
from decentral.records.run_directory import is_bucket
from decentral.records.summary import LOSSES_OF_MEAN, has_diverged
from decentral.utils.messages import say

BEST = "best_"  # the prefix of the best model's columns
MAX_VALUES = 2**28  # records times columns; a small file with sparse columns could fill the memory
MAX_SPLIT = 2**30  # bytes of split.npz, compressed or not; enough for 130 million samples
MAX_MAGNITUDE = 1e100  # a run with larger values has diverged, and their squares would overflow
STATUSES = ("done", "stopped", "failed")
# If all workers have the same model, the consensus distance is only the rounding error of the mean
# (about 1e-15, 1e-6 and 1e-4). A distance that never exceeds these limits is reported as zero.
ROUNDING = {"float64": 1e-13, "float32": 1e-5, "bfloat16": 1e-3}


@dataclass(frozen=True)
class Run:
    """The contents of one run directory.

    Attributes:
        path: The run directory.
        config: The run's config.
        columns: The numeric columns of initial.json and metrics.jsonl, float64 [records]. A missing
            value is NaN. A value that is not finite (null in the file) or exceeds MAX_MAGNITUDE is
            inf.
        status: `done`, `stopped` or `failed` from summary.json, or `unfinished` without that file.
        labels: The classes [classes] and the sample counts [workers, classes], if known.
        code: An eight-character hash of the user's code, if the run has recorded it.
        asked: Optional columns, which are shown only on request.
        workers: Per-worker metrics at the last evaluation, float64 [workers].
        url: The URL of the bucket, for a run of sites.
        rounds: For a run of sites, the steps of each participating site in each round.
        sites: For a run of sites, the caption, header and rows of the table of site statuses.
        data: The task's description of its data, if recorded.
        warnings: The warnings that the run printed.
        budget: The run's budget, in a sweep with `compare.budget`.
        planned: With a budget, the config before `steps` was fitted to the budget.
        directions: The stored directions of the run's metrics.
        worker_test: The test samples of each worker and of the whole test set, if these differ.
        has_doubtful_accuracy: Whether the loss has not confirmed the default accuracy.
        sweep: The sweep that the run belongs to, if any.
        task_code: Like `code`, but only for the user's task.
        release: The major and minor number of the release that last wrote the run directory.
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
    directions: Directions = field(default_factory=dict)
    worker_test: tuple[int, int] | None = None
    has_doubtful_accuracy: bool = False
    sweep: StoredSweep | None = None
    task_code: str | None = None
    release: tuple[int, int] | None = None

    @property
    def point(self) -> StoredPoint:
        """The run's role in its sweep. Without one, its method is `config.name`."""
        points = self.sweep.points if self.sweep else {}
        return points.get(self.path.name) or StoredPoint(method=self.config.name)

    @property
    def method(self) -> str:
        """The name of the run's method in its sweep, or `algorithm.name` outside a sweep."""
        return self.point.method if self.sweep else self.config.algorithm.name

    @property
    def is_picked(self) -> bool:
        """Whether the run has the values that its sweep has picked. True without a pick."""
        picked = self.sweep.picked if self.sweep else None
        return picked is None or self.path.name in picked

    @property
    def is_additional(self) -> bool:
        """Whether the run has a seed that its sweep gives only to finalists."""
        if self.sweep is None or self.sweep.compare.finalists is None:
            return False
        return self.config.seed not in self.sweep.compare.seeds

    @property
    def finished(self) -> bool:
        """Whether the run has completed successfully."""
        return self.status == "done"

    @cached_property
    def never_averaged(self) -> bool:
        """Whether the workers have spent the budget of a race without sending anything."""
        is_race = self.finished and self.budget is not None
        return is_race and self.config.workers > 1 and self.final("bytes_sent") == 0

    @cached_property
    def diverged(self) -> bool:
        """Whether the run has ended with a model whose loss is not finite."""
        finals = {name: self.final(name) for name in (*LOSSES_OF_MEAN, "loss")}
        return has_diverged({name: v for name, v in finals.items() if not math.isnan(v)})

    @cached_property
    def ema_columns(self) -> set[str]:
        """The columns that measure the moving average, also as the best model."""
        names = _ema_columns(self.columns, self.config)
        return (names | {BEST + name for name in names}) & self.columns.keys()

    @property
    def steps(self) -> int:
        """The last recorded step."""
        steps = self.columns["step"]
        return int(steps[-1]) if len(steps) else 0

    def final(self, column: str) -> float:
        """Return the last value of a column: NaN if there is none, inf if it is not finite."""
        values = self.columns.get(column, np.empty(0))
        known = values[~np.isnan(values)]
        return float(known[-1]) if len(known) else math.nan


def sweeps_of(runs: Iterable[Run]) -> list[StoredSweep]:
    """Return the distinct sweeps of `runs`."""
    return [*dict.fromkeys(run.sweep for run in runs if run.sweep)]


def listed_methods(runs: Iterable[Run]) -> list[str]:
    """Return the names in `compare.methods` of the runs' sweeps, in their order."""
    return [*dict.fromkeys(name for sweep in sweeps_of(runs) for name in sweep.compare.methods)]


def find(directories: Sequence[Path]) -> list[Path]:
    """Find the run directories in `directories` and their subdirectories, sorted by name.

    Raises:
        UserError: If one of the directories does not exist or contains no run.
    """
    paths: dict[Path, Path] = {}
    for directory in directories:
        if not directory.is_dir():
            raise UserError(f"{directory} is not a directory; name one with runs", "DIR")
        before = len(paths)
        for folder, subfolders, _ in os.walk(directory):
            subfolders[:] = sorted({*subfolders} - {records.OUTDATED})
            if records.is_run(Path(folder)):
                subfolders.clear()  # do not look inside a run
                paths.setdefault(Path(folder).resolve(), Path(folder))
        if len(paths) == before and directory.resolve() not in paths:
            raise UserError(
                f"{directory} holds no run: there is no config.yaml in it or below", "DIR"
            )
    return list(paths.values())


def read_all(directories: Sequence[str | Path]) -> list[Run]:
    """Read all runs in the given directories and bucket URLs.

    Damaged runs are skipped and reported.

    Raises:
        UserError: If no run is readable.
    """
    buckets = [str(place) for place in directories if is_bucket(str(place))]
    runs = []
    stored_sweep = cache(read_stored_sweep)
    for path in find([expand_home(place) for place in directories if str(place) not in buckets]):
        directory = sweep_directory(path)
        try:
            runs.append(replace(read(path), sweep=stored_sweep(directory) if directory else None))
        except UserError as error:
            say(f"{path}: left out; {error}")
    runs += [read_sites(url) for url in buckets]
    if not runs:
        raise UserError("none of the runs can be read", "DIR")
    return runs


def read(path: Path) -> Run:
    """Read the run in `path`. Raise UserError if it is damaged."""
    records.check_format(path)
    config = records.read_config(path)
    try:
        rows = records.read(path / "metrics.jsonl")
        first, initial_worker_rows = (
            records.read_initial(path) if rows and rows[0]["step"] else ([], [])
        )
        columns = _columns([*first, *rows])
        worker_rows = records.read_workers(path)
        for name in ("consensus_distance", CONSENSUS):
            distance = columns.get(name, np.empty(0))
            if (distance <= ROUNDING[config.dtype]).all():
                distance[:] = 0
        status, data, warnings = _summary(path / "summary.json")
        fitted = read_budget(path)
        labels = _labels(path / "split.npz", config.workers)
    except OSError as error:
        reason = error.strerror or str(error)
        raise UserError(f"cannot read {Path(error.filename or path).name}: {reason}") from None
    directions = records.read_directions(path)
    derived = workers.columns([*initial_worker_rows, *worker_rows], columns["step"], directions)
    summary = records.read_summary(path)
    derived |= _of_best_model(summary.get("best"), columns, config)
    present = columns.get("workers", np.empty(0))  # a run may fail before its first record
    has_changed = bool((present != config.workers).any() or summary.get("failures"))
    if config.steps_per_epoch is not None and config.steps_per_epoch <= MAX_MAGNITUDE:
        columns.setdefault("epoch", _epochs(columns, config.steps_per_epoch, has_changed))
    optional = derived.keys() - columns.keys()
    if has_changed:
        optional |= {PASSES} & columns.keys()  # otherwise it is a user's column
    code = records.read_code(path, own_code.functions(config))
    hashes = code.hashes if code else {}
    run = Run(
        path,
        config,
        derived | columns,
        status,
        labels,
        hashlib.sha256(repr(hashes).encode()).hexdigest()[:8] if hashes else None,
        frozenset(optional),
        workers.per_worker_metrics(worker_rows[-1]) if worker_rows else {},
        data=data,
        warnings=warnings,
        budget=fitted.budget if fitted else None,
        planned=fitted.planned_config(config) if fitted else None,
        directions=directions,
        worker_test=_worker_test(summary),
        has_doubtful_accuracy=summary.get(records.DOUBTFUL_ACCURACY) is True,
        task_code=hashes.get(config.task.name),
        release=records.read_version(path),
    )
    steps = config.steps
    if config.epochs is not None and isinstance(summary.get("final"), dict):
        steps = summary["final"].get("step")  # it depends on the workers that were present
    if run.finished and run.steps != steps and "stopped_early" not in summary:
        raise UserError(
            f"summary.json says done, but metrics.jsonl ends at step {run.steps} of {steps}"
        )
    return run


def _epochs(
    columns: Mapping[str, np.ndarray], steps_per_epoch: int, has_changed: bool
) -> np.ndarray:
    """Return the epoch of each record. If the workers have changed, the passes give it."""
    steps = columns["step"]
    if not has_changed or PASSES not in columns:
        return steps / float(steps_per_epoch)
    known = np.isfinite(columns[PASSES])  # from the first change on
    return np.interp(steps, [0, *steps[known]], [0, *columns[PASSES][known]])


def merged(run: Run, repeat: Run) -> Run:
    """Return `run` with the records that only its `repeat` has, such as added diagnostics.

    A column is left as it is if the two runs disagree on any of its values.
    """
    steps = np.union1d(run.columns["step"], repeat.columns["step"])

    def at_all_steps(source: Run, name: str) -> np.ndarray:
        values = np.full(len(steps), np.nan)
        values[np.searchsorted(steps, source.columns["step"])] = source.columns.get(name, np.nan)
        return values

    columns = {}
    for name in run.columns | repeat.columns:
        own = at_all_steps(run, name)
        other = at_all_steps(repeat, name)
        in_both = ~np.isnan(own) & ~np.isnan(other)
        agree = np.allclose(own[in_both], other[in_both], rtol=ROUNDING[run.config.dtype], atol=0)
        columns[name] = np.where(np.isnan(own) & agree, other, own)
    return replace(
        run,
        columns=columns,
        asked=run.asked | (repeat.asked - run.columns.keys()),
        workers={**repeat.workers, **run.workers},
        directions={**repeat.directions, **run.directions},
    )


def _worker_test(summary: Mapping[str, Any]) -> tuple[int, int] | None:
    match summary.get("test_samples"):
        case {"worker": int(part), "total": int(whole)}:
            return part, whole
    return None


def _ema_columns(columns: Collection[str], config: Config) -> set[str]:
    """Return the moving average's counterparts of other `columns`, but no metric of such a name."""
    if config.ema is None:
        return set()
    return {name + records.EMA for name in columns}.intersection(columns)


def _of_best_model(
    best: Any, columns: Mapping[str, np.ndarray], config: Config
) -> dict[str, np.ndarray]:
    """Return the validation and test metrics of the summary's `best` model.

    The columns, such as `best_eval_f1`, have a value only in the last record.
    """
    steps = columns["step"]
    if not isinstance(best, dict) or best.get("step") not in steps.tolist():
        return {}
    row = steps.tolist().index(best["step"])
    # Only one of the two models of that step is the best model.
    of_ema = _ema_columns(columns, config)
    is_ema = str(best.get("metric")) in of_ema
    columns = {name: values for name, values in columns.items() if (name in of_ema) == is_ema}
    return {
        BEST + name: np.where(steps == steps[-1], values[row], math.nan)
        for name, values in columns.items()
        if name == best.get("metric")
        or (name.startswith(("eval_", "validation_")) and STATISTIC.sub("", name) == name)
    }


def read_sites(url: str) -> Run:
    """Read the multi-site run in the bucket at `url`. Raise UserError if there is none."""
    from decentral.analysis.results import sites  # it imports torch

    config, rows, rounds, table = sites.read(url)
    return Run(Path(url), config, _columns(rows), "done", None, url=url, rounds=rounds, sites=table)


def _columns(rows: Sequence[dict[str, Any]]) -> dict[str, np.ndarray]:
    """Convert metric records to one float64 array per numeric column, by column name.

    A missing value becomes NaN. A value that is null or exceeds MAX_MAGNITUDE becomes inf.
    """

    def is_number(value: Any) -> bool:
        return isinstance(value, int | float) and not isinstance(value, bool)

    def number(value: Any) -> float:
        # Compare before converting, because a very large int would overflow a float.
        return float(value) if is_number(value) and abs(value) <= MAX_MAGNITUDE else math.inf

    numeric = (
        name for row in rows for name, value in row.items() if value is None or is_number(value)
    )
    names = dict.fromkeys(["step", *numeric])
    if len(names) * len(rows) > MAX_VALUES:
        raise UserError(
            f"metrics.jsonl has {len(rows):,} records of {len(names):,} columns, more than"
            f" {MAX_VALUES:,} values"
        )
    columns = {name: np.full(len(rows), math.nan) for name in names}
    for index, row in enumerate(rows):
        for name in row.keys() & columns.keys():
            columns[name][index] = number(row[name])
    if "rounds_closed" in columns:  # recorded by sites
        columns[ROUNDS] = np.where(columns["step"] == 0, 0.0, columns["rounds_closed"])
    steps = columns["step"]
    if len(steps) and not (steps[0] >= 0 and np.all(np.diff(steps) > 0)):
        raise UserError("the steps of metrics.jsonl do not increase")
    return columns


def _summary(path: Path) -> tuple[str, str | None, list[str]]:
    """Read the status, the description of the data, and the warnings from summary.json."""
    try:
        summary = records.read_json(path)
        status = summary["status"]
        data = str(summary["data"]) if "data" in summary else None
        warnings = [str(line) for line in summary.get("warnings", ())]
    except FileNotFoundError:
        return "unfinished", None, []
    except ValueError, RecursionError, KeyError, TypeError:
        raise UserError("summary.json is damaged") from None
    if status not in STATUSES:
        raise UserError(f"summary.json has the status {status!s:.40}, not {', '.join(STATUSES)}")
    return status, data, warnings


def _labels(split: Path, workers: int) -> tuple[np.ndarray, np.ndarray] | None:
    """Read how the class labels are distributed over the workers from the file `split`.

    Returns:
        The class labels [classes] and the sample counts [workers, classes], or None if the file is
        missing or has no counts.
    """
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
    except OSError, UserError:
        raise
    except Exception:  # zipfile and numpy do not document what they raise
        raise UserError("split.npz is damaged") from None
    is_valid = counts.dtype.kind == classes.dtype.kind == "i" and counts.size and counts.min() >= 0
    if not is_valid or counts.shape != (workers, *classes.shape):
        raise UserError("the label counts of split.npz are wrong")
    return classes, counts
