"""Counts how often this process reads data or writes a block of a state.

Training, evaluations, the replay of a stream and checkpoints all do so. A worker whose count grows
does not hang, however long its work takes.
"""

_count = 0


def note_activity() -> None:
    """Count one batch, one sample of a stream, or one written block."""
    global _count
    _count += 1


def activity() -> int:
    """Return the count so far."""
    return _count
