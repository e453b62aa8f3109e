"""Reads the folder `code/`, in which a run kept a copy of the user's code up to release 0.15.

Its files are only hashed, and never imported.
"""

import fnmatch
import glob
import os
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO

from decentral.utils.masking import MASK

FOLDER = "code"
ARCHIVED_FILE = re.compile(rf"{FOLDER}(/\w[\w .-]*)+")  # in the run.zip of a checkpoint
MAX_FILES = 1000


def read(directory: Path, open_file: Callable[[Path], IO[bytes]]) -> dict[str, str]:
    """Return the text of each readable file in a run's copy, by its relative path."""
    top = directory / FOLDER
    texts = {}
    for folder, _, files in () if top.is_symlink() else os.walk(top):
        for name in sorted(files)[: MAX_FILES - len(texts)]:
            path = Path(folder, name)
            with suppress(OSError, ValueError), open_file(path) as file:
                texts[path.relative_to(top).as_posix()] = file.read().decode()
    return texts


def unmasked(copies: Mapping[str, str], sources: Mapping[str, str]) -> dict[str, str]:
    """Put the secrets of today's `sources` back into their `copies`, so that both hash alike."""
    texts = {}
    for path, copy in copies.items():
        candidates = sources.get(path, "").split("\n")
        lines = copy.split("\n")
        for number, line in enumerate(lines):
            if MASK not in line or line in candidates:
                continue
            pattern = glob.escape(line).replace(glob.escape(MASK), "*")
            if matches := fnmatch.filter(candidates, pattern):
                lines[number] = matches[0]
                candidates.remove(matches[0])
        texts[path] = "\n".join(lines)
    return texts
