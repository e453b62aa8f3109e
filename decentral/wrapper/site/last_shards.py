"""Collects a sharded model on the first process of a site, when the script has ended.

The script may have destroyed its process group by then, and its processes may end far apart in
time. So each leaves its shards in the store, without waiting for the others.
"""

import io
import math
from collections.abc import Sequence
from contextlib import suppress
from itertools import compress
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor

from decentral.network.agreement import default_store, wait_for_keys

MAX_WAIT_S = 30.0  # for the other processes to end
MAX_VALUE_BYTES = 2**22  # a TCPStore refuses more than 8 MiB


class LastShards:
    """Joins the rows of `parameters`. All processes of the site must create one together."""

    def __init__(self, parameters: Sequence[Tensor]):
        self._is_sharded = [isinstance(p, DTensor) for p in parameters]
        self._rank = dist.get_rank()
        self._others = range(1, dist.get_world_size())
        sites = default_store().add(f"decentral/sites/{self._rank}", 1)
        self._store = dist.PrefixStore(f"decentral/last_shards/{sites}", default_store())

    def leave(self, tensors: Sequence[Tensor] | None) -> None:
        """Store the shards among this process's CPU `tensors`, or else that it has none."""
        file = io.BytesIO()
        torch.save(tensors and [*compress(tensors, self._is_sharded)], file)
        count = math.ceil(file.tell() / MAX_VALUE_BYTES)
        file.seek(0)
        with suppress(RuntimeError):  # the first process has ended, and has reported its steps
            for number in range(count):
                value: Any = file.read(MAX_VALUE_BYTES)  # torch's stubs allow only text
                self._store.set(f"{self._rank}/{number}", value)
            self._store.set(f"{self._rank}", str(count))

    def join(self, tensors: Sequence[Tensor]) -> list[Tensor] | None:
        """Complete the first process's `tensors`. Return None if another process leaves none."""
        try:
            if not wait_for_keys(self._store, [*map(str, self._others)], MAX_WAIT_S):
                return None
            others = [self._take(rank) for rank in self._others]
        except RuntimeError:  # the host of the store has ended
            return None
        if any(shards is None for shards in others):
            return None
        rows = zip(*others, strict=True)
        pairs = zip(tensors, self._is_sharded, strict=True)
        return [torch.cat([own, *next(rows)]) if is_sharded else own for own, is_sharded in pairs]

    def _take(self, rank: int) -> Any:
        """Remove what the process `rank` has left from the store, and return it."""
        file = io.BytesIO()
        for number in range(int(self._store.get(f"{rank}"))):
            file.write(self._store.get(f"{rank}/{number}"))
            self._store.delete_key(f"{rank}/{number}")
        file.seek(0)
        return torch.load(file, weights_only=True)
