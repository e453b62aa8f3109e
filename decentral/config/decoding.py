"""Reads text and numbers as people save them: on Windows, by a spreadsheet, in UTF-16."""

import codecs
import re
from collections.abc import Iterable

ENCODINGS = {  # by byte-order mark; that of UTF-16 also begins one of UTF-32
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
NUMBER = re.compile(r"[+-]?(\d+([.,]\d*)?|[.,]\d+)(e[+-]?\d+)?", re.IGNORECASE)
MAY_BE_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2},\d{3}")


def encoding_of(start: bytes) -> str:
    """What the first four bytes of a file say. Without a byte-order mark it is UTF-8."""
    return next((ENCODINGS[mark] for mark in ENCODINGS if start.startswith(mark)), "utf-8")


def check_commas(fields: Iterable[str]) -> None:
    """Raise ValueError if a comma may be between thousands, and not a decimal one."""
    numbers = [field for field in fields if NUMBER.fullmatch(field)]
    commas = [number for number in numbers if "," in number]
    points = any("." in number for number in numbers)
    if commas and (points or all(map(MAY_BE_THOUSANDS.fullmatch, commas))):
        raise ValueError(
            f"{commas[0]} may have a decimal comma, or one between thousands; write all numbers"
            " with a decimal point, such as 1234.5"
        )


def decode(content: bytes) -> str:
    """The text in a file, without byte-order mark, and with "\\n" at the end of each line.

    Raises ValueError, with the line, if it has another encoding than `encoding_of` says.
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
