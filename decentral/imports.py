"""Makes imports faster, and tells users how to install a package that is missing."""

import gc
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Importing torch takes a fifth longer with garbage collection, which finds next to nothing."""
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if not gc.get_freeze_count():
            # This makes all objects old. As young ones, the next collections would look at them.
            gc.freeze()
            gc.unfreeze()
        if was_on:
            gc.enable()


def install_command(extra: str) -> str:
    """The command that installs the packages of one of decentral's extras for this Python.

    It does not name decentral itself, because pip may then ask the index for that name.
    """
    return shlex.join([sys.executable, "-m", "pip", "install", *_requirements(extra)])


def _requirements(extra: str) -> list[str]:
    from importlib import metadata  # slow to import

    try:
        lines = metadata.requires("decentral") or []
    except metadata.PackageNotFoundError:  # a checkout that is only on the path
        return ["-e", f"{Path(__file__).parents[1]}[{extra}]"]
    # The build has replaced an extra that names another one by the packages of that.
    pairs = (line.partition(";") for line in lines)
    return [name.strip() for name, _, marker in pairs if f"extra == '{extra}'" in marker]
