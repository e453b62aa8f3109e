"""Two-way tables, with a row for each value of one key and a column for each value of another."""

from collections.abc import Callable, Collection, Sequence
from typing import Any

import numpy as np

from decentral.reports.tables import Table, format_cell
from decentral.results import groups
from decentral.results.groups import Group
from decentral.results.scores import Column
from decentral.units import Precision

METHOD = "method"


def value(group: Group, key: str) -> Any:
    """Return the value of the config `key` that the runs in `group` share, or None if missing.

    The special key `method` gives the name of their method.
    """
    if key == METHOD:
        return group.method
    raw = groups.value_of(group.config, key)
    return raw if isinstance(raw, int | float | str | None) else groups.short(raw)


def table(
    result: Column,
    rows: Sequence[str],
    columns: Sequence[str],
    group_at: Callable[[int, int], Group | None],
) -> Table:
    """Build a table of a result's mean and standard deviation over seeds.

    The best cell of each column is highlighted.

    Args:
        result: The result to show.
        rows: Row titles.
        columns: Column titles.
        group_at: Returns the group for a row index and a column index, or None.
    """
    texts = [[row] for row in rows]
    best = set()
    cells = []
    for column in range(len(columns)):
        column_groups = [group_at(row, column) for row in range(len(rows))]
        cells.append(
            [
                [result.value(run) for run in group.finished] if group else []
                for group in column_groups
            ]
        )
    like = Precision.of(values for column_cells in cells for values in column_cells)
    for column, column_cells in enumerate(cells):
        for row, values in enumerate(column_cells):
            texts[row].append(format_cell(result, values, like))
        means = [np.mean(values) if values else np.nan for values in column_cells]
        finite = [mean for mean in means if np.isfinite(mean)]
        if len({*finite}) > 1 and result.higher is not None:
            top = max(finite) if result.higher else min(finite)
            best |= {(row, column + 1) for row, mean in enumerate(means) if mean == top}
    title = f"{result.title[0].upper()}{result.title[1:]}"
    caption = f"{title}: mean ± standard deviation over seeds. The best of a column is bold."
    return Table(caption, ["", *columns], texts, frozenset(best))


def method_grid(
    run_groups: Sequence[Group], picked: Collection[str], result: Column
) -> list[Table]:
    """Tabulate `result` with a row per method and a column per value of one other config key.

    Args:
        run_groups: The runs, grouped by config.
        picked: The keys that a sweep has tuned for each method. Differences in them are ignored.
        result: The result to show in the cells.

    Returns:
        A list with the table. It is empty unless exactly one other key varies, and each cell has at
        most one group.
    """
    # One-machine runs lack many keys, such as `workers`, and appear in all columns.
    different = groups.differing(
        [group.config for group in run_groups if "workers" in group.config]
    )
    others = [key for key in different if not key.startswith("algorithm.") and key not in picked]
    keys = {key.partition(".")[0] if key.startswith("topology.") else key for key in others}
    if len(keys) != 1:
        return []
    (key,) = keys
    places = {(group.method, value(group, key)): group for group in run_groups}
    methods, values = (list(dict.fromkeys(part)) for part in zip(*places, strict=True))
    values = [each for each in values if each is not None]
    if len(places) < len(run_groups) or min(len(methods), len(values)) < 2:
        return []
    titles = [
        each if isinstance(each, str) else groups.label_words({key: each}, [key])[0]
        for each in values
    ]

    def group_at(row: int, column: int) -> Group | None:
        """Return the group of a cell. A method without the key appears in all columns."""
        method = methods[row]
        return places.get((method, values[column]), places.get((method, None)))

    return [table(result, methods, titles, group_at)]
