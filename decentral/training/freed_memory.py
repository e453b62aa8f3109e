"""Keeps the memory of one step for the next, so that the system need not map it again."""

import ctypes
import sys

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # malloc.h
KEPT_BYTES = 2**28  # two of the simulator's largest passes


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
