"""Decodes text, cells and numbers as editors and spreadsheets save them."""

import codecs
import csv
import io
import re
from collections.abc import Iterable, Iterator
from functools import partial
from typing import IO

from decentral.utils.messages import warn_once

BLOCK = 2**20  # bytes from which the encoding is chosen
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


def decode(content: bytes, name: str) -> str:
    """Decode a user's file, and normalise its line endings. Raise ValueError if it is not text."""
    with as_text(io.BytesIO(content), name) as text:
        return text.read()


def as_text(file: IO[bytes], name: str) -> IO[str]:
    """Wrap the user's file `name` in a stream of text, positioned after any byte order mark.

    Line endings are normalised. Raise ValueError if the file is not text, or is damaged UTF-8.
    """
    from bs4.dammit import EncodingDetector, UnicodeDammit  # slow to import

    sample = _sample(file)
    declared = EncodingDetector.find_declared_encoding(sample) or "utf"  # by an XML file
    # A declared UTF is stale if an editor has saved the file again.
    definite = [] if declared.startswith("utf") else [declared]
    found = UnicodeDammit(sample, definite, user_encodings=["utf-8", "windows-1252"])
    text = found.unicode_markup
    if text is None or found.contains_replacement_characters or "\0" in text.rstrip("\0"):
        raise ValueError(
            "it has null characters or other bytes that are not text; save it as UTF-8"
        )
    encoding = str(found.original_encoding)
    if not definite and not encoding.startswith("utf"):
        if _is_mostly_utf8(sample):
            raise ValueError(
                "it is mostly UTF-8, but has a damaged or cut character; repair that, and save the"
                " file as UTF-8"
            )
        warn_once(f"{name} is read as {encoding}; if it has another encoding, save it as UTF-8")
    file.seek(len(sample) - len(found.markup))
    return io.TextIOWrapper(file, encoding)  # pyright: ignore[reportArgumentType]


def _is_mostly_utf8(sample: bytes) -> bool:
    """Return whether more than half of the characters beyond ASCII are valid UTF-8."""
    text = sample.decode("utf-8", "replace")
    beyond_ascii = len(text) - len(text.encode("ascii", "ignore"))
    return sample.startswith(codecs.BOM_UTF8) or 2 * text.count("\ufffd") < beyond_ascii


def _sample(file: IO[bytes]) -> bytes:
    """Return the first block of `file`, and the first one that is not ASCII."""
    blocks = iter(partial(file.read, BLOCK), b"")
    sample = next(blocks, b"")
    if sample.isascii():
        sample += next((block for block in blocks if not block.isascii()), b"")
    if file.read(1):  # the sample may end within a character
        is_wide = sample.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        sample = sample[:4] if is_wide else sample.rstrip(bytes(range(128, 256)))
    return sample + bytes(8 - len(sample) % 4)  # UnicodeDammit refuses a text without characters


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
