"""Speeds up imports, and tells users how to install a missing package."""

import gc
import multiprocessing
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from types import ModuleType

from decentral.utils.quoting import shell_words


def lazy_modules(package: str, *names: str) -> Callable[[str], ModuleType]:
    """Return a `__getattr__` for `package` that imports its modules `names` on first use."""

    def find(name: str) -> ModuleType:
        if name not in names:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return import_module(f"{package}.{name}")

    return find


@contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Disable garbage collection, which slows importing torch by a fifth and frees very little."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if not gc.get_freeze_count():
            # Move all objects to the oldest generation, so that the next collections skip them.
            gc.freeze()
            gc.unfreeze()
        if was_enabled:
            gc.enable()


def install_command(extra: str) -> str:
    """Return the pip command that installs the optional dependencies `extra`, such as "plot".

    The command lists the packages instead of `decentral[extra]`, so that pip does not look for
    decentral on the package index.
    """
    return shell_words(sys.executable, "-m", "pip", "install", *_requirements(extra))


def _requirements(extra: str) -> list[str]:
    """Return the arguments of `pip install` for the packages of `extra`."""
    from importlib import metadata  # slow to import

    try:
        lines = metadata.requires("decentral") or []
    except metadata.PackageNotFoundError:  # a checkout that is on the path but not installed
        return ["-e", f"{Path(__file__).parents[2]}[{extra}]"]
    # An extra that refers to another extra was expanded into its packages at build time.
    pairs = (line.partition(";") for line in lines)
    return [name.strip() for name, _, marker in pairs if f"extra == '{extra}'" in marker]


def preload_torch() -> None:
    """Let a DataLoader's processes start with torch, instead of importing it in every epoch."""
    multiprocessing.set_forkserver_preload(["__main__", "torch"])


def can_reconfigure_nccl() -> bool:
    """Return whether torch has the experimental interface with which workers reconnect NCCL."""
    from torch.distributed import distributed_c10d  # slow to import

    return hasattr(distributed_c10d, "ReconfigureOptions")
