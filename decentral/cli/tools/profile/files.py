"""Tracks the files that a profiled script writes or removes, and backs up their old contents.

An audit hook sees the files that Python opens. torch.save and safetensors open files in compiled
code, so they are patched too. Other compiled code and other processes are not seen.
"""

import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from pathlib import Path
from typing import Any
from unittest.mock import patch

import safetensors.torch
import torch
from torch.utils.data import get_worker_info

CACHE_FOLDERS = {"__pycache__", ".cache", ".triton"}
# Maximum total size of the backups of edited files. By default, `np.memmap` opens data for editing.
MAX_EDITED_BYTES = 2**26
SMALL_BYTES = 2**20  # a smaller file is copied in any case


class Files:
    """The absolute paths of the files that the script has created, changed or removed so far.

    Attributes:
        backup: The folder with the earlier versions of replaced and removed files, if there are
            any. Each process has its own, because it cannot know what the others have written.
    """

    def __init__(self) -> None:
        self._written: dict[Path, bool] = {}  # path -> whether it existed before
        self._removed: set[Path] = set()
        self._new_folders: set[Path] = set()
        self._is_watching = False
        self._folder = Path.cwd()
        self._copied: set[Path] = set()
        self._edited_bytes = 0
        self.backup: Path | None = None

    @property
    def created(self) -> list[Path]:
        return self._outputs(existed=False)

    @property
    def changed(self) -> list[Path]:
        return self._outputs(existed=True)

    @property
    def removed(self) -> list[Path]:
        return sorted(p for p in self._removed if self._is_output(p) and not p.exists())

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Track file operations inside the `with` block."""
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
        """Wrap a function such as `torch.save`, so that each call records the file it writes.

        Args:
            save: A function whose second argument is the file.
            name: The name of that argument, for calls that pass it by keyword.
        """

        @wraps(save)
        def watched(*args: Any, **kwargs: Any) -> Any:
            self._record_write(args[1] if args[1:] else kwargs.get(name))
            return save(*args, **kwargs)

        return watched

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Record the file or folder that a Python audit event writes, creates or removes."""
        if not self._is_watching:
            return
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            path = _absolute(arguments[0])
            if path is not None and not path.is_dir():  # `tempfile` passes a folder to `open`
                self._record_open(path, arguments[2])
        elif event == "os.mkdir":
            path = _absolute(arguments[0])
            if path is not None and not path.exists():
                self._new_folders.add(path)
        elif event == "os.rename":
            self._record_removal(arguments[0])
            self._record_write(arguments[1])
        elif event == "shutil.rmtree" or (event == "os.remove" and arguments[1] == -1):
            self._record_removal(arguments[0])

    def _record_open(self, path: Path, flags: int) -> None:
        """Record that `path` is opened for writing with `flags`, and back it up if necessary."""
        self._record_write(path, replaces=bool(flags & os.O_TRUNC))
        is_edit = not flags & (os.O_TRUNC | os.O_APPEND) and path.is_file()
        # A DataLoader's processes would copy the data again in each epoch.
        if not is_edit or self._is_new(path) or get_worker_info() is not None:
            return
        size = path.stat().st_size
        fits = size < SMALL_BYTES or self._edited_bytes + size <= MAX_EDITED_BYTES
        if fits and path not in self._copied and self._is_output(path):
            self._edited_bytes += size
            self._back_up(path)

    def _record_removal(self, file: Any) -> None:
        """Record that the file or folder `file` is about to be removed, and copy it."""
        path = _absolute(file)
        if path is None:
            return
        if self._is_backup(path):
            raise PermissionError(
                f"the script must not remove {path}, where profile keeps an earlier version of your"
                " files; give the script a new output folder, and let it clean up only that"
            )
        if path.exists() and not self._is_new(path):
            self._back_up(path)
            self._removed.add(path)

    def _record_write(self, file: Any, replaces: bool = True) -> None:
        """Record that `file` is about to be written. Back it up if the write `replaces` it."""
        path = _absolute(file)
        if path is not None:
            self._written.setdefault(path, path.exists() or path in self._removed)
            if replaces and not self._is_new(path):
                self._back_up(path)

    def _back_up(self, path: Path) -> None:
        """Copy the user's file or folder into `backup`, unless an earlier version is there."""
        if path in self._copied or not self._is_output(path):
            return
        self._copied.add(path)
        with suppress(FileNotFoundError):  # another process has removed it, and has a copy
            if path.is_dir(follow_symlinks=False):
                for child in path.iterdir():
                    self._back_up(child)
            elif path.is_file() and path.stat().st_size:  # lock files are empty
                if self.backup is None:
                    parent = self._folder if os.access(self._folder, os.W_OK) else None
                    self.backup = Path(tempfile.mkdtemp(prefix="before-profile-", dir=parent))
                root = self._folder if path.is_relative_to(self._folder) else path.anchor
                copy = self.backup / path.relative_to(root)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(path, f"{copy}.bak")  # the script may search for `*.pt`

    def _is_backup(self, path: Path) -> bool:
        return self.backup is not None and path.is_relative_to(self.backup)

    def _is_new(self, path: Path) -> bool:
        """Return whether the script has created `path` or one of its parent folders."""
        in_new_folder = not self._new_folders.isdisjoint([path, *path.parents])
        return in_new_folder or self._written.get(path) is False

    def _outputs(self, existed: bool) -> list[Path]:
        """Return the remaining written outputs, sorted: old ones if `existed`, or else new ones."""
        paths = [path for path in self._written if self._written[path] == existed]
        return sorted(p for p in paths if self._is_output(p) and (p.is_file() or p.is_dir()))

    def _is_output(self, path: Path) -> bool:
        """Return False for caches, system files and the backup, and True for any other `path`."""
        if self._is_backup(path):
            return False
        if path.is_relative_to(self._folder):
            return CACHE_FOLDERS.isdisjoint(path.relative_to(self._folder).parts)
        is_compiler_cache = str(path).startswith(
            os.path.join(tempfile.gettempdir(), "torchinductor")
        )
        is_system_file = path.parts[1] in ("dev", "proc", "sys")
        return CACHE_FOLDERS.isdisjoint(path.parts) and not is_compiler_cache and not is_system_file


def _absolute(file: Any) -> Path | None:
    """Return the absolute path of `file`, or None for a file object or descriptor."""
    is_path = isinstance(file, str | bytes | os.PathLike)
    return Path(os.path.abspath(os.fsdecode(file))) if is_path else None
