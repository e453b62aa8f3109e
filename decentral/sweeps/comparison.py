"""`Comparison`, the result of a sweep."""

import html
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import pandas as pd

from decentral.errors import UserError
from decentral.messages import muted
from decentral.reports import write
from decentral.results.contents import read_contents
from decentral.results.final_results import Results
from decentral.results.groups import Group
from decentral.sweeps.pick import Picked
from decentral.sweeps.show_results import results_table
from decentral.sweeps.spec import Point, Sweep
from decentral.sweeps.winners import conclusion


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
    """

    sweep: Sweep
    directory: Path
    table: pd.DataFrame
    picked: list[Picked]

    def __repr__(self) -> str:
        return f"{len(self.table)} runs in {self.directory}, of which {len(self.failed)} failed"

    def _repr_html_(self) -> str:
        table = results_table(self)._repr_mimebundle_(["text/html"], [])["text/html"]
        lines = html.escape("\n".join(conclusion(self)))
        return f'{table}<pre style="white-space: pre-wrap">{lines}</pre>'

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

    @property
    def _reported(self) -> list[str]:
        """The directories of the `best` runs that have finished."""
        return [*self.best.directory[self.best.status == "done"]]

    @cached_property
    def results(self) -> Results | None:
        """The results that the report shows, or None if no run has any."""
        with suppress(UserError), muted():
            return read_contents(self._reported).results
        return None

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
        return write(self._reported, out, x=x, figures=figures, say=say, runs_code=True)
