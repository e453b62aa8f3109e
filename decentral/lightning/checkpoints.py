"""The workers' states beside a checkpoint of Lightning, whose file has the mean.

    checkpoints/last.ckpt                        names its folder
    checkpoints/decentral/last.ckpt-3f9ac10d/    as `decentral.save` writes it

The folder comes first, then the file, and then older folders go. So a file always has its own
workers, also if it is a link or was renamed. The first process on each disk writes the file.
"""

import glob
import logging
import os
import secrets
import shutil
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from decentral.wrapper.replaced import Replaced
from decentral.wrapper.saving.folder import FOLDER, find
from decentral.wrapper.trainers.training import Training

log = logging.getLogger(__name__)

KEY = "decentral_workers"  # in the file


def folder_of(path: Any, name: str | None) -> Path | None:
    """Where the workers of the checkpoint at `path` should be. name: what the file has as KEY."""
    if path is None:
        return None
    file = Path(os.path.realpath(path))
    return file.parent / FOLDER / (name or file.name)


class Checkpoints:
    """Takes over how `trainer` saves and removes checkpoints.

    averaged: makes a block in which the model is the mean.
    others: objects of which each process saves its own state.
    """

    def __init__(
        self,
        trainer: Any,
        training: Training,
        replaced: Replaced,
        averaged: Callable[[], AbstractContextManager[None]],
        others: Mapping[str, Any],
    ):
        self._trainer, self.strategy, self._training = trainer, trainer.strategy, training
        self._averaged, self._others = averaged, others
        self._folder: Path | None = None  # of the checkpoint that is being saved
        self._is_keeper = self._has_warned = False
        self._removed: list[str] = []  # by rank 0, since it has last told the others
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
        path = os.fspath(filepath)
        # After an error, or a signal of SLURM, workers may be at different steps.
        if self._trainer.interrupted or os.path.basename(path).startswith("hpc_ckpt_"):
            log.warning("The workers cannot average now, so %s has the model of the first.", path)
            save(path, weights_only, storage_options)
            return
        path = self.follow_first(path)  # a name with a metric in it may differ between ranks
        with self._averaged():
            try:
                if not weights_only and self._training.site is None:
                    self._save_workers(path)
                save(path, weights_only, storage_options)  # it ends with a barrier
                if self._is_keeper and _is_local(path):
                    _remove_workers(path, but=self._folder)
            finally:
                self._folder = None

    def _save_workers(self, path: str) -> None:
        if not _is_local(path):
            if self._trainer.is_global_zero and not self._has_warned:
                log.warning(
                    "Workers save their own states only on a disk, so %s has their mean alone. A"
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
        if self._folder is not None:
            checkpoint[KEY] = self._folder.name
            if self._is_keeper and not self._trainer.is_global_zero:
                write = self.strategy.checkpoint_io.save_checkpoint
        write(checkpoint, filepath, storage_options=storage_options)

    def _remove(self, remove: Callable[[Any], None], filepath: Any) -> None:
        """Rank 0 decides, as in Lightning. Other disks follow at the next checkpoint."""
        remove(filepath)
        if self._trainer.is_global_zero and _is_local(path := os.fspath(filepath)):
            _remove_workers(path)
            self._removed.append(path)

    def follow_first(self, path: str = "") -> str:
        """Remove what rank 0 has removed, and return its `path`. All processes must call this."""
        (path, removed), self._removed = self.strategy.broadcast((path, self._removed)), []
        for each in removed if self._is_keeper and not self._trainer.is_global_zero else ():
            self.strategy.checkpoint_io.remove_checkpoint(each)
            _remove_workers(each)
        return path


def _is_local(path: str) -> bool:
    return "://" not in path


def _remove_workers(path: str, but: Path | None = None) -> None:
    file = Path(path)
    for folder in (file.parent / FOLDER).glob(f"{glob.escape(file.name)}-{'[0-9a-f]' * 8}"):
        if folder != but:
            shutil.rmtree(folder, ignore_errors=True)
