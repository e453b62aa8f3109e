"""Moves the files of a run out of the way of a new one, into a folder such as `earlier-1`.

The old run can be resumed from there. Whatever its checkpoints need is copied before they move, so
a process that is killed meanwhile leaves a whole run in one of the two places.

Checkpoints are never deleted here. Of the unfinished attempts without a checkpoint, only the newest
keeps its model, because a job that fails again and again would otherwise fill the disk.
"""

import os
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path

from decentral.compat import code_copies
from decentral.config import own_code
from decentral.config.reading import load
from decentral.engines.checkpoints import best_model, frozen_file, run_archive, task_file
from decentral.engines.checkpoints.checkpoints import CHECKSUMS, DEFAULT_FOLDER
from decentral.engines.checkpoints.model_files import holds_attributes
from decentral.errors import UserError
from decentral.records import run_directory
from decentral.records.disk_space import earlier_folders
from decentral.records.loggers import ID_FILES
from decentral.records.storage import Storage
from decentral.utils.masking import masked

# The user's own files stay. config.yaml is last, because it marks the directory as a run.
RUN_FILES = (
    *run_archive.MODELS,
    *run_archive.RECORDS,
    "summary.json",
    "split.npz",
    "timeline.json",
    code_copies.FOLDER,
    f"{code_copies.FOLDER}_before_step_*",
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


def remove_older_models(newest: Path, checkpoint_path: str | None) -> list[Path]:
    """Remove the models that the attempt in `newest` supersedes, and return their folders.

    `checkpoint_path` is the `checkpoint.path` of that attempt, which has no checkpoint.
    """
    names = [name for name in run_archive.MODELS if (newest / name).exists()]
    folders = []
    for folder in earlier_folders(newest.parent):
        with suppress(OSError, UserError):  # a folder that cannot be read keeps its models
            models = [folder / name for name in names if (folder / name).exists()]
            if models and folder != newest and _is_lost_attempt(folder, checkpoint_path):
                for model in models:
                    model.unlink()
                folders.append(folder)
    return folders


def _is_lost_attempt(folder: Path, checkpoint_path: str | None) -> bool:
    """Return whether the run in `folder` has ended unfinished, and has no checkpoint."""
    if run_directory.has_finished(folder) or not run_directory.has_ended(folder):
        return False
    if os.path.lexists(folder / DEFAULT_FOLDER):
        return False
    # A run whose checkpoints were set aside at `checkpoint.path` names their new location.
    return masked(load(folder / "config.yaml").checkpoint.path) == masked(checkpoint_path)


def remove_records(directory: Path) -> None:
    """Remove the files that `copy_records` copies."""
    for path in _paths_of_run(directory):
        if path.is_dir():
            run_directory.remove(path)
        else:
            path.unlink()


def _paths_of_run(directory: Path) -> list[Path]:
    """List the `RUN_FILES` in `directory`, except a script's own files of the same names."""
    config = load(directory / "config.yaml")
    loggers = [logger.name for logger in config.loggers]
    others = {name for name, logger in ID_FILES.items() if logger not in loggers}
    if not config.record.timeline:
        others.add("timeline.json")
    if not config.task.is_own:
        others.update([task_file.NAME, frozen_file.NAME])
    if (directory / run_directory.CODE).exists() or not own_code.functions(config):
        others.add(code_copies.FOLDER)
    if not (directory / best_model.INFO).exists():  # a run writes this before its best model
        others.update(run_archive.BEST_MODELS)
    elif not holds_attributes(directory / run_archive.BEST_ATTRIBUTES):
        others.add(run_archive.BEST_ATTRIBUTES)
    paths = [path for pattern in RUN_FILES for path in directory.glob(pattern)]
    return [path for path in paths if path.name not in others]
