"""Communication of a worker in which only some processes, its leader ranks, talk to other workers.

wrapper/core/resharding.py explains when such workers arise, and moves their shards.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.core.mixing import Mixing
from decentral.errors import PeerError, UserError
from decentral.network.peer import PeerComm
from decentral.network.transport import Transport

FAILED_ELSEWHERE = "another process of this worker has failed; its own error says why"


class LeaderRanks:
    """The role of this process in its worker, when workers have different numbers of processes.

    Attributes:
        count: Number of leader ranks: a worker's first processes, which talk to other workers.
        worker: The index of this worker.
        group: The process group of this worker's processes, whose global ranks are `ranks`.
        error: The error of an exchange on this process, which `agree` raises on all processes.
    """

    def __init__(
        self, count: int, ranks: Sequence[int], worker: int, group: dist.ProcessGroup | None
    ):
        self.count = count
        self.worker = worker
        self.group = group
        self.process = ranks.index(dist.get_rank())
        self.processes = len(ranks)
        self.error: PeerError | UserError | None = None

    @property
    def is_idle(self) -> bool:
        """Whether this process exchanges nothing with other workers."""
        return self.process >= self.count

    @property
    def has_idle(self) -> bool:
        """Whether any process of this worker exchanges nothing with other workers."""
        return self.processes > self.count

    def share(self, values: Tensor) -> Tensor:
        """Broadcast `values` in place from the worker's first process, and return them.

        Does nothing if all of the worker's processes take part in exchanges with other workers.
        """
        if self.has_idle:
            self.agree(values.device)
            dist.broadcast(values, group=self.group, group_src=0)
        return values

    def agree(self, device: torch.device) -> None:
        """Raise an error on all processes of the worker if an exchange has failed on any of them.

        Otherwise the other processes would wait for the failed one.
        """
        error = self.error
        code = 0  # 0: no error, 1: UserError, 2 + step: PeerError
        if error is not None:
            code = 2 + error.step if isinstance(error, PeerError) else 1
        max_code = torch.tensor(code, device=device)
        dist.all_reduce(max_code, dist.ReduceOp.MAX, group=self.group)
        if (code := int(max_code)) == 0:
            return
        raise error or (
            UserError(FAILED_ELSEWHERE)
            if code == 1
            else PeerError(self.worker, code - 2, None, FAILED_ELSEWHERE)
        )


class ReshardingComm(PeerComm):
    """A `PeerComm` for a worker in which only the leader ranks talk to other workers.

    The other processes exchange nothing, and every mean there is the local value. `workers` is the
    number of workers, and `number` is this worker's index. `PeerComm` takes the other arguments.
    """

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
        self.n = workers
        self.rank = number
        self._leaders = leaders

    def minimum(self, x: Tensor, step: int, counted: bool = True) -> Tensor:
        """Return the element-wise minimum of `x` over all workers, on every process.

        Processes that do not talk to other workers get the result from the worker's first process.
        """
        return self._leaders.share(super().minimum(x, step, counted))

    def share(self, value: Any, root: int, step: int) -> Any:
        """Broadcast `value` from worker `root` to all processes of all workers, and return it."""
        if not self._leaders.is_idle:
            value = super().share(value, root, step)
        transport = Transport(self._leaders.group, timeout=self.transport.timeout)
        return PeerComm(None, transport).share(value, 0, step)

    def _unless_failed[**P, T](
        self, step: int, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs
    ) -> T | None:
        """Return the result of `call`, or None if it or an earlier exchange has failed.

        Errors are stored, for `LeaderRanks.agree` to raise on all of the worker's processes. A
        process that does not talk to other workers skips the call and returns None.
        """
        if self._leaders.is_idle or self._leaders.error is not None:
            return None
        try:
            return super()._unless_failed(step, call, *args, **kwargs)
        except (PeerError, UserError) as error:
            self._leaders.error = error
            return None
