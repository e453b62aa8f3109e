"""A table with a row for each value of one key, and a column for each value of another."""

from collections.abc import Callable, Collection, Sequence
from typing import Any

import numpy as np

from decentral.tools.report import groups
from decentral.tools.report.groups import Group
from decentral.tools.report.tables import Column, Table, cell_of
from decentral.tools.units import deviation

METHOD = "method"


def value(group: Group, key: str) -> Any:
    """A number or text; None if the group's config does not have the key. `method` is a key too."""
    if key == METHOD:
        return group.method
    found = groups.value_of(group.config, key)
    return found if isinstance(found, int | float | str | None) else groups.short(found)


def table(
    result: Column,
    rows: Sequence[str],
    columns: Sequence[str],
    group_at: Callable[[int, int], Group | None],
) -> Table:
    """The mean and the standard deviation over seeds of a result. The best of each column is bold.

    rows, columns: their titles. group_at: the group of a cell, by the numbers of row and column.
    """
    texts, best = [[row] for row in rows], set()
    cells = []
    for column in range(len(columns)):
        made = [group_at(row, column) for row in range(len(rows))]
        cells.append(
            [[result.value(run) for run in group.finished] if group else [] for group in made]
        )
    spreads = [deviation(values) for own in cells for values in own]
    spreads = [spread for spread in spreads if 0 < spread < np.inf]
    typical = float(np.median(spreads)) if spreads and result.unit == "number" else 0.0
    for column, own in enumerate(cells):
        for row, values in enumerate(own):
            texts[row].append(cell_of(result, values, typical))
        means = [np.mean(values) if values else np.nan for values in own]
        finite = [mean for mean in means if np.isfinite(mean)]
        if len({*finite}) > 1:
            top = max(finite) if result.higher else min(finite)
            best |= {(row, column + 1) for row, mean in enumerate(means) if mean == top}
    title = f"{result.title[0].upper()}{result.title[1:]}"
    caption = f"{title}: mean ± standard deviation over seeds. The best of a column is bold."
    return Table(caption, ["", *columns], texts, frozenset(best))


def of_report(made: Sequence[Group], picked: Collection[str], result: Column) -> list[Table]:
    """Such a table, if the groups differ in their method and one other key, and each cell has one
    group at most. picked: keys whose values a sweep has chosen for each method."""
    # One machine lacks many keys, such as `workers`, and stands in all columns.
    different = groups.differing([group.config for group in made if "workers" in group.config])
    others = [key for key in different if not key.startswith("algorithm.") and key not in picked]
    keys = {key.partition(".")[0] if key.startswith("topology.") else key for key in others}
    if len(keys) != 1:
        return []
    (key,) = keys
    places = {(group.method, value(group, key)): group for group in made}
    methods, values = (list(dict.fromkeys(part)) for part in zip(*places, strict=True))
    values = [each for each in values if each is not None]
    if len(places) < len(made) or min(len(methods), len(values)) < 2:
        return []
    titles = [
        each if isinstance(each, str) else groups.words_of({key: each}, [key])[0] for each in values
    ]

    def group_at(row: int, column: int) -> Group | None:
        """A method without the key, such as one without a topology, is in all columns."""
        method = methods[row]
        return places.get((method, values[column]), places.get((method, None)))

    return [table(result, methods, titles, group_at)]
