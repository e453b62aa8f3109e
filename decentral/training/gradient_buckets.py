"""Groups parameters into gradient buckets, and reports when a backward pass has finished each."""

from collections.abc import Sequence

BUCKETS = 8  # for models between BUCKETS * MIN_BUCKET_BYTES and BUCKETS * MAX_BUCKET_BYTES
MIN_BUCKET_BYTES = 2**18  # at 10 Gbit/s, starting a smaller message takes longer than sending it
MAX_BUCKET_BYTES = 25 * 2**20  # as in DDP


def bucket_bytes(model_bytes: float) -> float:
    """Return the size at which a bucket of a model is full."""
    return min(max(model_bytes / BUCKETS, MIN_BUCKET_BYTES), MAX_BUCKET_BYTES)


def split_buckets(sizes: Sequence[int], full: float | None = None) -> list[slice]:
    """Group consecutive parameters, beginning with the last, as the backward pass usually does.

    Args:
        sizes: The bytes of each parameter.
        full: The size at which a bucket is full. Defaults to `bucket_bytes`.

    Returns:
        For each bucket, the indices of its parameters.
    """
    full = full or bucket_bytes(sum(sizes))
    buckets, stop, size = [], len(sizes), 0
    for start in reversed(range(len(sizes))):
        size += sizes[start]
        if size >= full or start == 0:
            buckets.append(slice(start, stop))
            stop, size = start, 0
    return buckets
