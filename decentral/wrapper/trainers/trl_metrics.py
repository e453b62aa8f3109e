"""Keeps the metrics of TRL's trainers on each process until the trainer logs them.

SFTTrainer and DPOTrainer gather token counts, entropy and rewards from all processes for every
batch. Each gather is a round trip between the workers, in steps in which the method sends nothing.
"""

import inspect
from collections.abc import Callable
from functools import partial
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.errors import require_attribute
from decentral.wrapper.replaced import Replaced

# Their losses need nothing that they gather. Those of others do, such as GRPOTrainer's.
ONLY_METRICS = "trl.trainer.sft_trainer", "trl.trainer.dpo_trainer"


class LocalMetrics:
    """While the trainer computes a loss to train on, a gather answers with copies of the own value.

    So a mean is that of this process, and the mean of a sum over all processes is the true sum.
    """

    def __init__(self, trainer: Any, replaced: Replaced):
        self._trainer = trainer
        replaced.add(trainer, "compute_loss", self._compute_loss)

    @classmethod
    def of(cls, trainer: Any, replaced: Replaced) -> "LocalMetrics | None":
        """Return an instance for `trainer`, or None if its loss may need what it gathers.

        That includes every subclass, and a trainer whose methods have been replaced.
        """
        kind = type(trainer)
        is_patched = any(inspect.isfunction(getattr(kind, name, None)) for name in vars(trainer))
        if kind.__module__ not in ONLY_METRICS or is_patched or trainer.compute_loss_func:
            return None
        require_attribute(trainer, "_metrics")
        return cls(trainer, replaced)

    def _compute_loss(self, compute: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        replaced = Replaced()
        if self._trainer.model.training:
            replaced.add(
                self._trainer.accelerator, "gather", partial(_copies, dist.get_world_size())
            )
        try:
            return compute(*arguments, **named)
        finally:
            replaced.release()

    def share(self) -> None:
        """Let each metric be the mean over all processes. All must call this."""
        metrics = self._trainer._metrics["train"]
        own = {name: fmean(values) for name, values in metrics.items() if values}
        of_all: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(of_all, own)
        for name in own:
            mean = fmean(each[name] for each in of_all if name in each)
            metrics[name] = [mean] * len(metrics[name])


def _copies(processes: int, gather: Callable[[Any], Any], value: Any) -> Any:
    if not isinstance(value, Tensor):
        return gather(value)
    return torch.cat([torch.atleast_1d(value.detach())] * processes)
