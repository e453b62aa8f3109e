"""Converts the columns of a table into features, labels and the worker of each row.

Nothing is imputed: a missing or non-numeric value raises an error that names its line.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from decentral.config.decoding import NUMBER
from decentral.config.options import allowed
from decentral.errors import UserError
from decentral.tasks.table_reader import checks, files
from decentral.tasks.table_reader.files import Table
from decentral.tasks.table_reader.text import MISSING, Hints


class Choice(NamedTuple):
    """The options of the task `table` that assign roles to columns."""

    label: str | int | None
    worker: str | int | None
    ignore: Sequence[str | int]
    keep: Sequence[str | int]
    hints: Hints


class Values(NamedTuple):
    """A column of numbers, float64 [rows], or of lowercase words, with its name for messages."""

    name: str
    values: np.ndarray

    def places(self, known: np.ndarray, source: str) -> np.ndarray:
        """Return the index in `known` of each value of this column, int64 [rows].

        `known` holds the sorted distinct values of the same column in the training data.

        Raises:
            UserError: if a value is not in `known`. The message names the file `source`.
        """
        places = pd.Index(known).get_indexer(pd.Index(self.values))
        if (places < 0).any():
            raise UserError(
                f"{self.name} of {source} has {self.values[places < 0][0].item()!r}, and the"
                f" training rows have only {known[:10].tolist()}; use the same values in both",
                "task.test_file",
            )
        return places.astype(np.int64)


@dataclass(frozen=True)
class Samples:
    """The rows of a table, converted for training.

    Attributes:
        source: the name of the file, for messages.
        features: float64 [rows, D].
        labels: the label of each row.
        owners: the worker of each row, if the table has a worker column.
        left_out: descriptions of the columns and lines of the file that are not used.
    """

    source: str
    features: np.ndarray
    labels: Values
    owners: Values | None
    left_out: Sequence[str]

    def take(self, rows: np.ndarray) -> Samples:
        """Return the samples at the indices `rows`."""
        labels, owners = (
            column and column._replace(values=column.values[rows])
            for column in (self.labels, self.owners)
        )
        return replace(self, features=self.features[rows], labels=labels, owners=owners)

    def numbers(self) -> np.ndarray:
        """Return the labels as regression targets. Raise UserError if they are words."""
        values = self.labels.values
        if values.dtype.kind == "U":
            word = next((value for value in values if not NUMBER.fullmatch(value)), values[0])
            raise UserError(
                f"regression needs numbers as labels, but {self.labels.name} of {self.source} has"
                f" {str(word)!r}; correct it, or learn classes with task.model=logistic",
                "task.model",
            )
        return values


def read_samples(
    file: str | None, test_file: str | None, sklearn: str | None, choice: Choice
) -> tuple[Samples, Samples | None]:
    """Read a table, and return (training samples, test samples or None).

    `sklearn` is an alternative to `file`: the name of a table that ships with scikit-learn.

    Raises:
        UserError: if a table cannot be read, or its columns do not match `choice`.
    """
    if file is not None and sklearn is None:
        train = files.read(file, "task.file", choice.hints)
    elif sklearn is not None and file is None:
        train = files.bundled(sklearn)
    else:
        raise UserError(
            "a table needs a file or the name of one of scikit-learn's, but not both; set"
            " task.file=PATH, or task.sklearn=breast_cancer",
            "task.file",
        )
    test = None
    if test_file is not None:
        test = files.read(test_file, "task.test_file", choice.hints)
        train, test = files.with_same_features(train, test)
    owner = None if choice.worker is None else _find(train, choice.worker, "task.worker")
    label = None if choice.label is None else _find(train, choice.label, "task.label")
    ignored = {_find(train, column, "task.ignore") for column in choice.ignore}
    kept = {_find(train, column, "task.keep") for column in choice.keep}
    if both := kept & {*ignored, label, owner}:
        raise UserError(
            f"the column {both.pop()} cannot be a feature and also ignored, the label or the"
            " worker; remove it from one of these options",
            "task.keep",
        )
    others = [name for name in train.frame if name != owner and name not in ignored]
    is_checked = not (choice.hints.guesses or train.is_sparse or sklearn)
    doubtful = [name for name in others if is_checked and name != label and name not in kept]
    identifiers = [name for name in doubtful if checks.is_identifier(name, train.frame[name])]  # pyright: ignore[reportArgumentType]
    others = [name for name in others if name not in identifiers]
    if label is None:
        candidates = [name for name in others if name not in kept]
        label = checks.default_label(train, candidates, choice.hints.guesses)
    no_features = [label, "qid"] if train.is_sparse else [label]
    names = [name for name in others if name not in no_features]
    if not names or label == owner:
        raise UserError(
            f"{train.source} needs a column of labels and one of features at least, but has only"
            f" {', '.join(others)}; separate the columns by commas, semicolons or tabs, or name a"
            " feature that looks like an identifier in task.keep",
            train.key,
        )
    if len(names) > 1:
        checks.check_not_row_numbers(train, [*filter({*doubtful}.__contains__, names)])
    samples = _samples(train, names, label, owner, identifiers)
    if test is None:
        return samples, None
    _check_columns(train, test, [label, *names], choice.hints.guesses)
    test_samples = _samples(test, names, label, owner if owner in test.frame else None, identifiers)
    if test_samples.features.shape[1] != samples.features.shape[1]:
        raise UserError(
            f"{test.source} needs the {samples.features.shape[1]} features of {train.source}, but"
            f" its lists give {test_samples.features.shape[1]}; use the same layout in both",
            test.key,
        )
    return samples, test_samples


def _check_columns(train: Table, test: Table, used: Sequence[str], guesses: bool) -> None:
    """Raise UserError if the `test` table lacks one of the columns `used` for training.

    Unnamed columns are matched by position, so both tables must then have exactly the same columns.
    `guesses` turns off this second check.
    """
    if missing := [name for name in used if name not in test.frame]:
        raise UserError(
            f"{test.source} needs the columns of {train.source}, but lacks"
            f" {', '.join(missing):.200}",
            test.key,
        )
    # Columns without names are matched by position, so one more or less may shift all others.
    is_by_place = not train.is_sparse and any(name.isdecimal() for name in used)
    if is_by_place and not guesses and {*train.frame} != {*test.frame}:
        raise UserError(
            f"{test.source} needs the {train.frame.shape[1]} columns of {train.source}, but has"
            f" {test.frame.shape[1]}; use the same columns in both, or name them in a header",
            test.key,
        )


def _find(table: Table, column: str | int, key: str) -> str:
    """Return the name of a `column` given by name or 1-based position. Errors name `key`."""
    names = [*table.frame]
    if isinstance(column, int) and not table.is_sparse:
        places = table.places or range(1, len(names) + 1)
        if column in places:
            return names[places.index(column)]
        raise UserError(f"{table.source} has no column {column} with a name and values", key)
    name = files.plain_name(str(column))
    if name not in names:
        raise UserError(
            f"{table.source} has no column {column!r}; {allowed(name, names):.300}", key
        )
    return name


def _samples(
    table: Table, names: Sequence[str], label: str, owner: str | None, identifiers: Sequence[str]
) -> Samples:
    """Extract the features, labels and workers of all rows of a table.

    `names` are the feature columns, and the column `owner` assigns each row to a worker.
    `identifiers` are the columns to report as left out because they hold row IDs.
    """
    vectors = {name: _vectors(table, name) for name in names if _has_vectors(table.frame[name])}
    widths = [vectors[name].shape[1] if name in vectors else 1 for name in names]
    features = np.empty((len(table.frame), sum(widths)))
    for name, part in zip(names, np.split(features, np.cumsum(widths)[:-1], axis=1), strict=True):
        part[:] = vectors[name] if name in vectors else _numbers(table, name)[:, None]
    owners = None if owner is None else _values(table, owner)
    used = {label, owner, *names}
    unused = [
        f"the column {name}{' (an identifier)' * (name in identifiers)}"
        for name in table.frame
        if name not in used
    ]
    return Samples(
        table.source, features, _values(table, label), owners, [*table.left_out, *unused]
    )


def _has_vectors(column: Any) -> bool:
    """Return whether a column holds lists or structs, which Parquet allows."""
    if column.dtype != object:
        return False
    return any(isinstance(value, np.ndarray | list | dict) for value in column.dropna().iloc[:1])


def _vectors(table: Table, name: str) -> np.ndarray:
    """Convert a column of lists of numbers, or of Spark ML vectors, to float64 [rows, length]."""
    vectors = None
    for row, value in enumerate(table.frame[name]):
        vector = _vector(value, files.MAX_NUMBERS // len(table.frame))
        if vector is not None and vectors is None:
            vectors = np.empty((len(table.frame), len(vector)))
        if vector is None or vectors is None or len(vector) != vectors.shape[1]:
            raise UserError(
                f"{table.row_word} {table.frame.index[row]} of {table.source}: the column {name}"
                f" needs lists of finite numbers, all of one length, and at most"
                f" {files.MAX_NUMBERS:,} numbers in all; got {value!s:.60}. Correct it, or"
                " leave the column out with task.ignore",
                table.key,
            )
        vectors[row] = vector
    assert vectors is not None, "a table has rows"
    return vectors


def _vector(value: Any, max_length: int) -> np.ndarray | None:
    """Return one list or Spark ML vector as float64 [length], or None if it is invalid."""
    try:
        if isinstance(value, dict) and value["type"] == 0 and value["size"] <= max_length:  # sparse
            vector = np.zeros(int(value["size"]))
            vector[value["indices"]] = value["values"]
        else:
            is_dense = isinstance(value, dict) and value["type"] == 1
            vector = np.asarray(value["values"] if is_dense else value, dtype=np.float64)
    except KeyError, IndexError, TypeError, ValueError:
        return None
    is_valid = vector.ndim == 1 and 0 < len(vector) <= max_length and np.isfinite(vector).all()
    return vector if is_valid else None


def _numbers(table: Table, name: str) -> np.ndarray:
    """Convert the column `name` to float64 [rows]. Raise UserError if a value is not finite."""
    column = table.frame[name]
    numbers = _as_numbers(column, table)
    if not (is_finite := np.isfinite(numbers)).all():
        _raise_invalid_value(table, name, int(is_finite.argmin()))
    return numbers


def _as_numbers(column: Any, table: Table) -> np.ndarray:
    """Convert a column to float64 [rows], with NaN for values that are not numbers."""
    if not pd.api.types.is_numeric_dtype(column):
        texts = column.astype(str).str.strip().str.lower().replace({"true": "1", "false": "0"})
        texts = texts.str.replace("\N{MINUS SIGN}", "-")
        if table.decimal == ",":  # a point may then be a thousands separator, so reject it
            texts = texts.str.replace(".", "?").str.replace(",", ".")
        column = pd.to_numeric(texts, errors="coerce")
    return column.to_numpy(dtype=np.float64, na_value=np.nan)


def _values(table: Table, name: str) -> Values:
    """Read a label or worker column. Words that differ only in case or whitespace are equal."""
    if _has_vectors(table.frame[name]):
        raise UserError(
            f"a label or a worker is one number or word, but the column {name} of {table.source}"
            " has lists; name another column with task.label or task.worker",
            table.key,
        )
    codes, distinct = pd.factorize(table.frame[name])
    if (codes < 0).any():
        _raise_invalid_value(table, name, int(codes.argmin()))
    distinct = pd.Series(distinct)
    numbers = _as_numbers(distinct, table)
    is_number = np.isfinite(numbers)
    if is_number.all():
        return Values(f"the column {name}", numbers[codes])
    words = [files.plain_name(str(value)) for value in distinct]
    # A few words among numbers, such as NA, are errors rather than classes.
    is_wrong = ~is_number if is_number[codes].mean() > 0.5 else np.isin(words, MISSING)
    if is_wrong.any():
        _raise_invalid_value(table, name, int(is_wrong[codes].argmax()))
    return Values(f"the column {name}", np.array(words)[codes])


def _raise_invalid_value(table: Table, name: str, row: int) -> None:
    """Raise UserError for the missing or non-numeric value at position `row` of column `name`."""
    value = table.frame[name].iloc[row]
    where = f"{table.row_word} {table.frame.index[row]}"
    if pd.isna(value) or str(value).strip().lower() in MISSING:
        wrong = "has no value; fill it in, remove the row,"
    else:
        wrong = f"has {str(value)!r:.60}, which is no finite number; write one,"
        if np.isnan(_as_numbers(table.frame[name], table)).all():
            wrong += " set task.label if this column is the label,"
    raise UserError(
        f"{where} of {table.source}: the column {name} {wrong} or leave the column out with"
        " task.ignore",
        table.key,
    )
