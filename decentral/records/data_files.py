"""The data files that a config names: graphs, texts, images, and what own functions read.

Their content decides the result of a run, and their place does not. So a sweep knows its finished
runs by the content of these files, and a run that is resumed needs the same content.
"""

import hashlib
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.records.run_directory import open_file

BLOCK = 2**20  # bytes that are read at a time
MAX_READ = 2**32  # bytes: of more than that, only names and sizes count, or reading takes minutes


def replace(value: Any, by: Callable[[str], str], is_own: bool = False) -> Any:
    """A dumped config, or a part of it, with `by(path)` in the place of each path.

    Paths are absolute, as `load` makes them, except in options of the user's own functions. There
    (`is_own`) every text counts that is the path of a file or folder.
    """
    if isinstance(value, Mapping):
        is_own = is_own or ":" in str(value.get("name"))
        return {key: replace(item, by, is_own) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [replace(item, by, is_own) for item in value]
    if not isinstance(value, str):
        return value
    return by(value) if os.path.isabs(value) or (is_own and os.path.exists(value)) else value


def paths(config: Config) -> list[str]:
    """The paths in a config."""
    found: dict[str, str] = {}
    replace(config.model_dump(), lambda path: found.setdefault(path, path))
    return list(found)


def contents(config: Config) -> dict[str, str]:
    """The `content` of all files that decide the result of a run, by path."""
    found: dict[str, str] = {}
    chosen = config.model_dump(include={"task", "topology", "algorithm"})
    replace(chosen, lambda path: found.setdefault(path, content(path)))
    return found


def of_own_code(config: Config) -> list[str]:
    """The paths among `contents` that the user's own functions get. These may write there."""
    found: dict[str, str] = {}
    for section in config.model_dump(include={"task", "topology", "algorithm"}).values():
        if section is not None and ":" in str(section.get("name")):
            replace(section, lambda path: found.setdefault(path, path))
    return list(found)


def check_unchanged(before: Mapping[str, str], config: Config) -> dict[str, str]:
    """Verify that the files of a resumed run have the content that they had at its start.

    Args:
        before: the `contents` that the run has recorded.
        config: the config of the resumed run, which may name other paths.

    Returns:
        For each path, the first recorded path with the same content. Configs that are equal after
        this replacement differ only in where their files are.

    Raises:
        UserError: if a recorded file is missing or has changed.
    """
    now = contents(config)
    for path, found in now.items():
        if before.get(path, found) == found:
            continue
        told = "has changed since this run began; restore it, or start a new run"
        if not os.path.exists(path):
            key = _key_of(path, config.model_dump()) or "KEY"
            told = f"does not exist; if it has moved, add {key}=NEW_PATH"
        raise UserError(f"{path} {told}", "--resume")
    first = {found: path for path, found in reversed([*before.items()])}
    return {path: first.get(found, path) for path, found in (now | dict(before)).items()}


def _key_of(path: str, section: Mapping[str, Any]) -> str | None:
    """Return the dotted key whose value is `path`, or None if the path is inside a list."""
    for key, value in section.items():
        if value == path:
            return key
        if isinstance(value, Mapping) and (inner := _key_of(path, value)):
            return f"{key}.{inner}"
    return None


def marks(paths: Iterable[str]) -> dict[str, int]:
    """For each path, a number that changes when one of its files is written. It reads none."""
    found = {}
    for path in paths:
        with suppress(OSError):
            about = ((file, os.stat(file)) for file in _files(path))
            found[path] = hash(tuple((file, s.st_size, s.st_mtime_ns) for file, s in about))
    return found


def content(path: str) -> str:
    """A hash of a file, or of all files in a folder; the path itself if it cannot be read."""
    digest = hashlib.sha256()
    try:
        files = [*_files(path)]
        sizes = [os.path.getsize(file) for file in files]
        if sum(sizes) > MAX_READ:
            names = [os.path.relpath(file, path) for file in files]
            digest.update(repr([*zip(names, sizes, strict=True)]).encode())
            return f"sizes:{digest.hexdigest()}"
        for file in files:
            digest.update(f"{os.path.relpath(file, path)}\0".encode(errors="surrogateescape"))
            with open_file(Path(file), sys.maxsize) as stream:
                while block := stream.read(BLOCK):
                    digest.update(block)
            digest.update(b"\0")
    except OSError:
        return path
    return f"sha256:{digest.hexdigest()}"


def _files(path: str) -> Iterator[str]:
    """The path, or in a folder the files at any depth, without hidden ones."""
    if not os.path.isdir(path):
        yield path
    for folder, below, names in os.walk(path):
        below[:] = sorted(name for name in below if not name.startswith("."))
        yield from (os.path.join(folder, name) for name in sorted(names) if name[0] != ".")
