"""The random bits from which step rules draw: see `Replica.key` and `Replica.shared_key`."""

from typing import NamedTuple

from torch import Tensor

from decentral.utils.counter_random import hash64

_METHODS = int.from_bytes(b"methods", "little")  # separates these bits from other uses of the seed
_SHARED = int.from_bytes(b"shared", "little")


class Keys(NamedTuple):
    """The random bits of a replica.

    Attributes:
        worker: Different bits for each worker, int64 [...].
        shared: Bits that are the same on all workers, int64 [].
    """

    worker: Tensor
    shared: Tensor

    @classmethod
    def from_seed(cls, seed: int, workers: Tensor) -> Keys:
        """Derive a random key for each worker id in `workers`, and a shared key, from `seed`."""
        return cls(hash64(_METHODS, seed, workers), hash64(_SHARED, seed).to(workers.device))
