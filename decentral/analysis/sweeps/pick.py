"""Pick the best values of the keys that a sweep tunes."""

import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from decentral.analysis.results.groups import NEVER_AVERAGED, Group
from decentral.analysis.results.judging import judged
from decentral.analysis.results.ranking import rank
from decentral.analysis.results.runs import Run
from decentral.analysis.results.statistics import comparable_means
from decentral.analysis.results.sweep_config import CompareConfig
from decentral.analysis.sweeps.spec import Point


class Picked(NamedTuple):
    """The best values for one method and one combination of the remaining grid keys.

    Attributes:
        method: The name of the method.
        values: The best value of each key in `compare.pick.keys`.
        score: The mean of the metric `compare.pick.by` over `compare.seeds`.
        points: The runs with these values, one per seed, including the seeds of a finalist.
        at_edge: The keys whose best value is the lowest or highest value tried.
        tied: The other values of these keys that have exactly the same score.
    """

    method: str
    values: Mapping[str, Any]
    score: float
    points: tuple[Point, ...]
    at_edge: tuple[str, ...]
    tied: tuple[Mapping[str, Any], ...] = ()


def pick(points: Sequence[Point], compare: CompareConfig, runs: Mapping[str, Run]) -> list[Picked]:
    """Select each method's best values of the tuned keys, such as the learning rate.

    The tuned keys are `compare.pick.keys`. They are selected separately for each combination of the
    other grid keys, among the values that have a result for all of `compare.seeds`. The additional
    seeds of finalists do not count, so that they cannot change the finalists.

    Args:
        points: The runs of the sweep.
        compare: The sweep's settings.
        runs: The readable runs by `Point.identity`.
    """
    chosen = compare.pick
    if chosen is None:
        return []
    others = [key for key in compare.grid if key not in chosen.keys]
    contests: dict[str, dict[str, list[Point]]] = defaultdict(lambda: defaultdict(list))
    for point in points:
        method = point.method if compare.methods else point.length
        tuned = json.dumps([*map(point.values.get, chosen.keys)])
        contests[json.dumps([method, *map(point.values.get, others)])][tuned].append(point)
    averaging = {
        p.method for p in points if p.identity in runs and not runs[p.identity].never_averaged
    }
    picked = []
    for contest in contests.values():
        candidates = [*contest.values()]
        groups = []
        for place, members in enumerate(candidates):
            counted = [point.identity for point in members if point.config.seed in compare.seeds]
            seeds = [runs[identity] for identity in counted if identity in runs]
            # Labels break ties, so the first value of the grid wins them.
            groups.append(Group(f"{place:09}", members[0].method, {}, seeds))
        column = judged(chosen.by, groups, [*runs.values()])
        scores = [column.by_seed(group.runs) for group in groups]
        complete = [row for row, score in enumerate(scores) if score.keys() == {*compare.seeds}]
        # A method that never averages cannot win, but it keeps its row in the results.
        can_average = any(group.method in averaging for group in groups)
        ranked = rank(groups, complete, column, None if can_average else NEVER_AVERAGED)
        for best in ranked[:1]:
            members = tuple(candidates[best])
            tried = [{key: each[0].values.get(key) for key in chosen.keys} for each in candidates]
            at_edge = tuple(
                key for key in chosen.keys if _is_at_edge(tried[best][key], [v[key] for v in tried])
            )
            (score,) = comparable_means([scores[best]])
            tied = tuple(
                tried[row]
                for row in ranked[1:]
                if comparable_means([scores[row]]) == comparable_means([scores[best]])
            )
            picked.append(Picked(members[0].method, tried[best], score, members, at_edge, tied))
    return picked


def _is_at_edge(value: Any, tried: Sequence[Any]) -> bool:
    if not all(isinstance(v, int | float) and not isinstance(v, bool) for v in tried):
        return False
    return min(tried) < max(tried) and value in (min(tried), max(tried))
