"""Decides when memory is freed: that of a step is kept for the next, and that of a run is not."""

import ctypes
import gc
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import psutil

from decentral.utils.resources import allowed_memory

M_TRIM_THRESHOLD, M_TOP_PAD, M_MMAP_THRESHOLD, M_MMAP_MAX = -1, -2, -3, -4  # malloc.h
KEEP_SMALL = {M_TRIM_THRESHOLD: 2**28, M_MMAP_THRESHOLD: 2**25}
KEEP_ALL = {M_TRIM_THRESHOLD: -1, M_TOP_PAD: 2**26, M_MMAP_MAX: 0}  # the pad keeps threads' heaps
# The values that glibc itself chooses once a process has freed a block of 32 MiB (malloc.c).
DEFAULTS = {M_TRIM_THRESHOLD: 2**26, M_TOP_PAD: 2**17, M_MMAP_THRESHOLD: 2**25, M_MMAP_MAX: 2**16}
MIN_ROOM = 32  # in stacked models; RelaySGD, the worst case, has needed 20
MAX_GARBAGE_BYTES = 2**25

_bytes_after_collection = 0  # the smallest size of this process since `collect_finished_runs` ran


def keep_freed_memory() -> None:
    """Make glibc keep the memory that torch frees for the next step. Do nothing without glibc.

    Otherwise every page causes a page fault in every step: glibc returns free memory above
    M_TRIM_THRESHOLD to the system, as well as all blocks larger than M_MMAP_THRESHOLD, which is at
    most 32 MiB (malloc.c). This cannot be undone, so call it only in decentral's own processes.
    """
    _set_options(KEEP_SMALL)


@contextmanager
def reusing_freed_memory(models_bytes: int) -> Iterator[None]:
    """Keep freed blocks of any size within the context, and return them to the system afterwards.

    A step rule's temporary tensors hold all simulated workers. Mapping their pages anew in each
    step takes several times as long as the arithmetic. Kept blocks fragment the heap, so nothing
    changes if the stacked models, of `models_bytes`, leave little room for that.
    """
    if MIN_ROOM * models_bytes > allowed_memory():
        yield
        return
    _set_options(KEEP_ALL)
    try:
        yield
    finally:
        _set_options(DEFAULTS)
        release_freed_memory()


def _set_options(options: dict[int, int]) -> None:
    """Configure glibc's allocator, unless the user has done so by an environment variable."""
    is_tuned = any(name.startswith(("MALLOC_T", "MALLOC_MMAP", "GLIBC_TUN")) for name in os.environ)
    if sys.platform != "linux" or is_tuned:
        return
    if set_option := getattr(ctypes.CDLL(None), "mallopt", None):  # musl has none
        for option, value in options.items():
            set_option(option, value)


def release_freed_memory() -> None:
    """Return the kept memory to the system, before something else needs much of it."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(0)


def collect_finished_runs(is_on_gpu: bool) -> None:
    """Free the workers of finished runs, which are in reference cycles.

    Python would do that only many runs later, because it counts objects and not bytes. A collection
    takes longer than a small run, so on a CPU it happens only if the process has grown.
    """
    global _bytes_after_collection
    size = psutil.Process().memory_info().rss
    if is_on_gpu or size > _bytes_after_collection + MAX_GARBAGE_BYTES:
        gc.collect()
        _bytes_after_collection = psutil.Process().memory_info().rss
    else:
        _bytes_after_collection = min(size, _bytes_after_collection)
