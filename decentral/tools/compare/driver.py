"""Run a sweep from beginning to end.

Its directory has compare.yaml (the sweep), points/ (a run directory for each point), table.csv (a
row for each point), picked.yaml (the values that were chosen), warnings.yaml (for reports, if there
are any) and report/. A finished point runs again only if the user's own code or files in it have
changed, so the same command continues a sweep that was stopped, or that has grown.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pandas as pd

from decentral.config import own_code
from decentral.config.reading import Source, to_yaml
from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.records import data_files
from decentral.records.budget import read_budget
from decentral.records.notebook import is_notebook
from decentral.records.run_directory import GAP, TRAIN_LOSS, locked, read_code, write_atomically
from decentral.runs.preflight import prepare
from decentral.tasks import Stream, length
from decentral.tasks.build import build_task
from decentral.tools.compare.job import Job, run_jobs, summary_of
from decentral.tools.compare.observer import Observer
from decentral.tools.compare.one_machine import add_worth, loss_column
from decentral.tools.compare.pick import Picked, pick, results
from decentral.tools.compare.places import find, remove_outdated, update
from decentral.tools.compare.processes import Processes
from decentral.tools.compare.show_sweep import Notebook, results_table
from decentral.tools.compare.spec import PickConfig, Point, Sweep, read_sweep

if TYPE_CHECKING:
    from decentral.tools.compare.on_ray import Cluster

log = logging.getLogger(__name__)

MAX_CLOSING_SHARE = 0.05  # of the budget


@dataclass(frozen=True, repr=False)
class Comparison:
    """The result of a sweep. A notebook shows the table that `decentral compare` prints.

    table   a row for each point: method, values of the grid, seed, status (`done` or `failed`), the
            last record, error and directory; with `compare.one_machine` also the worth
    picked  the best values of the keys in `compare.pick`
    """

    sweep: Sweep
    directory: Path
    table: pd.DataFrame
    picked: list[Picked]

    def __repr__(self) -> str:
        return f"{len(self.table)} runs in {self.directory}, of which {len(self.failed)} failed"

    def _repr_html_(self) -> str:
        return results_table(self)._repr_mimebundle_(["text/html"], [])["text/html"]

    @property
    def failed(self) -> pd.DataFrame:
        """The rows of the points that have failed."""
        return self.table.loc[self.table.status != "done"]

    @property
    def best(self) -> pd.DataFrame:
        """The rows of the points with the best values; all rows without `compare.pick`."""
        if self.sweep.compare.pick is None:
            return self.table
        chosen = {point.identity for picked in self.picked for point in picked.points}
        return self.table.loc[[point.identity in chosen for point in self.sweep.points]]

    def report(self, *, figures: bool = True, say: Callable[[str], None] = print) -> Path:
        """Write a report on `best` to DIR/report/, as `decentral report` does. Returns its page."""
        from decentral.tools.report import write  # slow to import

        done = self.best[self.best.status == "done"]
        out, budget = self.directory / "report", self.sweep.compare.budget
        x = "step" if budget is None else "bytes" if budget.seconds is None else "time"
        return write(list(done.directory), out, x=x, figures=figures, say=say, runs_code=True)


def compare(
    config: Source,
    *,
    out: str | Path | None = None,
    observer: Observer | None = None,
    **overrides: Any,
) -> Comparison:
    """Run a sweep: a config with a section `compare`, and overrides of its keys.

    `out` is the directory of the sweep, by default runs/NAME. Points that are finished there do not
    run again. Raises UserError before anything starts if the input is wrong. If points fail, this
    raises nothing: see `Comparison.failed`.
    """
    sweep = read_sweep(config, overrides)
    directory = Path(out) if out is not None else Path("runs") / sweep.name
    return conduct(sweep, directory, observer or (Notebook() if is_notebook() else Observer()))


def conduct(sweep: Sweep, directory: Path, observer: Observer) -> Comparison:
    """Check all points, run the unfinished ones, and collect the results."""
    places, outdated = find(sweep, directory)
    jobs = [Job(point, places[point.identity]) for point in sweep.points]

    unfinished = [job.point for job in _unfinished(jobs)]
    _check_one_machine(sweep.points, unfinished)
    _check(unfinished, sweep.compare.pick)
    warnings: list[str] = []

    def notify(line: str) -> None:
        if line.startswith("warning: "):
            warnings.append(line.removeprefix("warning: "))
        log.warning(line)

    with locked(directory):
        write_atomically(directory / "compare.yaml", sweep.dump().encode())
        update(sweep.points, places, notify)
        jobs = [Job(point, places[point.identity]) for point in sweep.points]
        if outdated:
            paths = [path for job in outdated for path in data_files.paths(job.point.config)]
            files = " or ".join(sorted({Path(path).name for path in paths})) or "a topology file"
            log.warning("%s has changed: %d runs start again", files, len(outdated))
        # Another process may have finished some in the meantime.
        if jobs := _unfinished(jobs, notify):
            observer.begin(len(sweep.points), len(sweep.points) - len(jobs))
            runner = _runner(sweep)
            try:
                run_jobs(runner, jobs, len(sweep.points) - len(jobs), observer)
            finally:
                runner.close()
                observer.end()
            content = cache(data_files.content)
            if any(job.point.identify(content) != job.point.identity for job in jobs):
                notify(
                    "warning: a file of this sweep has changed while it ran; the same command runs"
                    " the points with that file again"
                )
        remove_outdated(outdated, places)
        table = results(sweep.points, list(sweep.compare.grid), places)
        picked = pick(sweep.points, sweep.compare, table)
        comparison = Comparison(sweep, directory, table, picked)
        if sweep.compare.one_machine:
            is_best = table.index.isin(comparison.best.index).tolist()
            add_worth(table, sweep.points, is_best, loss_column(sweep.compare, table))
        write_atomically(directory / "table.csv", table.to_csv(index=False).encode())
        if sweep.compare.pick is not None:
            rows = [
                {
                    "method": choice.method,
                    **choice.values,
                    sweep.compare.pick.by: choice.score,
                    "directories": [places[point.identity].name for point in choice.points],
                }
                for choice in picked
            ]
            write_atomically(directory / "picked.yaml", to_yaml({"picked": rows}).encode())
        for warning in _budget_warnings(comparison):
            notify(f"warning: {warning}")
        warnings += _result_warnings(comparison)
        (directory / "warnings.yaml").unlink(missing_ok=True)
        if warnings:
            write_atomically(directory / "warnings.yaml", to_yaml({"warnings": warnings}).encode())
        return comparison


def _result_warnings(comparison: Comparison) -> Iterator[str]:
    """Yield what a reader of the report must know: failed runs, and grids that are too small."""
    for method, failed in comparison.failed.groupby("method", sort=False):
        runs = (comparison.table.method == method).sum()
        yield f"{method}: {len(failed)} of {runs} runs failed, and are not in the final results"
    at_edge: dict[tuple[str, Any], dict[str, None]] = {}
    for choice in comparison.picked:
        for key in choice.at_edge:
            at_edge.setdefault((key, choice.values[key]), {})[choice.method] = None
    for (key, value), methods in at_edge.items():
        yield (
            f"{', '.join(methods)}: the best {key}, {value:g}, is the lowest or highest that was"
            " tried, so the grid may be too small; try more values"
        )


def _budget_warnings(comparison: Comparison) -> Iterator[str]:
    """Yield a warning for each method whose result relies on an expensive final average."""
    for method, runs in comparison.best.groupby("method", sort=False):
        records = [read_budget(Path(directory)) for directory in runs.directory]
        share = max((record.closing_share for record in records if record), default=0.0)
        if share > MAX_CLOSING_SHARE:
            yield (
                f"{method}: its loss is that of the workers' mean model, and collecting that model"
                f" would cost another {share:.0%} of the budget; use a larger budget"
            )


def _unfinished(
    jobs: Sequence[Job], notify: Callable[[str], None] = lambda line: None
) -> list[Job]:
    """The jobs that must run: those without a result, and those whose own code has changed since.

    `notify` hears of the latter, and of results without a copy of their code, which stay.
    """
    read = cache(own_code.read)
    waiting, again, unknown, names = [], 0, 0, {}
    for job in jobs:
        if summary_of(job.directory).get("status") != "done":
            waiting.append(job)
        elif functions := tuple(own_code.functions(job.point.config)):
            before, now = read_code(job.directory), read(functions)
            if now and not before:
                unknown += 1
            elif now and (changed := own_code.changed(functions, before, now)):
                waiting.append(job)
                again += 1
                names |= dict.fromkeys(changed)
    if again:
        notify(f"the code of {', '.join(names)} has changed: {again} finished runs start again")
    if unknown:
        notify(
            f"warning: {unknown} finished runs have no copy of your code, so it may have changed"
            " since; to run them again, delete their folders in points/"
        )
    return waiting


def _check(points: Iterable[Point], chosen: PickConfig | None) -> None:
    """Build every point once, whatever its seed. Raises UserError if one is wrong."""
    for point in {repr(p.config.model_copy(update={"seed": 0})): p for p in points}.values():
        try:
            experiment = prepare(point.config)
            by = None if chosen is None else chosen.by
            if by == GAP and not experiment.knows_optimum:
                told = f"the task does not know its optimum; use {TRAIN_LOSS} or validation_loss"
                raise UserError(told, "compare.pick.by")
            if by == TRAIN_LOSS and not len(experiment.train_samples):
                raise UserError(f"a stream has no {TRAIN_LOSS}; use loss", "compare.pick.by")
        except UserError as error:
            raise UserError(f"{error.message}; at the point {point.label}", error.key) from None


def _check_one_machine(points: Sequence[Point], unfinished: Sequence[Point]) -> None:
    """Raise UserError if one machine would not have the training samples of all workers."""
    references = {point.reference for point in unfinished if point.reference}
    alone = {point.reference: point for point in points if point.length is not None}
    compared = {
        (point.reference, point.config.workers): point
        for point in points
        if point.reference in references and point.length is None and point.config.workers > 1
    }
    for point in compared.values():
        try:
            reason = _why_not_all_data(alone[point.reference].config, point.config.workers)
        except UserError as error:
            raise UserError(f"{error.message}; at the point {point.label}", error.key) from None
        if reason is not None:
            raise UserError(
                f"requires one data set that task.partition splits over the workers, but {reason};"
                " remove compare.one_machine",
                "compare.one_machine",
            )


def _why_not_all_data(config: Config, workers: int) -> str | None:
    """Return why one machine with this config lacks data that `workers` have, or else None."""
    name, many = config.task.name, build_task(config.task, workers, config.seed)
    if isinstance(many.train, Stream):
        return f"{name} gives each worker its own stream"
    if many.shards is not None:
        return f"{name} assigns samples to workers itself, by shards or a worker column"
    samples = length(build_task(config.task, 1, config.seed).train)
    if samples != length(many.train):
        return f"{name} has {samples} samples for one worker and {length(many.train)} for {workers}"
    return None


def _runner(sweep: Sweep) -> "Processes | Cluster":
    compare = sweep.compare
    if compare.on == "processes":
        return Processes(compare.processes, compare.threads)
    from decentral.tools.compare.on_ray import Cluster  # ray is slow to import

    return Cluster(sweep.points[0].config.ray, compare.processes, compare.threads)
