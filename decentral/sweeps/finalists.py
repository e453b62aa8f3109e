"""Choose the finalists of a sweep, which get the additional seeds of `compare.finalists`."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from decentral.sweeps.comparison import Comparison
from decentral.sweeps.places import is_finished
from decentral.sweeps.spec import Sweep


def with_finalists(sweep: Sweep, first_round: Comparison, run_dirs: Mapping[str, Path]) -> Sweep:
    """Return `sweep` without the additional seeds of the configs that are not finalists.

    Finished runs stay, even if their config is no longer a finalist.

    Args:
        sweep: The sweep, with the additional seeds of all configs.
        first_round: The results of `compare.seeds`, by which the report would rank the configs.
        run_dirs: The run directories by `Point.identity`.
    """
    assert sweep.compare.finalists is not None, "the caller has checked it"
    finalists = set()
    if (results := first_round.results) is not None:
        count = sweep.compare.finalists.best
        rows = [row for answer in results.answers for row in answer.ranked[:count]]
        finalists = {first_round.point_of(results.groups[row]).setting for row in rows}
    points = [
        point
        for point in sweep.points
        if point.config.seed in sweep.compare.seeds
        or point.setting in finalists
        or is_finished(run_dirs[point.identity])
    ]
    return replace(sweep, points=points)
