"""Detects columns and labels that may not be what they seem: identifiers, and mistyped classes.

columns.py and table.py call these checks. Each error names the option that decides.
"""

import difflib
import re
from collections.abc import Sequence

import numpy as np
import pandas as pd

from decentral.errors import UserError
from decentral.tasks.table_reader.files import Table
from decentral.tasks.table_reader.text import label_text

LABELS = ("label", "target", "class", "y")  # column names that mark the label
LIKE_LABELS = ("labels", "targets", "classes", "outcome", "response")
# These include the names that pandas and R give to an index that is saved and read again.
ALWAYS_IDENTIFIER = re.compile(r"id|unnamed: 0(\.\d+)?|__index_level_\d+__|row\.?names")
IDENTIFIER_IF_UNIQUE = re.compile(
    r"index|idx|level_0|\.\.\.1|row([ _.]?(id|num|number))?|.*[ _.]id"
)
MIN_COUNTED_ROWS = 20  # in fewer rows, a feature may be consecutive by chance
MAX_RARE_ROWS = 3  # a class with at most this many rows may be a typing error
MIN_COMMON_RATIO = 5  # a common class has at least this many times the rows of a rare one


def is_identifier(name: str, column: pd.Series) -> bool:
    """Return whether a column's name and values show that it only identifies the rows."""
    if not (ALWAYS_IDENTIFIER.fullmatch(name) or IDENTIFIER_IF_UNIQUE.fullmatch(name)):
        return False
    if pd.api.types.is_float_dtype(column) and (column.dropna() % 1 != 0).any():
        return False
    return bool(ALWAYS_IDENTIFIER.fullmatch(name)) or column.astype(str).is_unique


def check_not_row_numbers(table: Table, names: Sequence[str]) -> None:
    """Raise UserError if one of the feature columns `names` seems to number the rows.

    Files are often sorted by class, so such a feature would reveal the label.
    """
    rows = len(table.frame)
    for name in names if rows >= MIN_COUNTED_ROWS else ():
        column = table.frame[name]
        if column.dtype.kind not in "iuf":
            continue
        span = float(column.max()) - float(column.min()) + 1  # pyright: ignore[reportArgumentType]
        # Row numbers may be shuffled, or have gaps where rows were removed.
        is_dense = span == rows or (rows < span <= 2 * rows and column.is_monotonic_increasing)
        if is_dense and bool((column % 1 == 0).all()) and column.is_unique:
            raise UserError(
                f"the column {name} of {table.source} seems to number the rows, which can reveal"
                f" the labels; add it to task.ignore, or to task.keep if it is a feature",
                "task.ignore",
            )


def default_label(table: Table, names: Sequence[str], guesses: bool) -> str:
    """Choose the label column among `names` when the user has not specified one.

    It is the column named label, target, class or y, or else the last column.

    Raises:
        UserError: if several columns could be the label. If `guesses` is true, this is raised only
            when several columns have one of those four names.
    """
    named = [name for name in names if name in LABELS]
    plausible = named or [*names[-1:]]
    if not guesses and not {"label", "target"} & {*named}:
        plausible += [name for name in names if name in LIKE_LABELS]
        if named == ["y"] and "x" in names and len(names) > 2:  # y may be a coordinate
            plausible.append(names[-1])
    plausible = [*dict.fromkeys(plausible)]
    if len(plausible) > 1:
        raise UserError(
            f"{' or '.join(plausible)} of {table.source} may be the label; set task.label",
            "task.label",
        )
    return plausible[0] if plausible else ""


def class_warnings(labels: np.ndarray, column: str, is_chosen: bool) -> list[str]:
    """Check that the distinct labels are plausible classes.

    Return a warning if classes have very few rows. `column` describes the column in messages, and
    `is_chosen` says whether the user has named it.

    Raises:
        UserError: if a rare class is spelled almost like a common one, or if the column was not
            chosen and has many distinct values, most of them rare.
    """
    classes, counts = np.unique(labels, return_counts=True)
    confirm = f"set task.classes={len(classes)} if the classes are right"
    if not is_chosen and len(classes) >= MIN_COUNTED_ROWS and np.median(counts) <= MAX_RARE_ROWS:
        raise UserError(
            f"{column} has {len(classes)} values in {len(labels)} rows, so it may not hold classes;"
            f" name the label with task.label, learn numbers with task.model=linear, or {confirm}",
            "task.label",
        )
    rare = []
    for label, count in zip(classes.tolist(), counts.tolist(), strict=True):
        common = classes[counts >= MIN_COMMON_RATIO * count].tolist()
        if count > MAX_RARE_ROWS or not common:
            continue
        similar = [other for other in common if _is_misspelling(label, other)]
        if similar:
            raise UserError(
                f"{column} has {label!r} in {count} of {len(labels)} rows, which may be a"
                f" misspelling of {similar[0]!r}; correct it, or {confirm}",
                "task.classes",
            )
        rare.append(f"{label_text(label)} ({count})")
    if not rare:
        return []
    return [
        f"{column} has classes with very few rows: {', '.join(rare):.200}; correct them if they"
        f" are mistyped, or {confirm}"
    ]


def _is_misspelling(label: str | float, other: str | float) -> bool:
    """Return whether two words are almost equal. Numbered classes, such as c1 and c2, are not."""
    if not (isinstance(label, str) and isinstance(other, str)):
        return False
    if re.sub(r"\d+", "0", label) == re.sub(r"\d+", "0", other):
        return False
    is_similar = difflib.SequenceMatcher(None, label, other).ratio() >= 0.8
    return is_similar or sorted(label) == sorted(other)
