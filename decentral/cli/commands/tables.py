"""Fits tables into the width of the terminal. Rich would cut off words, such as host names."""

import copy
from collections.abc import Iterator, Sequence

from rich.cells import cell_len
from rich.console import Console, RenderableType
from rich.table import Column, Table

from decentral.utils.widths import narrowed

UNLIMITED = 10**6  # a width


def fitted(table: RenderableType, console: Console) -> Iterator[RenderableType]:
    """Yield `table` with columns that break only between words. Other output passes unchanged.

    If the longest words do not fit side by side, the last columns move to a further table, which
    repeats the first column.
    """
    unlimited = console.options.update_width(UNLIMITED)
    excess = console.measure(table, options=unlimited).maximum - console.width
    if not isinstance(table, Table) or excess <= 0:
        yield table
        return
    columns = table.columns
    widths = [_longest(column, "\n") for column in columns]
    words = [_longest(column, None) for column in columns]
    room = sum(widths) - excess
    if sum(words) > room and len(columns) > 2:
        half = (len(columns) + 1) // 2
        first = _with_columns(table, columns[:half])
        rest = _with_columns(table, [columns[0], *columns[half:]])
        first.caption = rest.title = None
        yield from (*fitted(first, console), *fitted(rest, console))
        return
    narrow = _with_columns(table, columns)
    for column, width in zip(narrow.columns, narrowed(widths, room, words), strict=True):
        column.width, column.no_wrap, column.overflow = width, False, "fold"
    yield narrow


def _longest(column: Column, separator: str | None) -> int:
    """Return the width of the longest line in a column, or with None of the longest word."""
    parts = (part for cell in (column.header, *column.cells) for part in str(cell).split(separator))
    return max(map(cell_len, parts), default=0)


def _with_columns(table: Table, columns: Sequence[Column]) -> Table:
    """Return a copy of `table` that has only these of its columns."""
    part = copy.copy(table)
    part.columns, part.rows = [], []
    for column in columns:
        part.add_column(column.header, justify=column.justify, no_wrap=column.no_wrap)
    for row in zip(*(column.cells for column in columns), strict=True):
        part.add_row(*row)
    return part
