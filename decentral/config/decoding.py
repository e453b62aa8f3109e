"""Decodes text, cells and numbers as editors and spreadsheets save them."""

import csv
import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice, tee

LINE = re.compile(r".*\n|.+")
QUOTED = re.compile(r'(?<![^\s,;|])("[^"]*")+')  # a cell in quotation marks, with any separator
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
    from bs4.dammit import EncodingDetector, UnicodeDammit  # slow to import

    if not content:  # UnicodeDammit would log a warning
        return ""
    declared = EncodingDetector.find_declared_encoding(content)  # by an XML file
    decoded = UnicodeDammit(content, user_encodings=["utf-8", declared or "utf-8", "windows-1252"])
    text = decoded.unicode_markup
    if text is None or decoded.contains_replacement_characters or "\0" in text:
        raise ValueError(
            "it has null characters or other bytes that are not text; save it as UTF-8"
        )
    return text.replace("\r\n", "\n").replace("\r", "\n")


def split_rows(text: str, separator: str, single: re.Pattern[str]) -> Iterator[str]:
    """Yield the rows of a CSV text. A row has several lines if a quoted cell has line breaks.

    A line that matches `single`, such as a comment, is a whole row despite any quotation marks.
    """
    lines = (match[0] for match in LINE.finditer(text))
    for row in lines:
        if '"' in row and not single.match(row):
            for_parser, following = tee(lines)
            _, line_count = _parse_row(chain([row], for_parser), separator)
            row += "".join(islice(following, line_count - 1))
        yield row.removesuffix("\n")


def split_cells(row: str, separator: str) -> list[str]:
    """Return the cells of a CSV row. The separator " " stands for any whitespace."""
    cells, _ = _parse_row([row], separator)
    return [cell.strip() for cell in cells]


def _parse_row(lines: Iterable[str], separator: str) -> tuple[list[str], int]:
    """Parse the first row in `lines`, and return its cells and its number of lines."""
    if separator == " ":
        lines = (" ".join(line.split()) for line in lines)
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True)
    try:
        return next(reader), reader.line_num
    except csv.Error as error:
        raise ValueError(f"it is no table, or a quotation mark is not closed: {error}") from None
