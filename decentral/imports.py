"""Faster imports, for processes whose start somebody waits for."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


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
