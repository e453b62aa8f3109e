"""Exchanges of a worker in which only some processes, its leader ranks, talk to other workers.

wrapper/core/resharding.py says why there are such workers, and moves their shards.
"""

from collections.abc import Callable, Sequence
from typing import Any, ParamSpec, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.errors import UserError
from decentral.network.comm import PeerError
from decentral.network.mixing import Mixing
from decentral.network.peer import PeerComm
from decentral.network.transport import Transport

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
