"""Collect the results of a sweep in a table, and pick the best values of the tuned keys."""

import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd

from decentral.errors import UserError
from decentral.records.directions import Directions, direction_of
from decentral.records.run_directory import read_summary
from decentral.records.summary import has_diverged
from decentral.results.runs import BEST, read
from decentral.results.sweep_config import CompareConfig
from decentral.sweeps.spec import Point
from decentral.units import in_words


class Picked(NamedTuple):
    """The best values for one method and one combination of the remaining grid keys.

    Attributes:
        method: The name of the method.
        values: The best value of each key in `compare.pick.keys`.
        score: The mean of the metric `compare.pick.by` over `compare.seeds`.
        points: The runs with these values, one per seed, including the seeds of a finalist.
        at_edge: The keys whose best value is the lowest or highest value tried.
    """

    method: str
    values: Mapping[str, Any]
    score: float
    points: tuple[Point, ...]
    at_edge: tuple[str, ...]


def results(
    points: Sequence[Point], keys: Sequence[str], directories: Mapping[str, Path]
) -> pd.DataFrame:
    """Build a table with one row per run of a sweep: its settings, status and final metrics.

    A run with a best model also has that model's metrics, such as `best_validation_loss`.

    Args:
        points: The runs of the sweep.
        keys: The config keys whose values get a column.
        directories: The run directories by `Point.identity`.
    """
    rows = []
    for point in points:
        directory = directories[point.identity]
        summary = read_summary(directory)
        row = {"method": point.method, **{key: in_words(point.values.get(key)) for key in keys}}
        row |= {"seed": point.config.seed, "status": summary.get("status", "missing")}
        row |= summary.get("final") or {}
        row |= _of_best_model(directory) if "best" in summary else {}
        row["diverged"] = has_diverged(summary.get("final") or {})
        rows.append(row | {"error": summary.get("error"), "directory": str(directory)})
    return pd.DataFrame(rows)


def as_csv(table: pd.DataFrame, keys: Iterable[str]) -> str:
    """Format `table` as CSV. Whole numbers of the grid `keys` and periods have no decimal point."""
    # pandas converts a column of integers to floats if some methods lack the key.
    floats = table.reindex(columns=[*dict.fromkeys([*keys, "period"])]).select_dtypes(float)
    whole = [key for key in floats if key in table and (floats[key].dropna() % 1 == 0).all()]
    return table.astype(dict.fromkeys(whole, "Int64")).to_csv(index=False)


def _of_best_model(directory: Path) -> dict[str, float]:
    """Return the metrics of the best model of the run in `directory`, if they can be read."""
    with suppress(UserError):
        run = read(directory)
        return {name: run.final(name) for name in run.columns if name.startswith(BEST)}
    return {}


def pick(
    points: Sequence[Point],
    compare: CompareConfig,
    table: pd.DataFrame,
    directions: Directions | None = None,
) -> list[Picked]:
    """Select each method's best values of the tuned keys, such as the learning rate.

    The tuned keys are `compare.pick.keys`. They are selected separately for each combination of the
    other grid keys. Values are skipped if any of their seeds has failed, has diverged or has no
    finite score. A run with a best model is judged by that model. The additional seeds of finalists
    do not count, so that they cannot change the finalists.

    Args:
        points: The runs of the sweep.
        compare: The sweep's settings.
        table: One row for each run in `points`.
        directions: Whether higher values are better, by the name of the metric.
    """
    chosen = compare.pick
    if chosen is None:
        return []
    others = [key for key in compare.grid if key not in chosen.keys]
    known = table.reindex(columns=[chosen.by, BEST + chosen.by, "diverged"])
    known = known.where(table.status == "done").astype(float)
    score = known[BEST + chosen.by].fillna(known[chosen.by]).where(known.diverged != 1)
    is_higher_better = direction_of(chosen.by, directions or {})
    is_isolated = never_averaged(table, compare)
    has_others = (
        (~is_isolated).groupby(pd.Series([p.method for p in points], table.index)).transform("any")
    )
    score = score.mask(is_isolated & has_others)
    scored = pd.DataFrame(
        {
            "point": points,
            "group": [
                json.dumps([p.method if compare.methods else p.length, *map(p.values.get, others)])
                for p in points
            ],
            "tried": [json.dumps([*map(p.values.get, chosen.keys)]) for p in points],
            "score": score,
            "counts": [point.config.seed in compare.seeds for point in points],
        }
    )
    picked = []
    for _, group in scored.groupby("group", sort=False):
        by_values = group[group.counts].groupby("tried", sort=False)
        scores = by_values.score.agg(lambda seeds: seeds.mean(skipna=False))
        if scores.isna().all():
            continue
        best = scores.idxmax() if is_higher_better else scores.idxmin()
        members = tuple(group.point[group.tried == best])
        values = {key: members[0].values.get(key) for key in chosen.keys}
        tried = {key: [point.values.get(key) for point in group.point] for key in chosen.keys}
        at_edge = tuple(key for key in chosen.keys if _is_at_edge(values[key], tried[key]))
        picked.append(Picked(members[0].method, values, float(scores[best]), members, at_edge))
    return picked


def never_averaged(table: pd.DataFrame, compare: CompareConfig) -> pd.Series:
    """Return which rows are runs of a race whose workers have sent nothing to each other."""
    known = table.reindex(columns=["workers", "bytes_sent"])
    is_race = compare.budget is not None
    return (table.status == "done") & (known.workers > 1) & (known.bytes_sent == 0) & is_race


def _is_at_edge(value: Any, tried: Sequence[Any]) -> bool:
    """Return whether `value` is the minimum or maximum of several numeric values in `tried`."""
    if not all(isinstance(v, int | float) and not isinstance(v, bool) for v in tried):
        return False
    return min(tried) < max(tried) and value in (min(tried), max(tried))
