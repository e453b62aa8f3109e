"""Detects user optimizers that run their own collectives, such as ZeroRedundancyOptimizer.

Such an optimizer assumes that its processes train one model. That holds within a worker, and across
workers if they average gradients. Otherwise the optimizer would mix different workers' models.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from decentral.errors import UserError


class Collectives:
    """Steps optimizers and detects the collectives that they run.

    `ranks` are the processes that train the same model as this process.

    Attributes:
        has_communicated: Whether an optimizer has run a collective among `ranks`.
    """

    def __init__(self, ranks: Sequence[int], device: torch.device):
        self._ranks = {*ranks}
        self._device = device
        self.has_communicated = False

    def check(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise UserError if the optimizer holds a process group that spans several workers.

        This searches the optimizer's attributes, two levels deep, to fail before the group is used.
        """
        parts = [*vars(optimizer).values()]
        parts += [inner for part in parts for inner in getattr(part, "__dict__", {}).values()]
        for part in parts:
            if isinstance(part, dist.ProcessGroup):
                self._check_group(part, optimizer)

    def step(self, optimizer: torch.optim.Optimizer) -> None:
        """Step the optimizer, and raise UserError if it communicated with other workers."""
        before = self._counts()
        optimizer.step()
        for group, count in self._counts().items():
            if count != before.get(group, 0):
                self._check_group(group, optimizer)
                self.has_communicated = True

    def between_workers(self) -> int:
        """Count the collectives that this process has started with other workers' processes."""
        counts = self._counts().items()
        return sum(
            n for group, n in counts if not {*dist.get_process_group_ranks(group)} <= self._ranks
        )

    def _counts(self) -> dict[dist.ProcessGroup, int]:
        """Return the number of collectives started in each process group on the model's device."""
        counts: dict[dist.ProcessGroup, int] = {}
        for group in dist.distributed_c10d._world.pg_map:
            if group.size() > 1 and torch.device(self._device.type) in group._device_types:
                with suppress(RuntimeError):  # gloo and NCCL count them, MPI does not
                    backend: Any = group._get_backend(self._device)
                    counts[group] = backend._get_sequence_number_for_group()
        return counts

    def _check_group(self, group: dist.ProcessGroup, optimizer: torch.optim.Optimizer) -> None:
        """Raise UserError if the optimizer's `group` has a rank that trains another model."""
        ranks = dist.get_process_group_ranks(group)
        if not {*ranks} <= self._ranks:
            raise UserError(
                "only the method may exchange between workers, but"
                f" {type(optimizer).__name__} communicates with the ranks {ranks}; use a plain"
                " optimizer, such as AdamW, or give it the process group of one worker"
            )
