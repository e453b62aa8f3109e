"""Resharding between workers with different numbers of processes, which share models by FSDP.

The model is cut as if every worker had as many processes as the smallest one. In each worker, so
many processes exchange these shards with the other workers: its leader ranks, the first ones. In a
worker with more processes, `Shards` moves the model between its processes and the leader ranks. The
idle ones have empty shards. So whatever averages works as with equal workers.
"""

from collections.abc import Sequence
from functools import reduce

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor

from decentral.network.leader_ranks import LeaderRanks
from decentral.training.flat_model import copy_tensors, local


class Shards:
    """What this process exchanges of some tensors, one after another in a flat tensor.

    If no process of the worker is idle, that is what the process has of each tensor. Otherwise all
    processes of the worker must call the methods together.

    Each leader rank has the whole of a tensor that is not sharded. Idle processes take it from
    them.
    """

    def __init__(self, tensors: Sequence[Tensor], leaders: LeaderRanks | None = None):
        own = [local(tensor) for tensor in tensors]
        self._leaders = leaders if leaders is not None and leaders.has_idle else None
        self._own_shapes = self._shapes = [tensor.shape for tensor in own]
        if self._leaders is not None:
            # Of sharded tensors.
            self._rows = [t.shape[0] if isinstance(t, DTensor) else None for t in tensors]
            self._shapes = [self._shape(*pair) for pair in zip(own, self._rows, strict=True)]
        self._sizes = [shape.numel() for shape in self._shapes]
        if tensors:
            self._dtype = reduce(torch.promote_types, {tensor.dtype for tensor in own})
            self._device = own[0].device

    def empty(self, like: Tensor | None = None) -> Tensor:
        """A flat tensor that can hold the shards without loss. `like`: if there are none,
        it has the dtype and device of this one."""
        if not self._sizes:
            assert like is not None, "a model has parameters"
            return like.new_empty(0)
        return torch.empty(sum(self._sizes), dtype=self._dtype, device=self._device)

    def views(self, flat: Tensor) -> list[Tensor]:
        """The shard of each tensor."""
        pieces = flat.split(self._sizes)
        return [piece.view(shape) for piece, shape in zip(pieces, self._shapes, strict=True)]

    def collect(self, tensors: Sequence[Tensor], flat: Tensor) -> Tensor:
        """Copy the tensors into `flat`, and return that."""
        shards = self.views(flat)
        if self._leaders is None:
            copy_tensors(tensors, shards)
        elif tensors:
            own = [local(tensor) for tensor in tensors]
            self._move(self._pieces(own, False, False), self._pieces(shards, True, False), flat)
        return flat

    def distribute(self, flat: Tensor, tensors: Sequence[Tensor]) -> None:
        """Copy `flat` into the tensors."""
        shards = self.views(flat)
        if self._leaders is None:
            copy_tensors(shards, tensors)
        elif tensors:
            own = [local(tensor) for tensor in tensors]
            self._leaders.agree(flat.device)
            self._move(self._pieces(shards, True, True), self._pieces(own, False, True), flat)

    def shards(self, flat: Tensor) -> list[Tensor]:
        """What this process has of each tensor if their values are in `flat`. It may share the
        memory of `flat`."""
        if self._leaders is None:
            return self.views(flat)
        there = flat.to(self._device)  # processes exchange it where the model is
        own = [there.new_empty(shape) for shape in self._own_shapes]
        self.distribute(there, own)
        return [tensor.to(flat.device) for tensor in own]

    def _shape(self, own: Tensor, rows: int | None) -> torch.Size:
        """The shape of this process's shard of a tensor."""
        leaders = self._leaders
        assert leaders is not None, "checked"
        if rows is None:
            return torch.Size([0]) if leaders.is_idle else own.shape
        count = 0 if leaders.is_idle else len(_share(rows, leaders.count, leaders.process))
        return torch.Size([count, *own.shape[1:]])

    def _pieces(
        self, tensors: Sequence[Tensor], are_shards: bool, back: bool
    ) -> list[list[Tensor]]:
        """For each process of the worker, the pieces of `tensors` that it and this one exchange.

        are_shards: whether these are the shards, or what the processes have. `back`: whether the
            shards are distributed.
        """
        leaders, found = self._leaders, []
        assert leaders is not None, "checked"
        for other in range(leaders.processes):
            process, leader = leaders.process, other
            if are_shards:
                process, leader = leader, process
            pieces: list[Tensor] = []
            for tensor, rows in zip(tensors, self._rows, strict=True):
                if rows is None:
                    if leader == (process % leaders.count if back else process):
                        pieces.append(tensor)
                    continue
                own = _share(rows, leaders.processes, process)
                shard = _share(rows, leaders.count, leader)
                start, stop = max(own.start, shard.start), min(own.stop, shard.stop)
                first = shard.start if are_shards else own.start
                if start < stop:
                    pieces.append(tensor[start - first : stop - first])
            found.append(pieces if leader < leaders.count else [])
        return found

    def _move(self, sent: list[list[Tensor]], received: list[list[Tensor]], flat: Tensor) -> None:
        """Send pieces to each process of the worker, as numbers like those of `flat`, and write
        what comes from each into the `received` ones."""
        leaders = self._leaders
        assert leaders is not None, "checked"
        here = leaders.process
        copy_tensors(sent[here], received[here])
        sent[here] = received[here] = []
        on_host = dist.get_backend(leaders.group) == "gloo"  # it sends such messages from there
        device = torch.device("cpu") if on_host else flat.device
        outgoing = torch.cat([flat[:0], *(t.flatten().to(flat) for of in sent for t in of)])
        sizes = [
            [sum(t.numel() for t in of) * flat.itemsize for of in each] for each in (received, sent)
        ]
        incoming = flat.new_empty(sum(sizes[0]) // flat.itemsize, device=device)
        # Backends do not support every dtype, but bytes.
        both = incoming.view(torch.uint8), outgoing.to(device).view(torch.uint8)
        dist.all_to_all_single(*both, *sizes, group=leaders.group)
        into = [t for of in received for t in of]
        pieces = incoming.to(flat.device).split([t.numel() for t in into])
        copy_tensors([piece.view(t.shape) for piece, t in zip(pieces, into, strict=True)], into)


def _share(rows: int, processes: int, process: int) -> range:
    """The rows that FSDP gives to a process."""
    size = -(-rows // processes)
    return range(min(process * size, rows), min((process + 1) * size, rows))
