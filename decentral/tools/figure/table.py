"""The numbers of a figure as a table."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from decentral.config.options import choose
from decentral.errors import UserError
from decentral.tools.figure import parts
from decentral.tools.figure.selection import (
    Texts,
    choose_runs,
    default_y,
    known_columns,
    result_of,
)
from decentral.tools.report import columns, grids, sweeps
from decentral.tools.report.groups import Group
from decentral.tools.report.tables import Table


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
    """What `figure` would draw with a key as x: a row for each curve, and a column for each value.

    defaults: of the `others`, which only a picture has. Raises UserError if one is set.
    """
    for name, given in others.items():
        if given != defaults[name]:
            raise UserError("is for pictures; remove it", f"--{name.replace('_', '-')}")
    y = y or default_y(directories)
    found = choose_runs(directories, only, where, {x, *group}, say)
    keys, known = parts.keys(found.groups), known_columns(found.groups)
    for key, option in (*((key, "--group") for key in group), (x, "--x")):
        if key not in keys:
            choose(parts.differing(found.groups), key, option, "key")
    result = result_of(choose(known, y, "--y", "column"), target, found.groups)
    columns.warn_of_own_models(found.groups, [result.name], say)
    arranged = parts.arrange(found.groups, group, None, x, found.picked)
    order = [*only, *sweeps.order(found.every_run)]
    arranged.sort(key=lambda part: parts.place_in(order, part.group.method))
    rows = list(dict.fromkeys(part.curve for part in arranged))
    places = parts.ordered([part.place for part in arranged], found.wanted[x])
    texts = Texts(labels, {})
    titles = parts.texts(x, places)

    def group_at(row: int, column: int) -> Group | None:
        return parts.group_at([p for p in arranged if p.curve == rows[row]], places[column])

    heads = [titles[place] for place in places]
    row_titles, heads = ([texts.replaced(text) or text for text in part] for part in (rows, heads))
    made = grids.table(result, row_titles, heads, group_at)
    texts.check()
    return made
