"""Resharding between FSDP workers that have different numbers of processes.

For exchanges, every worker splits the model into k shards, where k is the size of the smallest
worker. A worker's first k processes, its leader ranks, exchange these shards with the other
workers. In a larger worker, `Shards` moves data between all processes and the leader ranks, and the
remaining (idle) processes have empty shards. Averaging then works as with workers of equal size.
"""

from collections.abc import Sequence
from functools import reduce

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor

from decentral.network.leader_ranks import LeaderRanks
from decentral.training.model.flat_model import copy_tensors, local


class Shards:
    """The layout, in one flat tensor, of the shards of `tensors` that this process exchanges.

    Usually these are the local shards of the tensors. If `leaders` says that only some processes of
    the worker (the leader ranks) exchange with other workers, the data is resharded onto these
    ranks. All processes of the worker must then call the methods together.

    Every leader rank holds a full copy of an unsharded tensor, and the other (idle) processes
    receive it from a leader rank.
    """

    def __init__(self, tensors: Sequence[Tensor], leaders: LeaderRanks | None = None):
        local_tensors = [local(tensor) for tensor in tensors]
        self._leaders = leaders if leaders is not None and leaders.has_idle else None
        self._local_shapes = self._shapes = [tensor.shape for tensor in local_tensors]
        if self._leaders is not None:
            # The number of rows of each sharded tensor, and None for the unsharded ones.
            self._rows = [t.shape[0] if isinstance(t, DTensor) else None for t in tensors]
            self._shapes = [
                self._shape(*pair) for pair in zip(local_tensors, self._rows, strict=True)
            ]
        self._sizes = [shape.numel() for shape in self._shapes]
        if tensors:
            self._dtype = reduce(torch.promote_types, {tensor.dtype for tensor in local_tensors})
            self._device = local_tensors[0].device

    def empty(self, like: Tensor | None = None) -> Tensor:
        """Allocate a flat tensor that holds all shards without loss of precision.

        If there are no tensors, the result is empty and has the dtype and device of `like`.
        """
        if not self._sizes:
            assert like is not None, "a model has parameters"
            return like.new_empty(0)
        return torch.empty(sum(self._sizes), dtype=self._dtype, device=self._device)

    def views(self, flat: Tensor) -> list[Tensor]:
        """Split `flat` into one view per tensor, each with the shape of the exchanged shard."""
        pieces = flat.split(self._sizes)
        return [piece.view(shape) for piece, shape in zip(pieces, self._shapes, strict=True)]

    def collect(self, tensors: Sequence[Tensor], flat: Tensor) -> Tensor:
        """Copy the tensors into `flat`, and return `flat`."""
        shards = self.views(flat)
        if self._leaders is None:
            copy_tensors(tensors, shards)
        elif tensors:
            local_tensors = [local(tensor) for tensor in tensors]
            self._move(
                self._pieces(local_tensors, False, False), self._pieces(shards, True, False), flat
            )
        return flat

    def distribute(self, flat: Tensor, tensors: Sequence[Tensor]) -> None:
        """Copy `flat` into the tensors."""
        shards = self.views(flat)
        if self._leaders is None:
            copy_tensors(shards, tensors)
        elif tensors:
            local_tensors = [local(tensor) for tensor in tensors]
            self._leaders.agree(flat.device)
            self._move(
                self._pieces(shards, True, True), self._pieces(local_tensors, False, True), flat
            )

    def shards(self, flat: Tensor) -> list[Tensor]:
        """Convert `flat` to the local shard of each tensor. The result may share its memory."""
        if self._leaders is None:
            return self.views(flat)
        on_device = flat.to(self._device)  # resharding runs on the model's device
        local_tensors = [on_device.new_empty(shape) for shape in self._local_shapes]
        self.distribute(on_device, local_tensors)
        return [tensor.to(flat.device) for tensor in local_tensors]

    def _shape(self, local_tensor: Tensor, rows: int | None) -> torch.Size:
        """Return the shape of the part of a tensor that this process exchanges with other workers.

        `rows` is the first dimension of the full tensor, or None if the tensor is not sharded.
        """
        leaders = self._leaders
        assert leaders is not None, "checked"
        if rows is None:
            return torch.Size([0]) if leaders.is_idle else local_tensor.shape
        count = 0 if leaders.is_idle else len(_shard_rows(rows, leaders.count, leaders.process))
        return torch.Size([count, *local_tensor.shape[1:]])

    def _pieces(
        self, tensors: Sequence[Tensor], are_shards: bool, distributing: bool
    ) -> list[list[Tensor]]:
        """List the slices of `tensors` to send to, or receive from, each process of this worker.

        Leader ranks are the processes that exchange with other workers.

        Args:
            tensors: One tensor for each tensor of the layout.
            are_shards: True if `tensors` are a leader rank's shards, False if the model's local
                ones.
            distributing: True if data moves from the leader ranks to all processes, False if back.
        """
        leaders = self._leaders
        by_process = []
        assert leaders is not None, "checked"
        for other in range(leaders.processes):
            process, leader = leaders.process, other
            if are_shards:
                process, leader = leader, process
            pieces: list[Tensor] = []
            for tensor, rows in zip(tensors, self._rows, strict=True):
                if rows is None:
                    if leader == (process % leaders.count if distributing else process):
                        pieces.append(tensor)
                    continue
                local_rows = _shard_rows(rows, leaders.processes, process)
                shard = _shard_rows(rows, leaders.count, leader)
                start, stop = max(local_rows.start, shard.start), min(local_rows.stop, shard.stop)
                first = shard.start if are_shards else local_rows.start
                if start < stop:
                    pieces.append(tensor[start - first : stop - first])
            by_process.append(pieces if leader < leaders.count else [])
        return by_process

    def _move(self, sent: list[list[Tensor]], received: list[list[Tensor]], flat: Tensor) -> None:
        """Send `sent[p]` to each process p of the worker, and receive `received[p]` from it.

        The data is transferred in the dtype of `flat`.
        """
        leaders = self._leaders
        assert leaders is not None, "checked"
        here = leaders.process
        copy_tensors(sent[here], received[here])
        sent[here] = received[here] = []
        on_host = dist.get_backend(leaders.group) == "gloo"  # gloo's all-to-all needs CPU tensors
        device = torch.device("cpu") if on_host else flat.device
        outgoing = torch.cat([flat[:0], *(t.flatten().to(flat) for part in sent for t in part)])
        sizes = [
            [sum(t.numel() for t in part) * flat.itemsize for part in side]
            for side in (received, sent)
        ]
        incoming = flat.new_empty(sum(sizes[0]) // flat.itemsize, device=device)
        # Transfer raw bytes, because backends do not support every dtype.
        buffers = incoming.view(torch.uint8), outgoing.to(device).view(torch.uint8)
        dist.all_to_all_single(*buffers, *sizes, group=leaders.group)
        targets = [t for part in received for t in part]
        pieces = incoming.to(flat.device).split([t.numel() for t in targets])
        copy_tensors(
            [piece.view(t.shape) for piece, t in zip(pieces, targets, strict=True)], targets
        )


def _shard_rows(rows: int, processes: int, process: int) -> range:
    """Return the range of rows that FSDP assigns to `process`."""
    size = -(-rows // processes)
    return range(min(process * size, rows), min((process + 1) * size, rows))
