"""Notices when a user's optimizer communicates by itself, as ZeroRedundancyOptimizer does.

Such an optimizer assumes that its processes train one model. That holds inside a worker, and for
all workers if they average gradients. Otherwise it would mix the workers beside the method.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from decentral.errors import UserError


class Collectives:
    """Takes the steps of optimizers, and watches the process groups meanwhile.

    ranks: of the processes that train the same model as this one.
    device: of the model.

    `has_seen` says whether an optimizer has communicated with these processes.
    """

    def __init__(self, ranks: Sequence[int], device: torch.device):
        self._ranks, self._device = {*ranks}, device
        self.has_seen = False

    def check(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise UserError if the optimizer, or a part of it, holds a group of several workers.

        `step` would notice that too, but an optimizer may begin to communicate late in a run.
        """
        parts = [*vars(optimizer).values()]
        parts += [inner for part in parts for inner in getattr(part, "__dict__", {}).values()]
        for part in parts:
            if isinstance(part, dist.ProcessGroup):
                self._check_group(part, optimizer)

    def step(self, optimizer: torch.optim.Optimizer) -> None:
        """Take a step. Raises UserError if the optimizer has communicated with other workers."""
        before = self._counts()
        optimizer.step()
        for group, count in self._counts().items():
            if count != before.get(group, 0):
                self._check_group(group, optimizer)
                self.has_seen = True

    def between_workers(self) -> int:
        """How many collectives this process has begun with processes that train another model."""
        counts = self._counts().items()
        return sum(n for of, n in counts if not {*dist.get_process_group_ranks(of)} <= self._ranks)

    def _counts(self) -> dict[dist.ProcessGroup, int]:
        """How many collectives each group of this process has begun with tensors like the model."""
        counts: dict[dist.ProcessGroup, int] = {}
        for group in dist.distributed_c10d._world.pg_map:
            if group.size() > 1 and torch.device(self._device.type) in group._device_types:
                with suppress(RuntimeError):  # gloo and NCCL count them, MPI does not
                    backend: Any = group._get_backend(self._device)
                    counts[group] = backend._get_sequence_number_for_group()
        return counts

    def _check_group(self, group: dist.ProcessGroup, optimizer: torch.optim.Optimizer) -> None:
        ranks = dist.get_process_group_ranks(group)
        if not {*ranks} <= self._ranks:
            raise UserError(
                "only the method may exchange between workers, but"
                f" {type(optimizer).__name__} communicates with the ranks {ranks}; use a plain"
                " optimizer, such as AdamW, or give it the process group of one worker"
            )
