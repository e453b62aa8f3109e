"""The random bits from which step rules draw: see `Replica.key` and `Replica.shared_key`."""

from torch import Tensor

from decentral.counter_random import hash64

_METHODS = int.from_bytes(b"methods", "little")  # apart from other uses of the same seed
_SHARED = int.from_bytes(b"shared", "little")


def worker_keys(seed: int, workers: Tensor) -> Tensor:
    """Random bits of each worker, int64 of the shape of `workers`, for methods that draw."""
    return hash64(_METHODS, seed, workers)


def common_key(seed: int) -> Tensor:
    """Random bits that all workers have in common, int64."""
    return hash64(_SHARED, seed)
