"""Decodes text, cells and numbers as editors and spreadsheets save them."""

import codecs
import csv
import io
import re
from collections.abc import Iterable, Iterator
from functools import partial
from typing import IO

BLOCK = 2**20  # bytes that are decoded at a time
LINE = re.compile(r".*\n|.+")
# A whole cell in quotation marks, with any separator, or a quotation in one line (but not 5").
QUOTED = re.compile(r'(?<![^\s,;|])("[^"]*")+(?![^\s,;|])|(?<!\d)"[^"\n]*"')
NUMBER = re.compile(r"[+-]?(\d+([.,]\d*)?|[.,]\d+)(e[+-]?\d+)?", re.IGNORECASE)
MAY_BE_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2},\d{3}")


def check_commas(fields: Iterable[str]) -> None:
    """Raise ValueError if commas in the numeric `fields` may be thousands separators (1,234)."""
    numbers = [field for field in fields if NUMBER.fullmatch(field)]
    commas = [number for number in numbers if "," in number]
    points = any("." in number for number in numbers)
    if commas and (points or all(map(MAY_BE_THOUSANDS.fullmatch, commas))):
        raise ValueError(
            f"{commas[0]} may have a decimal comma, or one between thousands; write all numbers"
            " with a decimal point, such as 1234.5"
        )


def decode(content: bytes) -> str:
    """Decode a user's file, and normalise its line endings. Raise ValueError if it is not text."""
    with as_text(io.BytesIO(content)) as text:
        return text.read()


def as_text(file: IO[bytes]) -> IO[str]:
    """Wrap a user's `file` in a stream of text, positioned after any byte order mark.

    Line endings are normalised. Raise ValueError if the file is not text.
    """
    from bs4.dammit import EncodingDetector  # slow to import

    start = file.read(1024).ljust(4)  # the detector needs four bytes
    rest, marked = EncodingDetector.strip_byte_order_mark(start)
    declared = EncodingDetector.find_declared_encoding(start)  # by an XML file
    if declared and declared.startswith("utf"):  # it is stale if an editor saved the file again
        declared = None
    for encoding in filter(None, (marked, declared, "utf-8", "cp1252")):
        file.seek(len(start) - len(rest))
        if _is_text(file, encoding):
            file.seek(len(start) - len(rest))
            return io.TextIOWrapper(file, encoding)  # pyright: ignore[reportArgumentType]
    raise ValueError("it has null characters or other bytes that are not text; save it as UTF-8")


def _is_text(file: IO[bytes], encoding: str) -> bool:
    """Return whether the rest of `file` is valid in `encoding`, and has no null characters."""
    blocks = codecs.iterdecode(iter(partial(file.read, BLOCK), b""), encoding)
    try:
        return not any("\0" in block for block in blocks)
    except (UnicodeError, LookupError):
        return False


def split_rows(text: str, separator: str, single: re.Pattern[str]) -> Iterator[str]:
    """Yield the rows of a CSV text. A row has several lines if a quoted cell has line breaks.

    A line that matches `single`, such as a comment, is a whole row despite any quotation marks.
    A quotation mark opens a cell only if another one closes it at the end of a cell.
    """
    mark, padding = (r"[^\S\n]", "") if separator == " " else (re.escape(separator), " *")
    cell = rf'(?:{padding}(?:"[^"]*")+{padding}(?={mark}|\n|\Z)|(?:(?!{mark}).)*)'
    cells = re.compile(rf"{cell}(?:{mark}{cell})*\n?")
    start = 0
    while row := LINE.match(text, start):
        if '"' in row[0] and not single.match(row[0]):
            row = cells.match(text, start) or row
        start = row.end()
        yield row[0].removesuffix("\n")


def split_cells(row: str, separator: str) -> list[str]:
    """Return the cells of a CSV row. The separator " " stands for any whitespace."""
    if separator == " ":
        row = " ".join(row.split())
    try:
        cells = next(csv.reader([row], delimiter=separator, skipinitialspace=True))
    except csv.Error as error:
        raise ValueError(f"it is no table, or a quotation mark is not closed: {error}") from None
    return [cell.strip() for cell in cells]
