"""Find and hash the data files that a config refers to, such as graphs, texts and images.

The result of a run depends on the content of these files, not on their location. A sweep therefore
identifies finished runs by the content, and resuming a run requires the same content.
"""

import hashlib
import math
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.records.run_directory import open_file
from decentral.utils.masking import masked

BLOCK = 2**20  # bytes per read
MAX_READ = 2**32  # above this many bytes, hash names, sizes and samples; reading would take minutes
SAMPLES, SAMPLE_BYTES = 1024, 2**16


def replace(value: Any, by: Callable[[str], str], is_custom: bool = False) -> Any:
    """Return a copy of `value` with each file path replaced by `by(path)`.

    `value` is a dumped config or a part of it, and every absolute path in it is replaced. In the
    options of a user's function (`is_custom`), so are relative paths of existing files and folders.
    """
    if isinstance(value, Mapping):
        is_custom = is_custom or ":" in str(value.get("name"))
        return {key: replace(item, by, is_custom) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [replace(item, by, is_custom) for item in value]
    if not isinstance(value, str):
        return value
    return by(value) if os.path.isabs(value) or (is_custom and os.path.exists(value)) else value


def paths(config: Config) -> list[str]:
    """Return the distinct paths in a config."""
    return _paths_in(masked(config.model_dump()))


def contents(config: Config) -> dict[str, str]:
    """Return the content hash of each file that affects the result of a run, by path."""
    return {path: content(path) for path in _paths_in(_sections(config))}


def of_own_code(config: Config) -> list[str]:
    """Return the paths that the config passes to user-defined functions as options."""
    sections = filter(None, _sections(config).values())
    return _paths_in([section for section in sections if ":" in str(section.get("name"))])


def _paths_in(value: Any) -> list[str]:
    """Return the distinct paths that `replace` finds in `value`."""
    seen: dict[str, str] = {}
    replace(value, lambda path: seen.setdefault(path, path))
    return list(seen)


def _sections(config: Config) -> dict[str, Any]:
    """Dump the sections that may name data. A secret may begin with a slash, but is no path."""
    return masked(config.model_dump(include={"task", "topology", "algorithm"}))


def check_unchanged(before: Mapping[str, str], config: Config) -> dict[str, str]:
    """Verify that the files of a resumed run still have the content that they had at its start.

    `before` holds the content hash of each path at the start. `config` may use different paths.

    Returns:
        A mapping from each old or new path to the first recorded path with the same content.
        Applying it makes two configs equal if they differ only in the location of their files.

    Raises:
        UserError: If a recorded file is missing or has changed.
    """
    now = contents(config)
    # Up to 0.14, the hash of large data lacked its last part, which is that of the samples.
    completed = {digest.rpartition(":")[0]: digest for digest in now.values()}
    before = {path: completed.get(digest, digest) for path, digest in before.items()}
    for path, digest in now.items():
        if before.get(path, digest) == digest:
            continue
        problem = "has changed since this run began; restore it, or start a new run"
        if not os.path.exists(path):
            key = _key_of(path, config.model_dump()) or "KEY"
            problem = f"does not exist; if it has moved, add {key}=NEW_PATH"
        raise UserError(f"{path} {problem}", "--resume")
    first = {digest: path for path, digest in reversed([*before.items()])}
    return {path: first.get(digest, path) for path, digest in (now | dict(before)).items()}


def _key_of(path: str, section: Mapping[str, Any]) -> str | None:
    """Return the dotted key in `section` whose value is `path`, or None. Lists are not searched."""
    for key, value in section.items():
        if value == path:
            return key
        if isinstance(value, Mapping) and (inner := _key_of(path, value)):
            return f"{key}.{inner}"
    return None


def marks(paths: Iterable[str]) -> dict[str, int]:
    """Return a fingerprint of file sizes and modification times for each path, to detect writes."""
    fingerprints = {}
    for path in paths:
        with suppress(OSError):
            stats = ((file, os.stat(file)) for file in _files(path))
            fingerprints[path] = hash(tuple((file, s.st_size, s.st_mtime_ns) for file, s in stats))
    return fingerprints


def content(path: str) -> str:
    """Return a hash of a file or of all files in a folder, or `path` itself if it is unreadable."""
    digest = hashlib.sha256()
    try:
        files = [*_files(path)]
        sizes = [os.path.getsize(file) for file in files]
        if sum(sizes) > MAX_READ:
            names = [os.path.relpath(file, path) for file in files]
            digest.update(repr([*zip(names, sizes, strict=True)]).encode())
            return f"sizes:{digest.hexdigest()}:{_hash_of_samples(files)}"
        for file in files:
            digest.update(f"{os.path.relpath(file, path)}\0".encode(errors="surrogateescape"))
            with open_file(Path(file), sys.maxsize) as stream:
                while block := stream.read(BLOCK):
                    digest.update(block)
            digest.update(b"\0")
    except OSError:
        return path
    return f"sha256:{digest.hexdigest()}"


def _hash_of_samples(files: list[str]) -> str:
    """Hash evenly spaced blocks, including the first and the last, of evenly spaced `files`."""
    digest = hashlib.sha256()
    chosen = files[:: math.ceil(len(files) / SAMPLES)]
    gaps = SAMPLES // len(chosen)  # between the blocks of one file
    for file in chosen:
        last = max(0, os.path.getsize(file) - SAMPLE_BYTES)
        with open_file(Path(file), sys.maxsize) as stream:
            for index in range(gaps + 1):
                stream.seek(last * index // gaps)
                digest.update(stream.read(SAMPLE_BYTES))
    return digest.hexdigest()


def _files(path: str) -> Iterator[str]:
    """Yield `path` if it is a file, or else all non-hidden files below it, recursively."""
    if not os.path.isdir(path):
        yield path
    for folder, subfolders, names in os.walk(path):
        subfolders[:] = sorted(name for name in subfolders if not name.startswith("."))
        yield from (os.path.join(folder, name) for name in sorted(names) if name[0] != ".")
