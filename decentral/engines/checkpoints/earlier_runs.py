"""Moves the files of a run out of the way of a new one, into a folder such as `earlier-1`.

The old run can be resumed from there. Whatever its checkpoints need is copied before they move, so
a process that is killed meanwhile leaves a whole run in one of the two places.
"""

import os
import shutil
from collections.abc import Collection, Iterable
from itertools import count
from pathlib import Path

from decentral.engines.checkpoints import run_archive
from decentral.engines.checkpoints.checkpoints import CHECKSUMS
from decentral.records import run_directory
from decentral.records.storage import Storage

# The user's own files stay. config.yaml is last, because it marks the directory as a run.
RUN_FILES = (
    *run_archive.MODELS,
    *run_archive.RECORDS,
    "summary.json",
    "split.npz",
    "timeline.json",
    run_directory.CODE,
    f"{run_directory.CODE}_before_step_*",
    "config.yaml",
)


def unused_name(taken: Collection[str]) -> str:
    """Return the first name for the folder of an earlier run that is not `taken`."""
    names = (f"earlier-{number}" for number in count(1))
    return next(name for name in names if name not in taken)


def move_checkpoints(storage: Storage, folders: Iterable[str], target: str) -> None:
    """Move the checkpoints in `folders` to the folder `target`, with the models that they need."""
    for name in filter(run_archive.STORED_MODEL.fullmatch, storage.files()):
        storage.copy(name, f"{target}/{name}")
    for folder in folders:
        storage.move(folder, f"{target}/{folder}", marker=CHECKSUMS)


def copy_records(directory: Path, target: Path) -> None:
    """Copy the run in `directory` to the new folder `target`, without its checkpoints."""
    target.mkdir()
    for path in _paths_of_run(directory):
        if path.is_symlink():  # in an untrusted directory, it may lead anywhere
            continue
        if path.is_dir():
            shutil.copytree(path, target / path.name, symlinks=True)
            continue
        try:
            os.link(path, target / path.name)  # a model then needs no further room
        except OSError:
            shutil.copyfile(path, target / path.name)


def remove_records(directory: Path) -> None:
    """Remove the files that `copy_records` copies."""
    for path in _paths_of_run(directory):
        if path.is_dir():
            run_directory.remove(path)
        else:
            path.unlink()


def _paths_of_run(directory: Path) -> list[Path]:
    return [path for pattern in RUN_FILES for path in directory.glob(pattern)]
