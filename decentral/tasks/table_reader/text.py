"""Detects the separator, decimal mark and header of a CSV file from its first lines."""

import re
from collections import Counter
from collections.abc import Sequence
from itertools import compress, dropwhile
from typing import NamedTuple

from decentral.config.decoding import NUMBER, QUOTED, check_commas, split_cells, split_rows
from decentral.errors import UserError

SAMPLE = 2**18  # characters examined to detect the layout
SPACES = " "  # the separator of a file whose columns are separated by whitespace
COMMENT = re.compile(r"#(?!N/A|[A-Z/0]+[!?])")  # excludes spreadsheet errors, such as #DIV/0!
MISSING = ("", "?", "na", "n/a", "#n/a", "nan", "null")


class Hints(NamedTuple):
    """The user's options for reading a CSV file.

    Attributes:
        header: whether a line names the columns; None to detect it.
        row_names: whether the first column names the rows; None to detect it.
        guesses: whether to resolve ambiguities as version 0.3 did, instead of raising an error.
        skips_broken: whether a first row with few numbers counts as a header, as up to version 0.5.
    """

    header: bool | None = None
    row_names: bool | None = None
    guesses: bool = False
    skips_broken: bool = False


class Layout(NamedTuple):
    """The layout of a CSV file.

    Attributes:
        separator: the field separator, or SPACES.
        decimal: the decimal mark.
        skipped: the number of rows above the first row of data.
        start: the position of the first row of data, in characters.
        names: the column names, or 1, 2, ... without a header. If the first is empty, that column
            names the rows.
        titles: the number of skipped rows that are neither empty nor the header.
    """

    separator: str
    decimal: str
    skipped: int
    start: int
    names: list[str]
    titles: int


