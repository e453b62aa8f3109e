"""Render tables as plain text that fits the width of a terminal."""

import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest

from decentral.analysis.reports.tables import Table
from decentral.utils.widths import narrowed

NO_BREAK = "\N{NO-BREAK SPACE}"
MIN_WORDS_WIDTH = 12  # columns of words shrink to this width before any number wraps


def text_lines(table: Table, width: int) -> list[str]:
    """Render `table` below its caption. Cells wrap if it would be wider than `width`."""
    rows = [[cell.replace(" ± ", " ±") for cell in row] for row in table.rows]
    widths = _widths(table, rows, width - len(table.head) + 1)
    gap = "  " if sum(widths) + 2 * (len(widths) - 1) <= width else " "

    def lines_of(row: Sequence[str], is_head: bool = False) -> Iterator[str]:
        cells = [
            _wrapped(cell, size, " " if place == 0 and size > 1 else "")
            for place, (cell, size) in enumerate(zip(row, widths, strict=True))
        ]
        if is_head:
            cells = [[""] * (max(map(len, cells)) - len(cell)) + cell for cell in cells]
        for parts in zip_longest(*cells, fillvalue=""):
            yield gap.join(
                part.ljust(widths[place]) if place in table.words else part.rjust(widths[place])
                for place, part in enumerate(parts)
            ).rstrip()

    lines = [*textwrap.wrap(table.caption, width), "", *lines_of(table.head, is_head=True)]
    lines.append("─" * (sum(widths) + len(gap) * (len(widths) - 1)))
    for place, row in enumerate(rows):
        if place in table.headings:
            lines += [""] if place else []
            lines += textwrap.wrap(f"{table.headings[place]}:", width)
        lines += lines_of(row)
    return lines


def _wrapped(cell: str, width: int, indent: str) -> list[str]:
    """Break a cell into lines. Short settings such as `lr 0.1` stay in one piece."""
    parts = [
        part.replace(" ", NO_BREAK) if 2 * len(part) <= width else part for part in cell.split(", ")
    ]
    lines = textwrap.wrap(", ".join(parts), width, subsequent_indent=indent)
    return [line.replace(NO_BREAK, " ") for line in lines]


def _widths(table: Table, rows: Sequence[Sequence[str]], room: int) -> list[int]:
    """Divide `room` among the columns. Wrap titles first, then words, then numbers."""

    def longest(texts: Iterable[str]) -> int:
        return max([1, *map(len, texts)])

    columns = [*zip(table.head, *rows, strict=True)]
    whole_cells = [longest([*title.split(), *cells]) for title, *cells in columns]
    whole_words = [longest(re.split(r" |(?<=[A-Za-z]{2}-)", " ".join(each))) for each in columns]
    whole_words[0] += 1  # the indent of further lines
    whole_numbers = [
        max(whole_words[place], MIN_WORDS_WIDTH) if place in table.words else size
        for place, size in enumerate(whole_cells)
    ]
    return narrowed([*map(longest, columns)], room, whole_cells, whole_numbers, whole_words)
