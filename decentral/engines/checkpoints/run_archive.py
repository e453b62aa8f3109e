"""Copies what a resume needs from the run directory to `checkpoint.path`, and back.

Each checkpoint has the records in run.zip. The files of the best model and of the frozen tensors
are named by their hash and stored beside the checkpoints, so that each is uploaded once. No config
is restored from a bucket, because it could name any code.
"""

import hashlib
import io
import re
import sys
import zipfile
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any

from decentral.compat import code_copies
from decentral.engines.checkpoints import best_model, frozen_file, task_file
from decentral.errors import StorageError, UserError
from decentral.records import run_directory
from decentral.records.loggers import ID_FILES
from decentral.records.run_directory import CODE, INCIDENTS, INITIAL, MAX_METRICS, open_file
from decentral.records.storage import BLOCK, Storage, Written, copy_file
from decentral.utils.masking import masked

ARCHIVE, METRICS = "run.zip", "metrics.jsonl"
# Restored in this order: complete records show that all other files are there.
RECORDS = (
    *ID_FILES,
    "format.json",
    CODE,
    task_file.NAME,
    INITIAL,
    INCIDENTS,
    best_model.INFO,
    "workers.jsonl",
    METRICS,
)
BEST_ATTRIBUTES = "best_attributes.pt"
BEST_MODELS = "best_model.pt", "best_loss.pt", BEST_ATTRIBUTES
MODELS = (*BEST_MODELS, frozen_file.NAME)
STORED_MODEL = re.compile(r"(best|frozen)-[0-9a-f]{64}\.pt")
STORED_BEST_MODEL = re.compile(r"best-[0-9a-f]{64}\.pt")


class RunFiles:
    """The current files of the run in `directory`, which may change before `upload` is called."""

    def __init__(self, directory: Path):
        self._name = directory.resolve().name
        self._contents = {}
        for name in RECORDS:
            if (directory / name).is_symlink():  # it may lead to any file of this user
                continue
            with suppress(FileNotFoundError), open_file(directory / name, MAX_METRICS) as file:
                self._contents[name] = file.read()
        self._open = ExitStack()
        self._models = {  # a better model replaces the file, but does not modify it
            name: self._open.enter_context(open_file(directory / name, sys.maxsize))
            for name in (MODELS if best_model.INFO in self._contents else [frozen_file.NAME])
            if (directory / name).exists()
        }

    def upload(self, storage: Storage, folder: str) -> tuple[Written, dict[str, Any]]:
        """Write the files. Return run.zip, and the entry `run` for coordinator.json."""
        with zipfile.ZipFile(content := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
            for name, data in self._contents.items():
                archive.writestr(name, data)
        models = {name: _upload_once(storage, name, file) for name, file in self._models.items()}
        written = storage.write(f"{folder}/{ARCHIVE}", lambda file: file.write(content.getvalue()))
        return written, {"name": self._name, "models": models}

    def close(self) -> None:
        self._open.close()


def _upload_once(storage: Storage, name: str, file: IO[bytes]) -> Written:
    digest = hashlib.sha256()
    while block := file.read(BLOCK):
        digest.update(block)
    kind = "best" if name in BEST_MODELS else "frozen"
    written = Written(f"{kind}-{digest.hexdigest()}.pt", file.tell(), digest.hexdigest())
    if storage.files().get(written.name) != written.size:
        storage.write(written.name, partial(copy_file, file))
    return written


def stored_models(entry: Any) -> dict[str, Written]:
    """Return the `MODELS` in the `entry` from `upload`, by their names in a run."""
    with suppress(TypeError, KeyError, AttributeError):
        models = {name: Written(*file) for name, file in entry["models"].items()} if entry else {}
        if all(name in MODELS and STORED_MODEL.fullmatch(f.name) for name, f in models.items()):
            return models
    raise StorageError("its list of files is invalid")


def read_archive(storage: Storage, folder: str, written: Written) -> dict[str, bytes]:
    """Return the known files in a checkpoint's run.zip. Raise StorageError if that fails."""
    content = storage.read(f"{folder}/{ARCHIVE}", written, min(written.size, MAX_METRICS))
    try:
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            sizes = {entry.filename: entry.file_size for entry in archive.infolist()}
            if METRICS not in sizes or sum(sizes.values()) > 2 * MAX_METRICS:
                raise ValueError(f"it lacks {METRICS}, or is too large")
            names = [*filter(code_copies.ARCHIVED_FILE.fullmatch, sizes)]
            names += [name for name in RECORDS if name in sizes]
            return {name: archive.open(name).read(sizes[name]) for name in names}
    except Exception as error:  # zipfile does not document what damaged files raise
        raise StorageError(f"{ARCHIVE} is unreadable: {error!r:.200}") from error


def has_records(directory: Path, contents: Mapping[str, bytes]) -> bool:
    """Return whether the run in `directory` has the records in an archive's `contents`."""
    with suppress(OSError):
        archived = [*run_directory.parse(io.BytesIO(contents[METRICS]))]
        return run_directory.read(directory / METRICS)[: len(archived)] == archived
    return False


def is_copy(directory: Path, contents: Mapping[str, bytes]) -> bool:
    """Return whether `directory` began as the archived run: their first records have one time."""
    with suppress(OSError):
        first = run_directory.read(directory / METRICS)[:1]
        return bool(first) and first == [*run_directory.parse(io.BytesIO(contents[METRICS]))][:1]
    return False


def has_other_run(directory: Path, contents: Mapping[str, bytes], location: str | None) -> bool:
    """Return whether `directory` holds a different run from the one archived at `location`.

    An unfinished run with the same `location` is an earlier attempt of the archived run. Its last
    losses may differ, for example if the archived run has continued with fewer workers.
    """
    with suppress(OSError, UserError):
        is_done = run_directory.has_finished(directory)
        if is_done or masked(run_directory.read_config(directory).checkpoint.path) != masked(
            location
        ):
            archived = [*run_directory.parse(io.BytesIO(contents[METRICS]))]
            pairs = zip(run_directory.read(directory / METRICS), archived, strict=False)
            # Only the losses count, because a repeated record has another time.
            return any(ours.get("loss") != theirs.get("loss") for ours, theirs in pairs)
    return False


def restore(
    directory: Path, contents: Mapping[str, bytes], storage: Storage, models: Mapping[str, Written]
) -> None:
    """Replace the files in `directory` by an archive's `contents` and its `models`."""
    for name, written in models.items():
        with run_directory.atomic(directory / name) as file:
            storage.download(written.name, written, file)
    for name in {*RECORDS, "summary.json"} - {*ID_FILES}:  # archives up to 0.14 lack the ids
        (directory / name).unlink(missing_ok=True)
    for name, content in contents.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        run_directory.write_atomically(directory / name, content)
