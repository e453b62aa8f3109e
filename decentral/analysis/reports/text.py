"""Render tables as plain text that fits the width of a terminal."""

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from itertools import zip_longest

from decentral.analysis.reports.tables import Table
from decentral.utils.widths import fit_columns

NO_BREAK = "\N{NO-BREAK SPACE}"


def text_lines(table: Table, width: int) -> list[str]:
    """Render `table` below its caption. Cells wrap if it would be wider than `width`."""
    rows = [[cell.replace(" ± ", " ±") for cell in row] for row in table.rows]
    columns = dict(enumerate(zip(table.head, *rows, strict=True)))
    lines = textwrap.wrap(table.caption, width)
    for widths in fit_columns(columns, table.words, width, gap=1):
        lines += ["", *_part(table, rows, widths, width)]
    return lines


def _part(
    table: Table, rows: Sequence[Sequence[str]], widths: Mapping[int, int], width: int
) -> list[str]:
    """Render the columns of `table` that have an entry in `widths`."""
    gap = "  " if sum(widths.values()) + 2 * (len(widths) - 1) <= width else " "

    def lines_of(row: Sequence[str], is_head: bool = False) -> Iterator[str]:
        cells = [_wrapped(row[place], size, place == 0) for place, size in widths.items()]
        if is_head:
            cells = [[""] * (max(map(len, cells)) - len(cell)) + cell for cell in cells]
        for parts in zip_longest(*cells, fillvalue=""):
            yield gap.join(
                part.ljust(size) if place in table.words else part.rjust(size)
                for (place, size), part in zip(widths.items(), parts, strict=True)
            ).rstrip()

    lines = [*lines_of(table.head, is_head=True)]
    lines.append("─" * (sum(widths.values()) + len(gap) * (len(widths) - 1)))
    for place, row in enumerate(rows):
        if place in table.headings:
            lines += [""] if place else []
            lines += textwrap.wrap(f"{table.headings[place]}:", width)
        lines += lines_of(row)
    return lines


def _wrapped(cell: str, width: int, is_first: bool) -> list[str]:
    """Break a cell into lines. Short settings such as `lr 0.1` stay in one piece."""
    parts = [
        part.replace(" ", NO_BREAK) if 2 * len(part) <= width else part for part in cell.split(", ")
    ]
    indent = " " if is_first and width > 1 else ""
    lines = textwrap.wrap(", ".join(parts), width, subsequent_indent=indent)
    return [line.replace(NO_BREAK, " ") for line in lines]
