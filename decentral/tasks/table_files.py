"""Reads LIBSVM, CSV and Parquet files with scikit-learn and pandas.

The content says what a file is, not its name. table_text.py finds out how a CSV file is written.
"""

import bz2
import gzip
import io
import lzma
import os
import re
import tempfile
import unicodedata
import warnings
import zipfile
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

import numpy as np
import pandas as pd

from decentral.config.decoding import encoding_of
from decentral.errors import UserError
from decentral.imports import install_command
from decentral.tasks.table_text import SAMPLE, Hints, layout_of

MAX_BYTES = 2**30  # of a file, unpacked
MAX_NUMBERS = 2**28  # rows times columns, with the zeros that a LIBSVM file leaves out
BLOCK = 2**24  # bytes that are read at a time
PACKED: dict[bytes, Any] = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ": lzma.open}
LIBSVM_LINE = re.compile(r"[^\s;,]+(\s+qid:\S+)?\s+\d+:[^\s,;]+(?!\S)")


@dataclass(frozen=True)
class Table:
    """The rows of a file, whose index is the number of their line or row.

    key: of the config, which names the file.
    decimal: the mark in numbers that are still text.
    places: where the columns stand in the file, from 1 on, if it has others that are left out.
    is_sparse: whether it is a LIBSVM file. Its columns are `label`, `qid`, and 1, 2, ...
    left_out: descriptions of the parts of the file that are not in `frame`.
    """

    source: str
    key: str
    frame: pd.DataFrame
    row_word: str = "line"
    decimal: str = "."
    places: Sequence[int] | None = None
    is_sparse: bool = False
    left_out: Sequence[str] = ()

    @property
    def no_features(self) -> Sequence[str]:
        return ("qid",) if self.is_sparse else ()


def bundled(name: str) -> Table:
    """A table that comes with scikit-learn."""
    from sklearn import datasets  # slow to import

    frame = getattr(datasets, f"load_{name}")(as_frame=True).frame
    return Table(name, "task.sklearn", _named(frame, frame.columns), "row")


def read(path: str, key: str, hints: Hints) -> Table:
    """Read the table in a file.

    Args:
        path: a LIBSVM, CSV or Parquet file, which may be compressed.
        key: the config key that names the file, for error messages.
        hints: the options for a CSV file.

    Returns:
        The table.

    Raises:
        UserError: if the file is unreadable or ambiguous, or exceeds MAX_BYTES or MAX_NUMBERS.
    """
    table = Table(Path(path).name, key, pd.DataFrame())
    if os.path.isdir(path):
        raise UserError(
            f"a table is one file, and {path} is a folder; name the file in it. If Spark wrote"
            " several parts, write the table again with coalesce(1)",
            key,
        )
    if not os.path.isfile(path):
        raise UserError(f"there is no file {path}; correct the path", key)
    try:
        with _unpacked(path) as file:
            start = file.read(4)
            file.seek(0)
            table = _parquet(file, table) if start == b"PAR1" else _text(file, table, hints)
    except (OSError, EOFError, ValueError, lzma.LZMAError, zlib.error, zipfile.BadZipFile) as error:
        if isinstance(error, UserError):
            raise UserError(f"cannot read {table.source}: {error.message}", error.key) from None
        reason = " ".join(str(getattr(error, "strerror", None) or error).split())
        raise UserError(f"cannot read {table.source}: {reason}", key) from None
    if table.frame.empty:
        raise UserError(f"{table.source} has no rows", key)
    return table


def with_same_features(train: Table, test: Table) -> tuple[Table, Table]:
    """Two LIBSVM files, each with the features of both. Other tables stay as they are."""
    if not (train.is_sparse and test.is_sparse):
        return train, test
    both = sorted({*train.frame, *test.frame} - {"label", "qid"}, key=int)

    def filled(table: Table) -> Table:
        others = [name for name in ("label", "qid") if name in table.frame]
        try:
            _check_numbers(len(table.frame), len(both))
        except ValueError as error:
            raise UserError(f"cannot read {table.source}: {error}", table.key) from None
        return replace(table, frame=table.frame.reindex(columns=[*others, *both], fill_value=0.0))

    return filled(train), filled(test)


