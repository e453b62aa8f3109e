"""Two-way tables, with a row for each value of one key and a column for each value of another."""

from collections.abc import Callable, Sequence
from typing import Any

from decentral.analysis.reports.tables import Table, format_column
from decentral.analysis.results import conditions, groups
from decentral.analysis.results.conditions import Contest
from decentral.analysis.results.final_results import Results
from decentral.analysis.results.groups import Group
from decentral.analysis.results.ranking import best_of
from decentral.analysis.results.scores import Column, bound_notes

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
    all_groups: Sequence[Group],
    contests: Sequence[Contest],
) -> Table:
    """Build a table of a result's mean and standard deviation over seeds.

    The best cell of each column is highlighted, separately for each condition.

    Args:
        result: The result to show.
        rows: Row titles.
        columns: Column titles.
        group_at: Returns the group for a row index and a column index, or None.
        all_groups: The groups with all their seeds, which decide what is best.
        contests: The indices of `all_groups` that compete.
    """
    indices = {group.label: index for index, group in enumerate(all_groups)}
    is_partial = False
    best = set()
    cells = []
    for column in range(len(columns)):
        column_groups = [group_at(row, column) for row in range(len(rows))]
        shown = {row: indices[group.label] for row, group in enumerate(column_groups) if group}
        winners = best_of(all_groups, contests, shown.values(), result)
        best |= {(row, column + 1) for row, index in shown.items() if index in winners}
        for group in filter(None, column_groups):
            is_partial |= len(group.runs) < len(all_groups[indices[group.label]].runs)
        cells += [group.runs if group else [] for group in column_groups]
    by_column = format_column(result, cells)
    texts = [[name, *by_column[row :: len(rows)]] for row, name in enumerate(rows)]
    title = f"{result.title[0].upper()}{result.title[1:]}"
    caption = f"{title}: mean ± standard deviation over seeds. The best of a column is bold."
    if len(contests) > 1:
        caption += " Only equal conditions are compared."
    if is_partial:
        caption += " The finalists' additional seeds count for that, but are not shown."
    caption = " ".join([caption, *bound_notes([result], all_groups)])
    return Table(caption, ["", *columns], texts, frozenset(best))


def method_grid(results: Results) -> list[Table]:
    """Tabulate the main result with a row per method and a column per value of one other key.

    Returns:
        A list with the table. It is empty unless exactly one other key varies, and each cell has at
        most one group.
    """
    run_groups = conditions.on_common_seeds(results.groups)
    # One-machine runs lack many keys, such as `workers`, and appear in all columns.
    different = groups.differing(
        [group.config for group in run_groups if "workers" in group.config]
    )
    others = [
        key for key in different if not key.startswith("algorithm.") and key not in results.picked
    ]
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

    return [table(results.main, methods, titles, group_at, results.groups, results.contests)]
