"""Tells a user whose disk is full how much room the earlier runs take.

engines/checkpoints/earlier_runs.py creates their folders. Nothing deletes these folders, and the
user may not know that they exist.
"""

import errno
import os
import re
from contextlib import suppress
from pathlib import Path

from decentral.utils.units import written

DISK_FULL = (errno.ENOSPC, errno.EDQUOT)
EARLIER_RUN = re.compile(r"earlier-\d+")
MAX_NAMES = 3  # of the folders that a message lists one by one


def earlier_folders(parent: Path) -> list[Path]:
    """List the folders `earlier-N` in `parent` by their numbers, without symbolic links."""
    try:
        folders = [path for path in parent.iterdir() if EARLIER_RUN.fullmatch(path.name)]
    except OSError:
        return []
    folders = [path for path in folders if os.path.isdir(path) and not os.path.islink(path)]
    return sorted(folders, key=lambda path: int(path.name.removeprefix("earlier-")))


def earlier_runs_note(*parents: Path) -> str:
    """Return a suffix for a message, with the earlier runs in `parents` and their size, or ""."""
    note = ""
    for parent in parents:
        folders = earlier_folders(parent)
        if not folders:
            continue
        names = [folder.name for folder in folders]
        if len(names) > MAX_NAMES:
            names = [names[0], "...", names[-1]]
        size = written(_total_bytes(folders), "bytes", 3)
        note += f" (earlier runs take {size} in {parent}: {', '.join(names)})"
    return note


def note_if_full(error: BaseException, *parents: Path) -> str:
    """Return `earlier_runs_note` if a full disk or a quota has caused `error`, and otherwise ""."""
    # torch.save turns an OSError into a RuntimeError.
    cause = error if isinstance(error, OSError) else error.__context__
    if isinstance(cause, OSError) and cause.errno in DISK_FULL:
        return earlier_runs_note(*parents)
    return ""


def _total_bytes(folders: list[Path]) -> int:
    total = 0
    for folder in folders:
        for parent, _, names in os.walk(folder):
            for name in names:
                with suppress(OSError):  # the user may be deleting the folder
                    total += os.lstat(os.path.join(parent, name)).st_size
    return total
