"""Decides when memory is freed: that of a step is kept for the next, and that of a run is not."""

import ctypes
import gc
import sys

import psutil

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # malloc.h
KEPT_BYTES = 2**28  # two of the simulator's largest passes
MAX_GARBAGE_BYTES = 2**25

_bytes_after_collection = 0  # the smallest size of this process since `collect_finished_runs` ran


def keep_freed_memory() -> None:
    """Make glibc keep the memory that torch frees for the next step. Do nothing without glibc.

    Otherwise every page causes a page fault in every step: glibc returns free memory above
    M_TRIM_THRESHOLD to the system, as well as all blocks larger than M_MMAP_THRESHOLD, which is at
    most 32 MiB (malloc.c). This cannot be undone, so call it only in decentral's own processes.
    """
    if sys.platform == "linux":
        set_option = getattr(ctypes.CDLL(None), "mallopt", None)  # musl has none
        if set_option is not None:
            set_option(M_TRIM_THRESHOLD, KEPT_BYTES)
            set_option(M_MMAP_THRESHOLD, 2**25)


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
