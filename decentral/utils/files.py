"""Writes a local file so that readers see either its old or its whole new content."""

import os
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO


@contextmanager
def atomic(path: Path, publish: Callable[[Path, Path], None] | None = None) -> Iterator[IO[bytes]]:
    """Yield a temporary binary file that is synced to disk and renamed to `path` on success.

    A symbolic link at `path` is replaced, not followed. With `publish=os.link`, an existing file
    is an error.
    """
    # Use a random name, so that nobody can plant a link there in advance.
    partial = path.with_name(f".{secrets.token_hex(8)}.partial")
    try:
        with open(partial, "xb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        (publish or os.replace)(partial, path)
    finally:
        partial.unlink(missing_ok=True)