def plain_name(name: str) -> str:
    """A name or a label without what people do not see or mean: letter case and spaces."""
    return " ".join(unicodedata.normalize("NFC", name).lower().split())


@contextmanager
def _unpacked(path: str) -> Iterator[IO[bytes]]:
    """The file, or a temporary one with what it has packed."""
    size = os.path.getsize(path)
    _check_bytes(size)
    with ExitStack() as stack:
        file = stack.enter_context(open(path, "rb"))
        start = file.read(8)
        file.seek(0)
        opener = next((PACKED[mark] for mark in PACKED if start.startswith(mark)), None)
        if start.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
            opener = _only_member
        if opener is None:
            yield file
            return
        packed = stack.enter_context(opener(file))
        plain = stack.enter_context(tempfile.TemporaryFile())
        while block := packed.read(BLOCK):
            plain.write(block)
            # Half of what the part so far promises: other parts may pack worse.
            _check_bytes(max(plain.tell(), plain.tell() * size // file.tell() // 2))
        plain.seek(0)
        yield plain


def _only_member(file: IO[bytes]) -> IO[bytes]:
    archive = zipfile.ZipFile(file) if zipfile.is_zipfile(file) else None
    names = [] if archive is None else archive.namelist()
    if archive is None or {"[Content_Types].xml", "mimetype"} & {*names}:
        raise ValueError("it is a spreadsheet or a document; save the table as CSV")
    names = [name for name in names if not name.endswith("/") and "__MACOSX" not in name]
    if len(names) != 1:
        raise ValueError(f"it has {len(names)} files; unpack it, and name one")
    try:
        return archive.open(names[0])
    except RuntimeError as error:  # a password, or a compression that Python does not know
        raise ValueError(f"{error}; unpack it") from None


def _check_bytes(size: int) -> None:
    if size > MAX_BYTES:
        raise ValueError(
            f"a table has at most {MAX_BYTES:,} bytes, unpacked; use a part of its rows"
        )


def _check_numbers(rows: int, columns: int) -> None:
    if rows * columns > MAX_NUMBERS:
        raise ValueError(
            f"a table has at most {MAX_NUMBERS:,} numbers, zeros included, and this one has"
            f" {rows:,} rows or more with {columns:,} columns; use a part of it"
        )


def _named(frame: pd.DataFrame, names: Iterable[Any], first: int = 1) -> pd.DataFrame:
    """The frame with these names of columns, and rows that are numbered from `first` on."""
    plain = pd.Index([plain_name(str(name)) for name in names])
    if plain.has_duplicates:
        raise ValueError(f"two columns have the name {plain[plain.duplicated()][0]!r}; change one")
    frame.columns, frame.index = plain, pd.RangeIndex(first, first + len(frame))
    return frame


def _parquet(file: IO[bytes], table: Table) -> Table:
    try:
        from pyarrow import parquet
    except ImportError:
        raise ValueError(f"Parquet needs pyarrow; {install_command('parquet')}") from None
    about = parquet.read_metadata(file)
    _check_numbers(about.num_rows, about.num_columns)
    frame = pd.read_parquet(file)
    if any(name is not None for name in frame.index.names):  # a column that pandas made the index
        frame = frame.reset_index()
    return replace(table, frame=_named(frame, frame.columns), row_word="row")


def _text(file: IO[bytes], table: Table, hints: Hints) -> Table:
    start = file.read(4)
    for encoding in (encoding_of(start), "cp1252"):  # what Excel saves in the West
        file.seek(0)
        text = io.TextIOWrapper(file, encoding)  # pyright: ignore[reportArgumentType]
        try:
            sample = text.read(SAMPLE) + text.readline()
            if "\0" in sample:
                break
            text.seek(0)
            if _is_libsvm(sample):
                return _libsvm(text, table)
            return _csv(text, sample, table, hints)
        except UnicodeError:
            continue
        finally:
            text.detach()
    raise ValueError("it is neither Parquet nor text; save it as CSV in UTF-8")


def _is_libsvm(sample: str) -> bool:
    """Whether most lines are. One with a label alone, whose features are all 0, does not count."""
    lines = [line.partition("#")[0].strip() for line in sample.split("\n")]
    lines = [line for line in lines if re.search(r"[\s,;]", line)]
    return 2 * sum(LIBSVM_LINE.match(line) is not None for line in lines) > len(lines)


def _csv(text: IO[str], sample: str, table: Table, hints: Hints) -> Table:
    layout = layout_of(sample, hints)
    width = len(layout.names)
    options: dict[str, Any] = {
        "sep": layout.separator,
        "decimal": layout.decimal,
        "header": None,
        "skiprows": layout.skipped,
        "skip_blank_lines": False,  # so that the rows are the lines
        "skipinitialspace": True,
        "keep_default_na": False,
        "na_values": [""],
    }
    if os.fstat(text.fileno()).st_size > 2 * MAX_NUMBERS:  # or else there is no room for them
        _check_numbers(
            sum(block.count("\n") for block in iter(lambda: text.read(BLOCK), "")), width
        )
        text.seek(0)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter(
                "ignore", pd.errors.DtypeWarning
            )  # text among numbers is found later
            frame = pd.read_csv(text, **options)
    except pd.errors.ParserError as error:
        reason = str(error).rpartition("C error: ")[2].strip()
        raise ValueError(f"{reason}; give all lines the same columns") from None
    names = [*layout.names, *[""] * frame.shape[1]][: max(width, frame.shape[1])]
    frame = frame.reindex(columns=range(len(names))) if frame.shape[1] < width else frame
    frame.columns = pd.RangeIndex(len(names))
    for place, name in enumerate(names):
        is_index = place == 0 and not name  # pandas and R write the numbers of the rows so
        if is_index or (name in ("", str(place + 1)) and frame[place].isna().all()):
            del frame[place]
    places = [place + 1 for place in frame.columns]
    frame = _named(frame, [names[place] or place + 1 for place in frame], layout.skipped + 1)
    if frame.shape[1] and frame.iloc[:, 0].isna().any():
        frame = frame.dropna(how="all")
    left_out = [] if names[0] else ["the row names in column 1"]
    if layout.titles:
        left_out.append(f"{layout.titles} line{'s' * (layout.titles > 1)} above the table")
    return replace(table, frame=frame, decimal=layout.decimal, places=places, left_out=left_out)


def _libsvm(text: IO[str], table: Table) -> Table:
    blocks, labels, queries, rows, width, first = [], [], [], 0, 0, 1
    while lines := text.readlines(BLOCK):
        block, own_labels, own_queries = _libsvm_lines(lines, first)
        rows, width, first = rows + block.shape[0], max(width, block.shape[1]), first + len(lines)
        _check_numbers(rows, width)
        blocks.append(block)
        labels.append(own_labels)
        queries.append(own_queries)
    lowest = min(int(block.indices.min(initial=1)) for block in blocks)  # most files count from 1
    values, start = np.zeros((rows, width)), 0
    while blocks:
        block = blocks.pop(0)
        block.resize(block.shape[0], width)
        block.toarray(out=values[start : (start := start + block.shape[0])])
    frame = _named(pd.DataFrame(values[:, lowest:], copy=False), range(lowest, width))
    frame.insert(0, "label", np.concatenate(labels))
    if sum(map(len, queries)) == rows:
        frame.insert(1, "qid", np.concatenate(queries))
    return replace(table, frame=frame, row_word="sample", is_sparse=True)


def _libsvm_lines(lines: Sequence[str], first: int) -> tuple[Any, np.ndarray, np.ndarray]:
    """Sparse features, labels and `qid` of some lines. first: the number of the first line."""
    from sklearn.datasets import load_svmlight_file  # slow to import

    try:
        content = io.BytesIO("".join(lines).encode())
        return load_svmlight_file(content, zero_based=True, query_id=True)  # pyright: ignore
    except (ValueError, OverflowError) as error:
        if len(lines) == 1:
            raise ValueError(
                f"line {first} must be a number and features in rising order, such as"
                f" '-1 3:0.5 7:1', but is {lines[0].strip()!r:.80}"
            ) from None
        half = len(lines) // 2  # scikit-learn does not say which line it is
        _libsvm_lines(lines[:half], first)
        _libsvm_lines(lines[half:], first + half)
        raise ValueError(str(error)) from None
