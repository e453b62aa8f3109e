"""Resharding between workers with different numbers of processes, which share models by FSDP.

The model is cut as if every worker had as many processes as the smallest one. In each worker, so
many processes exchange these shards with the other workers: its leader ranks, the first ones. In a
worker with more processes, `Shards` moves the model between its processes and the leader ranks. The
idle ones have empty shards. So whatever averages works as with equal workers.
"""

from collections.abc import Callable, Sequence
from functools import reduce
from typing import Any, ParamSpec, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor

from decentral.errors import UserError
from decentral.network.comm import PeerError
from decentral.network.mixing import Mixing
from decentral.network.peer import PeerComm
from decentral.network.transport import Transport
from decentral.training.flat_model import copy_tensors, local

P = ParamSpec("P")
T = TypeVar("T")
SEES = "another process of this worker has failed; its own error says why"


class LeaderRanks:
    """The place of this process in its worker, where workers have different numbers of processes.

    count: of leader ranks in each worker.
    ranks: of the processes of this worker, which are in `group`.
    worker: its number.
    error: what an exchange has raised on this process. All raise it together: see `agree`.
    """

    def __init__(
        self, count: int, ranks: Sequence[int], worker: int, group: dist.ProcessGroup | None
    ):
        self.count, self.ranks, self.worker, self.group = count, ranks, worker, group
        self.process, self.processes = ranks.index(dist.get_rank()), len(ranks)
        self.error: PeerError | UserError | None = None

    @property
    def is_idle(self) -> bool:
        """Whether this process exchanges nothing with other workers."""
        return self.process >= self.count

    @property
    def has_idle(self) -> bool:
        """Whether a process of this worker is idle."""
        return self.processes > self.count

    def sum(self, values: Tensor) -> Tensor:
        """The sum over the processes of the worker, in place."""
        if self.processes > 1:
            dist.all_reduce(values, group=self.group)
        return values

    def share(self, values: Tensor) -> Tensor:
        """Let all processes of the worker have the `values` of the first, in place."""
        if self.has_idle:
            self.agree(values.device)
            dist.broadcast(values, group=self.group, group_src=0)
        return values

    def agree(self, device: torch.device) -> None:
        """Raise an error on all processes of the worker if an exchange has failed on one.

        The others would wait for that one otherwise.
        """
        error, found = self.error, 0
        if error is not None:
            found = 2 + error.step if isinstance(error, PeerError) else 1
        most = torch.tensor(found, device=device)
        dist.all_reduce(most, dist.ReduceOp.MAX, group=self.group)
        if (found := int(most)) == 0:
            return
        raise error or (
            UserError(SEES) if found == 1 else PeerError(self.worker, found - 2, None, SEES)
        )


class ReshardingComm(PeerComm):
    """A PeerComm on a process of a worker that has idle ones. On these it exchanges nothing, and
    every mean is the process's own value."""

    def __init__(
        self,
        leaders: LeaderRanks,
        workers: int,
        number: int,
        mixing: Mixing | None,
        transport: Transport,
        own_group: dist.ProcessGroup | None = None,
        **options: Any,
    ):
        super().__init__(mixing, transport, own_group, **options)
        self.n, self.rank, self._leaders = workers, number, leaders

    def minimum(self, x: Tensor, step: int, counted: bool = True) -> Tensor:
        """x is that of the whole worker, and so is the result."""
        return self._leaders.share(super().minimum(x, step, counted))

    def share(self, value: Any, root: int, step: int) -> Any:
        if not self._leaders.is_idle:
            value = super().share(value, root, step)
        transport = Transport(self._leaders.group, timeout=self.transport.timeout)
        return PeerComm(None, transport).share(value, 0, step)

    def _unless_failed(
        self, step: int, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs
    ) -> T | None:
        if self._leaders.is_idle or self._leaders.error is not None:
            return None
        try:
            return super()._unless_failed(step, call, *args, **kwargs)
        except (PeerError, UserError) as error:
            self._leaders.error = error
            return None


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
        """A flat tensor of zeros that can hold the shards without loss. `like`: if there are none,
        it has the dtype and device of this one."""
        if not self._sizes:
            assert like is not None, "a model has parameters"
            return like.new_empty(0)
        return torch.zeros(sum(self._sizes), dtype=self._dtype, device=self._device)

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
