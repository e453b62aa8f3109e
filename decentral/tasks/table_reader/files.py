"""Reads LIBSVM, CSV and Parquet files with scikit-learn and pandas.

The format is detected from a file's content, not its name. text.py detects the layout of a
CSV file.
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

from decentral.config.decoding import as_text
from decentral.errors import UserError
from decentral.tasks.table_reader.text import SAMPLE, SPACES, Hints, Layout, layout_of
from decentral.utils.imports import install_command

MAX_BYTES = 2**30  # per file, after decompression
MAX_NUMBERS = 2**28  # rows times columns, with the zeros that a LIBSVM file leaves out
BLOCK = 2**24  # bytes that are read at a time
PACKED: dict[bytes, Any] = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ": lzma.open}
LIBSVM_LINE = re.compile(r"[^\s;,]+(\s+qid:\S+)?\s+\d+:[^\s,;]+(?!\S)")


@dataclass(frozen=True)
class Table:
    """The contents of a table file.

    Attributes:
        source: the name of the file, for messages.
        key: the config key that names the file.
        frame: the rows, indexed by their line or row number in the file.
        row_word: what messages call a row: "line", "row" or "sample".
        decimal: the decimal mark in numbers that have not been parsed yet.
        places: the position of each column in the file, counted from 1, if columns may be left out.
        is_sparse: whether it is a LIBSVM file, whose columns are `label`, `qid`, and 1, 2, ...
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


def bundled(name: str) -> Table:
    """Load a table that ships with scikit-learn."""
    from sklearn import datasets  # slow to import

    frame = getattr(datasets, f"load_{name}")(as_frame=True).frame
    return Table(name, "task.sklearn", _named(frame, frame.columns), "row")


