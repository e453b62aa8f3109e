"""Choose the finalists of a sweep, which get the additional seeds of `compare.finalists`."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path

from decentral.analysis.results.sweep_config import UNDECIDED
from decentral.analysis.sweeps.comparison import Comparison
from decentral.analysis.sweeps.spec import Sweep
from decentral.records.run_directory import has_finished


def deciding_runs(sweep: Sweep, run_dirs: Mapping[str, Path]) -> Sweep:
    """Return `sweep` with only the runs whose results choose the finalists.

    These are the runs of `compare.seeds`. Whether a row is undecided also depends on the additional
    seeds that have finished, as it does in the sweep's last answer.
    """
    assert sweep.compare.finalists is not None, "the caller has checked it"
    if sweep.compare.finalists.best == UNDECIDED:
        return _with_seeds_for(sweep, (), run_dirs)
    return replace(sweep, points=[p for p in sweep.points if p.config.seed in sweep.compare.seeds])


def with_finalists(sweep: Sweep, so_far: Comparison, run_dirs: Mapping[str, Path]) -> Sweep:
    """Return `sweep` without the additional seeds of the configs that are not finalists.

    Finished runs stay, even if their config is no longer a finalist.

    Args:
        sweep: The sweep, with the additional seeds of all configs.
        so_far: The results of the `deciding_runs`.
        run_dirs: The run directories by `Point.identity`.
    """
    assert sweep.compare.finalists is not None, "the caller has checked it"
    best = sweep.compare.finalists.best
    finalists = set()
    if (results := so_far.results) is not None:
        for answer in results.answers:
            rows = answer.open_rows if best == UNDECIDED else answer.ranked[:best]
            finalists |= {so_far.point_of(results.groups[row]).setting for row in rows}
    return _with_seeds_for(sweep, finalists, run_dirs)


def _with_seeds_for(
    sweep: Sweep, finalists: Collection[str], run_dirs: Mapping[str, Path]
) -> Sweep:
    """Keep the additional seeds that have finished, and those of the `finalists` (by `setting`)."""
    points = [
        point
        for point in sweep.points
        if point.config.seed in sweep.compare.seeds
        or point.setting in finalists
        or has_finished(run_dirs[point.identity])
    ]
    return replace(sweep, points=points)
