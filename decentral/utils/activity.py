"""Counts how often this process reads data or writes a block of a state.

Training, evaluations, the replay of a stream and checkpoints all do so. A worker whose count grows
does not hang, however long its work takes.
"""

from ctypes import c_int64

_count = c_int64()


def note_activity() -> None:
    """Count one batch, one sample of a stream, or one written block."""
    _count.value += 1


def activity() -> int:
    """Return the count so far."""
    return _count.value


def share_activity(count: c_int64) -> None:
    """Count in `count` from now on, which is in memory that another process can read."""
    global _count
    _count = count
