"""Collects a sharded model on the first process of a site, when the script has ended.

The script may have destroyed its process group by then, so the processes connect anew.
"""

from collections.abc import Sequence
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor

from decentral.network.agreement import default_store
from decentral.network.tcp.groups import open_group

TIMEOUT = timedelta(seconds=30)  # for the other processes to end too, and for each message


class LastShards:
    """Joins the shards of `parameters`. All processes of the site must create one together."""

    def __init__(self, parameters: Sequence[Tensor]):
        self._shapes = [p.shape if isinstance(p, DTensor) else None for p in parameters]
        self._rank = dist.get_rank()
        self._processes = dist.get_world_size()
        sites = default_store().add(f"decentral/sites/{self._rank}", 1)
        self._store = dist.PrefixStore(f"decentral/last_shards/{sites}", default_store())

    def join(self, shards: Sequence[Tensor] | None) -> list[Tensor] | None:
        """Send this process's CPU `shards` to the first process, which returns the whole tensors.

        All processes return None if one of them passes None, or does not call this in time.
        """
        try:
            group = open_group(self._store, self._rank, self._processes, TIMEOUT)
            missing = torch.tensor([shards is None], dtype=torch.int64)
            group.allreduce([missing]).wait()
            if shards is None or missing:
                return None
            pairs = zip(shards, self._shapes, strict=True)
            return [t if shape is None else self._whole(t, shape, group) for t, shape in pairs]
        except RuntimeError:  # the first process reports the steps that are lost
            return None

    def _whole(self, shard: Tensor, shape: torch.Size, group: dist.ProcessGroup) -> Tensor:
        if self._rank > 0:
            if len(shard):
                group.send([shard.contiguous()], 0, 0).wait()
            return shard
        whole = shard.new_empty(shape)
        first, *others = whole.chunk(self._processes)  # as FSDP cuts it
        first.copy_(shard)
        for rank, rows in enumerate(others, start=1):
            group.recv([rows], rank, 0).wait()
        return whole
