"""Decodes text and numbers as editors and spreadsheets save them, including UTF-16 on Windows."""

import codecs
import re
from collections.abc import Iterable

ENCODINGS = {  # by byte-order mark; UTF-32 comes first, because a UTF-16 mark is a prefix of it
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
NUMBER = re.compile(r"[+-]?(\d+([.,]\d*)?|[.,]\d+)(e[+-]?\d+)?", re.IGNORECASE)
MAY_BE_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2},\d{3}")


def encoding_of(start: bytes) -> str:
    """Return the encoding that the byte-order mark in `start` indicates, by default UTF-8."""
    return next((ENCODINGS[mark] for mark in ENCODINGS if start.startswith(mark)), "utf-8")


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
    """Decode a file's bytes, dropping the byte-order mark and normalising line endings.

    Raises:
        ValueError: if the content is invalid in the encoding that `encoding_of` detects, or
            contains null characters.
    """
    encoding = encoding_of(content)
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1  # for UTF-8 it is without the mark
        raise ValueError(
            f"line {line} has a character that is not {encoding.removesuffix('-sig').upper()};"
            " save the file as UTF-8"
        ) from None
    if "\0" in text:
        raise ValueError("it has null characters, as UTF-16 without a mark; save it as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")