def layout_of(sample: str, hints: Hints) -> Layout:
    """Detect the layout of a CSV file from `sample`, its first lines. `hints` take precedence.

    Raise ValueError if the text has no rows of numbers, or has two plausible readings.
    """
    header = hints.header
    separator = _separator(sample)
    lines = [*split_rows(sample, separator, COMMENT)]
    rows = [_fields(line, separator) for line in lines]
    has_numbers = [
        _count_numbers(row) > 0 and not COMMENT.match(line)
        for row, line in zip(rows, lines, strict=True)
    ]
    data = [*compress(rows, has_numbers)]
    if not data:
        raise ValueError("it has no line with numbers; name a LIBSVM, CSV or Parquet file")
    later = data[len(data) // 2 :]  # the second half contains no title lines
    width, numbers = (
        Counter(map(count, later)).most_common(1)[0][0] for count in (_width, _count_numbers)
    )

    def is_data(row: Sequence[str]) -> bool:
        """Return whether a row is data rather than a title, even if most values are missing."""
        begins_like_data = NUMBER.fullmatch(row[0]) or row[0].lower() in MISSING
        is_full = 2 * min(_count_numbers(row) / numbers, _width(row) / width) > 1
        return is_full or bool(begins_like_data and len(row) >= width)

    first = next(place for place, row in enumerate(rows) if has_numbers[place] and is_data(row))
    for place in () if hints.skips_broken else range(first - 1, -1, -1):
        if any(rows[place]) and not COMMENT.match(lines[place]):
            is_below_header = header is False or _header_above(rows[:place], width) is not None
            if not _is_broken_data(rows[place], data, width, is_below_header):
                break
            first = place
    if header or (header is None and _names_columns(rows[first], later)):
        first += not _header_above(rows[:first], width)
    above = None if header is False else _header_above(rows[:first], width)
    first = next((place for place in range(first, len(rows)) if any(rows[place])), first)
    names = [str(place + 1) for place in range(width)] if above is None else above[: _width(above)]
    if above is None and header is None and not hints.guesses:
        _check_first_row(rows[first], later)
    if hints.row_names is not None:
        is_short = above is not None and len(above) == width - 1
        first_name = "" if hints.row_names else names[0] or "1"
        names = [first_name, *names[0 if is_short and hints.row_names else 1 :]]
    elif above is not None:
        column = [row[0] for row in rows[first:] if any(row)]
        is_quoted = not hints.guesses and _quotes_row_names(lines[first:], separator)
        # If the rows differ in length, the parser reports that, with the line.
        is_ragged = any(any(row) and len(row) < width for row in rows[first:])
        guesses = hints.guesses or is_ragged
        names = _with_index(names, len(above) == width - 1, column, is_quoted, guesses)
    titles = sum(map(any, rows[:first])) - (above is not None)
    fields = [field for row in rows[first:] for field in row]
    has_commas = any("," in field and NUMBER.fullmatch(field) for field in fields)
    if has_commas:
        check_commas(fields)
    start = sum(len(line) + 1 for line in lines[:first])
    return Layout(separator, "," if has_commas else ".", first, start, names, titles)


def label_text(label: str | float) -> str:
    """Return a label as it is shown in messages."""
    return label if isinstance(label, str) else f"{label:.15g}"


def _is_broken_data(
    row: Sequence[str], data: Sequence[Sequence[str]], width: int, is_below_header: bool
) -> bool:
    """Return whether a `row` above the `data` belongs to them, although it lacks some numbers."""
    has_error = any(field.startswith("#") and not COMMENT.match(field) for field in row)
    if len(row) < width or not (has_error or is_below_header):
        return False

    def fits(place: int, field: str) -> bool:
        column = [other[place] for other in data if other is not row and place < len(other)]
        if 2 * _count_numbers(column) > len(column):
            return bool(NUMBER.fullmatch(field)) or field.lower() in MISSING
        return field in column

    fitting = [fits(place, field) for place, field in enumerate(row[:width]) if field]
    return has_error or 2 * sum(fitting) >= max(1, len(fitting))


def _check_first_row(row: Sequence[str], data: Sequence[Sequence[str]]) -> None:
    """Raise UserError if a CSV file's first `row` could be either a header or data.

    A row of three or more consecutive integers, such as years, is ambiguous. It counts as data if
    it occurs again among the later rows, `data`.
    """
    numbers = [field for field in row if NUMBER.fullmatch(field)]
    if len(numbers) < 3 or not numbers[0].isdecimal() or data.count(row) > (data[0] is row):
        return
    if numbers == [str(int(numbers[0]) + place) for place in range(len(numbers))]:
        raise UserError(
            f"its first row ({', '.join(row):.40}) may be column names or data; set"
            " task.header=true or task.header=false",
            "task.header",
        )


def _quotes_row_names(lines: Sequence[str], separator: str) -> bool:
    """Return whether the CSV `lines` begin with quoted row names, as R writes them.

    This is assumed if every line starts with a quote and some numbers are unquoted.
    """
    filled = [line.strip() for line in lines if line.strip()]
    unquoted = (_fields(QUOTED.sub("text", line), separator) for line in filled)
    return all(line.startswith('"') for line in filled) and any(map(_count_numbers, unquoted))


def _with_index(
    names: list[str], is_short: bool, column: Sequence[str], is_quoted: bool, guesses: bool
) -> list[str]:
    """Return a CSV file's column names, with "" as the first if that column holds row names.

    Args:
        names: the names in the header.
        is_short: whether the header has one field fewer than the rows, as R writes it.
        column: the values in the first column.
        is_quoted: whether those values are quoted like R's row names.
        guesses: whether to assume no row names in an ambiguous case, instead of raising UserError.
    """
    numbers = [field for field in column if NUMBER.fullmatch(field)]
    are_whole = all(number.isdecimal() for number in numbers)
    if is_short and (is_quoted or (are_whole and numbers == sorted({*numbers}, key=int))):
        return ["", *names]
    if is_short and are_whole and 4 * len({*column}) > len(column) and not guesses:
        raise UserError(
            f"its header names {len(names)} of {len(names) + 1} columns; set task.row_names=true"
            " if the first column names the rows, or task.row_names=false if the last column has"
            " no name",
            "task.row_names",
        )
    return names if names[0] or are_whole or is_quoted else ["1", *names[1:]]


def _separator(sample: str) -> str:
    """Return the field separator: the first of tab, `;`, `|` and comma that most lines contain.

    Commas come last because numbers may contain them, unless the header has only commas, and as
    many as every row. The fallback is SPACES.
    """
    lines = [line for line in sample.split("\n") if not COMMENT.match(line)]
    filled = [line for line in QUOTED.sub("text", "\n".join(lines)).split("\n") if line.strip()]
    for mark in "\t;|":
        table = [*dropwhile(lambda line, mark=mark: not {",", mark} & {*line}, filled)]  # no titles
        if table and mark not in table[0] and len({line.count(",") for line in table}) == 1:
            continue
        if 2 * sum(mark in line for line in filled) > len(filled):
            # A tab may also be one of the blanks in a file that is aligned with spaces.
            fields = (field.strip() for line in lines for field in line.split(mark))
            if mark != "\t" or any(NUMBER.fullmatch(field.strip('"')) for field in fields):
                return mark
    words = [line.split() for line in filled]
    has_decimal_commas = all(len(w) > 1 and all(map(NUMBER.fullmatch, w)) for w in words[-3:])
    has_commas = 2 * sum("," in line for line in filled) > len(filled)
    return "," if has_commas and not has_decimal_commas else SPACES


def _fields(line: str, separator: str) -> list[str]:
    line = line[bool(COMMENT.match(line)) :].strip(" ")  # NumPy writes the header as a comment
    return split_cells(line, separator)


def _width(row: Sequence[str]) -> int:
    """Return the number of fields in `row`, without trailing empty fields."""
    return max((place + 1 for place, field in enumerate(row) if field), default=0)


def _count_numbers(row: Sequence[str]) -> int:
    return sum(NUMBER.fullmatch(field) is not None for field in row)


def _names_columns(row: Sequence[str], data: Sequence[Sequence[str]]) -> bool:
    """Return whether a row of numbers is the header 0, 1, 2, ... that pandas writes by default.

    Three or more such numbers are unlikely to be data, unless the same row occurs again in `data`.
    """
    numbers = [field for field in row if NUMBER.fullmatch(field)]
    is_range = numbers == [str(place) for place in range(len(numbers))]
    return is_range and len(numbers) >= 3 and data.count(row) <= (data[0] is row)


def _header_above(rows: Sequence[list[str]], width: int) -> list[str] | None:
    """Return the header among the `rows` that precede the data, or None if there is none.

    The header is the last row that has a name for most of the table's `width` columns.
    """
    wide = [row for row in rows if _width(row) >= width - 1 and 2 * sum(map(bool, row)) > width]
    return wide[-1] if wide else None
