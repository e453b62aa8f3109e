"""Counts how often this process reads data.

Training, evaluations, diagnostics and the replay of a stream all read data. So a worker whose count
grows does not hang, however long its work takes.
"""

_count = 0


def note_read() -> None:
    """Count one batch, or one sample of a stream."""
    global _count
    _count += 1


def reads() -> int:
    """Return the number of reads so far."""
    return _count
