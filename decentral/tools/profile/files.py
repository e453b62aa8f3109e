"""Notices the files that a script writes or removes, so that nobody takes them for a training's.

Python tells an audit hook what it opens. torch.save and safetensors open files without Python, so
they are watched too. Other compiled code and other processes are not seen.
"""

import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from typing import Any
from unittest.mock import patch

import safetensors.torch
import torch

NO_OUTPUT = {"__pycache__", ".cache", ".triton"}  # names of folders


class Files:
    """What the script has done to files so far, by their absolute paths."""

    def __init__(self) -> None:
        self._written: dict[Path, bool] = {}  # whether each was there before
        self._removed: set[Path] = set()
        self._new_folders: set[Path] = set()
        self._is_watching = False
        self._folder = Path.cwd()

    @property
    def created(self) -> list[Path]:
        return self._outputs([path for path, was in self._written.items() if not was])

    @property
    def changed(self) -> list[Path]:
        return self._outputs([path for path, was in self._written.items() if was])

    @property
    def removed(self) -> list[Path]:
        return sorted(p for p in self._removed if self._is_output(p) and not p.exists())

    @contextmanager
    def watching(self) -> Iterator[None]:
        sys.addaudithook(self._audit)  # which cannot be removed
        save_file = self._watched(safetensors.torch.save_file, "filename")
        with (
            patch.object(torch, "save", self._watched(torch.save, "f")),
            patch.object(safetensors.torch, "save_file", save_file),
        ):
            self._is_watching = True
            try:
                yield
            finally:
                self._is_watching = False

    def _watched(self, save: Callable[..., Any], name: str) -> Callable[..., Any]:
        """`save`, whose second argument has this name and is a file."""

        @wraps(save)
        def watched(*args: Any, **kwargs: Any) -> Any:
            self._write(args[1] if args[1:] else kwargs.get(name))
            return save(*args, **kwargs)

        return watched

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._is_watching:
            return
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            self._write(arguments[0])
        elif event == "os.mkdir":
            path = _absolute(arguments[0])
            if path is not None and not path.exists():
                self._new_folders.add(path)
        elif event == "os.rename":
            self._write(arguments[1])
        elif event == "shutil.rmtree" or (event == "os.remove" and arguments[1] == -1):
            path = _absolute(arguments[0])
            if path is not None and path.exists() and not self._is_new(path):
                self._removed.add(path)

    def _write(self, file: Any) -> None:
        path = _absolute(file)
        if path is not None and path not in self._written:
            self._written[path] = path.exists() or path in self._removed

    def _is_new(self, path: Path) -> bool:
        """Whether the script itself has made it, or a folder that it is in."""
        in_new_folder = not self._new_folders.isdisjoint([path, *path.parents])
        return in_new_folder or self._written.get(path) is False

    def _outputs(self, paths: list[Path]) -> list[Path]:
        return sorted(p for p in paths if self._is_output(p) and (p.is_file() or p.is_dir()))

    def _is_output(self, path: Path) -> bool:
        if path.is_relative_to(self._folder):
            return NO_OUTPUT.isdisjoint(path.relative_to(self._folder).parts)
        of_compiler = str(path).startswith(os.path.join(tempfile.gettempdir(), "torchinductor"))
        of_system = path.parts[1] in ("dev", "proc", "sys")
        return NO_OUTPUT.isdisjoint(path.parts) and not of_compiler and not of_system


def _absolute(file: Any) -> Path | None:
    """None for what is open already."""
    is_path = isinstance(file, str | bytes | os.PathLike)
    return Path(os.path.abspath(os.fsdecode(file))) if is_path else None
