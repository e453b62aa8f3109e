"""Write the numbers of a figure as a table."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from decentral.analysis.reports import grids
from decentral.analysis.reports.figure import parts
from decentral.analysis.reports.figure.selection import (
    Texts,
    choose_runs,
    default_y,
    known_columns,
    result_of,
    warn_of_caveats,
)
from decentral.analysis.reports.tables import Table
from decentral.analysis.results import conditions
from decentral.analysis.results.groups import Group
from decentral.analysis.results.runs import listed_methods
from decentral.config.options import choose
from decentral.errors import UserError
from decentral.utils.messages import sent_to


def table(
    directories: Sequence[str | Path],
    defaults: Mapping[str, Any],
    *,
    x: str = "topology",
    y: str | None = None,
    group: Sequence[str] = (),
    only: Sequence[str] = (),
    where: Sequence[str] = (),
    target: str | None = None,
    labels: Sequence[str] = (),
    say: Callable[[str], None] = print,
    **others: Any,
) -> Table:
    """Tabulate the runs' results, with one column for each value of the config key `x`.

    Each row corresponds to a curve of `figure`, which documents the keyword arguments. `others`
    collects the options that apply only to figures, and `defaults` holds their default values.

    Raises:
        UserError: If an option in `others` does not have its default value.
    """
    for name, given in others.items():
        if given != defaults[name]:
            raise UserError(
                "applies only to figures, not to tables; remove it", f"--{name.replace('_', '-')}"
            )
    with sent_to(say) as receiver:
        selection = choose_runs(directories, only, where, {x, *group})
    y = y or default_y(selection.groups)
    known = known_columns(selection.groups)
    parts.check_keys(selection.groups, group, "--group")
    parts.check_keys(selection.groups, [x], "--x")
    result = result_of(choose(known, y, "--y", "column"), target, selection.groups)
    warn_of_caveats(receiver, selection.groups, result.name, result.name)
    arranged = parts.arrange(selection.groups, group, None, x, selection.picked)
    order = [*only, *listed_methods(selection.every_run)]
    arranged.sort(key=lambda part: parts.match_index(order, part.group.method))
    rows = list(dict.fromkeys(part.curve for part in arranged))
    places = parts.ordered([part.place for part in arranged], selection.wanted[x])
    texts = Texts(labels, {})
    titles = parts.texts(x, places).values()

    def group_at(row: int, column: int) -> Group | None:
        return parts.group_at([p for p in arranged if p.curve == rows[row]], places[column])

    row_titles, heads = ([texts.replaced(text) or text for text in part] for part in (rows, titles))
    contests = conditions.contests(selection.all_seeds, selection.picked)
    grid = grids.table(result, row_titles, heads, group_at, selection.all_seeds, contests)
    texts.check()
    return grid
