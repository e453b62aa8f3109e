"""The limits of a config, within which aliases and grids cannot expand to millions of values."""

from collections.abc import Mapping
from typing import Any

from decentral.errors import UserError

MAX_BYTES = 2**24  # of a file
MAX_VALUES = 100_000
MAX_CHARACTERS = 4096  # per string; the maximum length of a path on Linux
MAX_LEVELS = 32
MAX_POINTS = 10_000  # runs of a sweep


def check_size(value: Any, key: str | None = None) -> None:
    """Raise UserError if a config `value` exceeds the limits on size or nesting depth."""
    pending: list[tuple[Any, str | None, int]] = [(value, key, (key or "").count("."))]
    seen = 0
    while pending:
        item, path, depth = pending.pop()
        seen += 1
        if seen > MAX_VALUES or depth > MAX_LEVELS:
            raise UserError(
                f"a config has at most {MAX_VALUES} values, nested {MAX_LEVELS} deep; this one"
                " has more, perhaps through aliases (*name)",
                None if path is None else path[:80],
            )
        if isinstance(item, int) and not -(2**63) <= item < 2**63:
            raise UserError("an integer has at most 64 bits; use a smaller one", path)
        if isinstance(item, str) and (len(item) > MAX_CHARACTERS or not _is_text(item)):
            raise UserError(
                f"a text has at most {MAX_CHARACTERS} characters, all of them valid; got"
                f" {item!r:.80}",
                path,
            )
        if isinstance(item, Mapping):
            children = list(item.items())  # iterating over a scipy dok_matrix would yield its rows
            pending += [(name, path, depth) for name, _ in children]
        else:
            children = enumerate(item) if isinstance(item, list | tuple) else ()
        prefix = "" if path is None else f"{path}."
        pending += [(child, f"{prefix}{name}", depth + 1) for name, child in children]


def check_points(count: int) -> None:
    """Raise UserError if a sweep cannot have `count` runs."""
    if count > MAX_POINTS:
        got = f"{count:,}" if count < 2**63 else "more than 2^63"
        raise UserError(
            f"a sweep has at most {MAX_POINTS:,} runs; got {got}. Try fewer values or seeds",
            "compare",
        )


def _is_text(text: str) -> bool:
    """Return whether a string is free of null characters and surrogates."""
    return "\0" not in text and not any("\ud800" <= character <= "\udfff" for character in text)
