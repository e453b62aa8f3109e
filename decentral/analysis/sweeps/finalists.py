"""Choose the finalists of a sweep, which get the additional seeds of `compare.finalists`."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Literal

from decentral.analysis.results.sweep_config import UNDECIDED
from decentral.analysis.sweeps.comparison import Comparison
from decentral.analysis.sweeps.spec import Sweep
from decentral.records.run_directory import has_finished


def finalists_of(so_far: Comparison, best: int | Literal["undecided"] | None) -> set[str]:
    """Return the `Point.setting` of each finalist. `best` is `compare.finalists.best`."""
    finalists = set()
    if (results := so_far.results) is not None:
        for answer in results.answers:
            rows = answer.open_rows if best == UNDECIDED else answer.ranked[:best]
            finalists |= {so_far.point_of(results.groups[row]).setting for row in rows}
    return finalists


def with_seeds_for(sweep: Sweep, finalists: Collection[str], run_dirs: Mapping[str, Path]) -> Sweep:
    """Return `sweep` without the additional seeds of the configs that are not `finalists`.

    Finished runs stay, even if their config is no longer a finalist. `run_dirs` are the run
    directories by `Point.identity`.
    """
    points = [
        point
        for point in sweep.points
        if point.config.seed in sweep.compare.seeds
        or point.setting in finalists
        or has_finished(run_dirs[point.identity])
    ]
    return replace(sweep, points=points)