def read(path: str, key: str, hints: Hints) -> Table:
    """Read a LIBSVM, CSV or Parquet file, which may be compressed. Errors name the config `key`.

    Raise UserError if the file is unreadable or ambiguous, or exceeds MAX_BYTES or MAX_NUMBERS.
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
            table = (
                _read_parquet(file, table) if start == b"PAR1" else _read_text(file, table, hints)
            )
    except (OSError, EOFError, ValueError, lzma.LZMAError, zlib.error, zipfile.BadZipFile) as error:
        if isinstance(error, UserError):
            raise UserError(f"cannot read {table.source}: {error.message}", error.key) from None
        reason = " ".join(str(getattr(error, "strerror", None) or error).split())
        raise UserError(f"cannot read {table.source}: {reason}", key) from None
    if table.frame.empty:
        raise UserError(f"{table.source} has no rows", key)
    return table


def with_same_features(train: Table, test: Table) -> tuple[Table, Table]:
    """Give two LIBSVM tables the same feature columns, filling missing columns with zeros.

    Tables in other formats are returned unchanged.
    """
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
    """Normalise the letter case, whitespace and Unicode form of a column name or label."""
    return " ".join(unicodedata.normalize("NFC", name).lower().split())


@contextmanager
def _unpacked(path: str) -> Iterator[IO[bytes]]:
    """Open `path`, decompressing it into a temporary file if it is compressed."""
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
            # Extrapolate the final size, and halve it: the rest may be less compressible.
            _check_bytes(max(plain.tell(), plain.tell() * size // file.tell() // 2))
        plain.seek(0)
        yield plain


def _only_member(file: IO[bytes]) -> IO[bytes]:
    """Open the single file in a zip archive. Raise ValueError for any other archive or document."""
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
    """Set the normalised column `names` on `frame`, number its rows from `first`, and return it."""
    plain = pd.Index([plain_name(str(name)) for name in names])
    if plain.has_duplicates:
        raise ValueError(f"two columns have the name {plain[plain.duplicated()][0]!r}; change one")
    frame.columns, frame.index = plain, pd.RangeIndex(first, first + len(frame))
    return frame


def _read_parquet(file: IO[bytes], table: Table) -> Table:
    try:
        from pyarrow import parquet
    except ImportError:
        raise ValueError(f"Parquet needs pyarrow; {install_command('parquet')}") from None
    metadata = parquet.read_metadata(file)
    _check_numbers(metadata.num_rows, metadata.num_columns)
    frame = pd.read_parquet(file)
    if any(name is not None for name in frame.index.names):  # a column that pandas made the index
        frame = frame.reset_index()
    return replace(table, frame=_named(frame, frame.columns), row_word="row")


def _read_text(file: IO[bytes], table: Table, hints: Hints) -> Table:
    """Return a copy of the empty `table`, filled from a LIBSVM or CSV `file`.

    The format is detected. `hints` holds the user's CSV options.
    """
    with as_text(file, table.source) as text:
        start = text.tell()
        sample = text.read(SAMPLE) + text.readline()
        text.seek(start)
        if _is_libsvm(sample):
            return _read_libsvm(text, table)
        return _read_csv(text, layout_of(sample, hints), table)


def _is_libsvm(sample: str) -> bool:
    """Return whether most lines are in LIBSVM format. Lines with only a label are not counted."""
    lines = [line.partition("#")[0].strip() for line in sample.split("\n")]
    lines = [line for line in lines if re.search(r"[\s,;]", line)]
    return 2 * sum(LIBSVM_LINE.match(line) is not None for line in lines) > len(lines)


def _read_csv(text: IO[str], layout: Layout, table: Table) -> Table:
    """Return a copy of the empty `table`, filled with the rows of the CSV file `text`."""
    width = len(layout.names)
    above = text.read(layout.start)  # `skiprows` would miss a quotation mark that follows a space
    start = text.tell()
    lines = above.count("\n") + sum(1 for _ in text)
    if os.fstat(text.fileno()).st_size > 2 * MAX_NUMBERS:  # a smaller file cannot exceed the limit
        _check_numbers(lines, width)
    text.seek(start)
    try:
        with warnings.catch_warnings():
            # Text in a column of numbers is reported later, with its line.
            warnings.simplefilter("ignore", pd.errors.DtypeWarning)
            frame = pd.read_csv(
                text,
                sep=r"\s+" if layout.separator == SPACES else layout.separator,
                decimal=layout.decimal,
                header=None,
                skip_blank_lines=False,  # so that the rows keep their numbers
                skipinitialspace=True,
                keep_default_na=False,
                na_values=[""],
            )
    except pd.errors.ParserError as error:
        reason = str(error).rpartition("C error: ")[2].strip()
        reason = re.sub(r"(?<=line |.row )\d+", lambda n: str(int(n[0]) + layout.skipped), reason)
        raise ValueError(f"{reason}; give all lines the same columns") from None
    if layout.skipped + len(frame) < lines:  # cells have line breaks; count as a spreadsheet does
        table = replace(table, row_word="row")
    names = [*layout.names, *[""] * frame.shape[1]][: max(width, frame.shape[1])]
    frame = frame.reindex(columns=range(len(names))) if frame.shape[1] < width else frame
    frame.columns = pd.RangeIndex(len(names))
    for place, name in enumerate(names):
        is_index = place == 0 and not name  # this is how pandas and R write row numbers
        if is_index or (name in ("", str(place + 1)) and bool(frame[place].isna().all())):
            del frame[place]
    places = [place + 1 for place in frame.columns]
    frame = _named(frame, [names[place] or place + 1 for place in frame], layout.skipped + 1)
    if frame.shape[1] and frame.iloc[:, 0].isna().any():
        frame = frame.dropna(how="all")
    left_out = [] if names[0] else ["the row names in column 1"]
    if layout.titles:
        left_out.append(f"{layout.titles} line{'s' * (layout.titles > 1)} above the table")
    return replace(table, frame=frame, decimal=layout.decimal, places=places, left_out=left_out)


def _read_libsvm(text: IO[str], table: Table) -> Table:
    blocks, labels, queries = [], [], []
    rows = width = 0
    first = 1
    while lines := text.readlines(BLOCK):
        block, block_labels, block_queries = _parse_libsvm_lines(lines, first)
        rows += block.shape[0]
        width = max(width, block.shape[1])
        first += len(lines)
        _check_numbers(rows, width)
        blocks.append(block)
        labels.append(block_labels)
        queries.append(block_queries)
    lowest = min(int(block.indices.min(initial=1)) for block in blocks)  # most files count from 1
    values = np.zeros((rows, width))
    start = 0
    while blocks:
        block = blocks.pop(0)
        block.resize(block.shape[0], width)
        block.toarray(out=values[start : (start := start + block.shape[0])])
    frame = _named(pd.DataFrame(values[:, lowest:], copy=False), range(lowest, width))
    frame.insert(0, "label", np.concatenate(labels))
    if sum(map(len, queries)) == rows:
        frame.insert(1, "qid", np.concatenate(queries))
    return replace(table, frame=frame, row_word="sample", is_sparse=True)


def _parse_libsvm_lines(lines: Sequence[str], first: int) -> tuple[Any, np.ndarray, np.ndarray]:
    """Parse LIBSVM lines into (sparse features, labels, query IDs).

    `first` is the line number of `lines[0]` in the file, for error messages.
    """
    from sklearn.datasets import load_svmlight_file  # slow to import

    try:
        content = io.BytesIO("".join(lines).encode())
        return load_svmlight_file(content, zero_based=True, query_id=True)  # pyright: ignore
    except (ValueError, OverflowError) as error:
        if len(lines) == 1:
            raise ValueError(
                f"line {first} must be a number and features in ascending order, such as"
                f" '-1 3:0.5 7:1', but is {lines[0].strip()!r:.80}"
            ) from None
        half = len(lines) // 2  # bisect, because scikit-learn does not report the line
        _parse_libsvm_lines(lines[:half], first)
        _parse_libsvm_lines(lines[half:], first + half)
        raise ValueError(str(error)) from None
