"""`Comparison`, the result of a sweep."""

import html
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas as pd

from decentral.analysis.reports import write
from decentral.analysis.results.contents import contents_of
from decentral.analysis.results.final_results import Results
from decentral.analysis.results.groups import Group
from decentral.analysis.results.runs import Run
from decentral.analysis.sweeps.pick import Picked
from decentral.analysis.sweeps.show_results import result_lines
from decentral.analysis.sweeps.spec import Point, Sweep
from decentral.analysis.sweeps.winners import conclusion
from decentral.utils.messages import muted


@dataclass(frozen=True, repr=False)
class Comparison:
    """The result of a sweep. In a notebook, it displays what `decentral compare` prints.

    Attributes:
        sweep: The sweep that was run.
        directory: The directory of the sweep.
        table: One row per point with the method, the grid values, the seed, the status (`done` or
            `failed`), the last record, the metrics of a best model, whether the run has diverged,
            the error and the run directory. With `compare.one_machine`, it also has the worth.
        picked: The best values of the keys in `compare.pick`.
        runs: The records of all readable runs.
        results: The results that the report shows, or None if no run has any.
    """

    sweep: Sweep
    directory: Path
    table: pd.DataFrame
    picked: list[Picked]
    runs: Sequence[Run] = ()
    results: Results | None = None

    # `results` is not pickled, because its classes may change. Loading recomputes it from `runs`.
    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "results": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        vars(self)["results"] = results_of(self.runs)

    def __repr__(self) -> str:
        return f"{len(self.table)} runs in {self.directory}, of which {len(self.failed)} failed"

    def _repr_html_(self) -> str:
        lines = html.escape("\n".join(self.lines()) or repr(self))
        return f'<pre style="white-space: pre-wrap">{lines}</pre>'

    def lines(self, width: int = 100, figures: bool = True) -> list[str]:
        """Return the text that ends a sweep. Without `figures`, its commands draw none."""
        if self.results is None:
            return []
        table = result_lines(self.sweep, self.results, self.picked, width)
        return [*table, *conclusion(self.sweep, self.results, width, figures)]

    @property
    def failed(self) -> pd.DataFrame:
        """The rows of `table` whose runs have failed."""
        return self.table.loc[self.table.status != "done"]

    @property
    def best(self) -> pd.DataFrame:
        """The rows of `table` with the best values of the keys that `compare.pick` tunes.

        These are all rows if the sweep has no `compare.pick`.
        """
        if self.sweep.compare.pick is None:
            return self.table
        chosen = {point.identity for picked in self.picked for point in picked.points}
        return self.table.loc[[point.identity in chosen for point in self.sweep.points]]

    def point_of(self, group: Group) -> Point:
        """Return the point of the first run of a group in `results`."""
        names = [Path(directory).name for directory in self.table.directory]
        return self.sweep.points[names.index(group.runs[0].path.name)]

    def report(self, *, figures: bool = True, say: Callable[[str], None] = print) -> Path:
        """Write a report on the `best` runs to `directory / "report"`, like `decentral report`.

        Args:
            figures: Whether to also write PNG and SVG files.
            say: Called with each warning, and with a message for everything that is left out.

        Returns:
            The path of `report.html`.
        """
        out = self.directory / "report"
        budget = self.sweep.compare.budget
        x = "step" if budget is None else "bytes" if budget.seconds is None else "time"
        if all(point.config.epochs for point in self.sweep.points):
            x = "epoch"
        paths = [run.path for run in self.runs if run.is_picked]
        return write(paths, out, x=x, figures=figures, say=say, runs_code=True)


def results_of(runs: Sequence[Run]) -> Results | None:
    """Compute the results of a sweep from its `runs`. Return None if no picked run has finished."""
    if not any(run.finished and run.is_picked for run in runs):
        return None
    with muted():  # the report says what it leaves out
        return contents_of(runs).results
