"""Saves the workers' states next to a Lightning checkpoint, which itself holds the mean model.

    checkpoints/last.ckpt                        records the name of its folder
    checkpoints/decentral/last.ckpt-3f9ac10d/    in the format of `decentral.save`

The folder is written first, then the file, and then older folders are removed. A file therefore
always has matching worker states, even if it is a link or was renamed. The first process on each
disk writes the file.
"""

import glob
import os
import secrets
import shutil
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from decentral.utils.messages import warn
from decentral.wrapper.replaced import Replaced
from decentral.wrapper.saving.folder import FOLDER, find
from decentral.wrapper.trainers.training import Training

KEY = "decentral_workers"  # the checkpoint's entry that holds the name of the folder


def folder_of(path: Any, name: str | None) -> Path | None:
    """Return the folder of the workers' states for the checkpoint file `path` (None if no path).

    `name` is the folder name stored in the checkpoint. Without it, the file's name is used.
    """
    if path is None:
        return None
    file = Path(os.path.realpath(path))
    return file.parent / FOLDER / (name or file.name)


class Checkpoints:
    """Overrides how `trainer` saves and removes checkpoints.

    Within `averaged()`, the model holds the mean of all workers. Each process saves its own state
    of the objects in `others`.
    """

    def __init__(
        self,
        trainer: Any,
        training: Training,
        replaced: Replaced,
        averaged: Callable[[], AbstractContextManager[None]],
        others: Mapping[str, Any],
    ):
        self._trainer = trainer
        self.strategy = trainer.strategy
        self._training = training
        self._averaged = averaged
        self._others = others
        self._folder: Path | None = None  # of the checkpoint that is being saved
        self._is_keeper = False  # whether this is the first process on its disk
        self._has_warned = False
        self._removed: list[str] = []  # checkpoints that rank 0 removed since its last broadcast
        replaced.add(trainer, "save_checkpoint", self._save)
        replaced.add(self.strategy, "save_checkpoint", self._write)
        replaced.add(self.strategy, "remove_checkpoint", self._remove)

    def _save(
        self,
        save: Callable[..., None],
        filepath: Any,
        weights_only: bool | None = None,
        storage_options: Any = None,
    ) -> None:
        """Save a checkpoint of the averaged model, and each worker's state next to it.

        `save` is the original `trainer.save_checkpoint`, which receives the other arguments. Worker
        states are omitted with `weights_only` and in multi-site runs. After an error or a SLURM
        signal, only the first worker's model is saved.
        """
        path = os.fspath(filepath)
        # After an error or a SLURM signal, the workers may be at different steps.
        if self._trainer.interrupted or os.path.basename(path).startswith("hpc_ckpt_"):
            warn("The workers cannot average now, so %s has the first worker's model.", path)
            save(path, weights_only, storage_options)
            return
        # A name that contains a metric may differ between ranks.
        path = self.sync_with_rank_zero(path)
        with self._averaged():
            try:
                if not weights_only and self._training.site is None:
                    self._save_workers(path)
                save(path, weights_only, storage_options)  # ends with a barrier
                if self._is_keeper and _is_local(path):
                    _remove_workers(path, keep=self._folder)
            finally:
                self._folder = None

    def _save_workers(self, path: str) -> None:
        """Save each worker's state in a new folder next to the checkpoint file `path`.

        If `path` is a URL, only log a warning.
        """
        if not _is_local(path):
            if self._trainer.is_global_zero and not self._has_warned:
                warn(
                    "Worker states can be saved only to a file system, so %s has only their mean. A"
                    " run that resumes from it is not exactly the same.",
                    path,
                )
            self._has_warned = True
            return
        name = self.strategy.broadcast(f"{Path(path).name}-{secrets.token_hex(4)}")
        self._folder = folder = Path(path).parent / FOLDER / name
        self._training.save(folder, self._others)
        found = find(folder)
        self._is_keeper = found is not None and self._trainer.global_rank in found[1]["keepers"]

    def _write(
        self,
        write: Callable[..., None],
        checkpoint: dict[str, Any],
        filepath: Any,
        storage_options: Any = None,
    ) -> None:
        """Write the checkpoint file, with the name of the folder of worker states added to it.

        `write` is the strategy's original `save_checkpoint`. If the machines share no file system,
        the first process on each disk writes its own copy.
        """
        if self._folder is not None:
            checkpoint[KEY] = self._folder.name
            if self._is_keeper and not self._trainer.is_global_zero:
                write = self.strategy.checkpoint_io.save_checkpoint
        write(checkpoint, filepath, storage_options=storage_options)

    def _remove(self, remove: Callable[[Any], None], filepath: Any) -> None:
        """Remove a checkpoint file and its worker states from the disk of rank 0.

        `remove` is the strategy's original `remove_checkpoint`. Copies on other machines' disks are
        removed by the next `sync_with_rank_zero`.
        """
        remove(filepath)
        if self._trainer.is_global_zero and _is_local(path := os.fspath(filepath)):
            _remove_workers(path)
            self._removed.append(path)

    def sync_with_rank_zero(self, path: str = "") -> str:
        """Delete the other machines' copies of the checkpoints that rank 0 has deleted.

        All processes must call this method. It returns the `path` that rank 0 has passed.
        """
        path, removed = self.strategy.broadcast((path, self._removed))
        self._removed = []
        if self._is_keeper and not self._trainer.is_global_zero:
            for file in removed:
                self.strategy.checkpoint_io.remove_checkpoint(file)
                _remove_workers(file)
        return path


def _is_local(path: str) -> bool:
    return "://" not in path


def _remove_workers(path: str, keep: Path | None = None) -> None:
    """Remove the folders of worker states that belong to the checkpoint `path`, except `keep`."""
    file = Path(path)
    for folder in (file.parent / FOLDER).glob(f"{glob.escape(file.name)}-{'[0-9a-f]' * 8}"):
        if folder != keep:
            shutil.rmtree(folder, ignore_errors=True)
