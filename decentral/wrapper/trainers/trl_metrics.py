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

# These trainers gather only metrics. Others, such as GRPOTrainer, use gathered values in the loss.
ONLY_METRICS = "trl.trainer.sft_trainer", "trl.trainer.dpo_trainer"


class LocalMetrics:
    """Stops a TRL trainer from gathering metrics across processes in every training step.

    While a training loss is computed, `accelerator.gather` returns copies of the local value. A
    mean of gathered values is then this process's mean. A sum of gathered values becomes the true
    sum once `share` has averaged it over the processes. `replaced` records the override of
    `compute_loss`, so that it can be undone.
    """

    def __init__(self, trainer: Any, replaced: Replaced):
        self._trainer = trainer
        replaced.add(trainer, "compute_loss", self._compute_loss)

    @classmethod
    def of(cls, trainer: Any, replaced: Replaced) -> LocalMetrics | None:
        """Create an instance for `trainer` if it is an unmodified TRL SFT or DPO trainer.

        Otherwise return None, because the loss of other trainers may depend on gathered values.
        `replaced` records the overridden method, so that it can be restored.
        """
        kind = type(trainer)
        is_patched = any(inspect.isfunction(getattr(kind, name, None)) for name in vars(trainer))
        if kind.__module__ not in ONLY_METRICS or is_patched or trainer.compute_loss_func:
            return None
        require_attribute(trainer, "_metrics")
        return cls(trainer, replaced)

    def _compute_loss(self, compute: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Call `compute`, the original `compute_loss`, with a local `gather` in training."""
        replaced = Replaced()
        if self._trainer.model.training:
            replaced.add(
                self._trainer.accelerator, "gather", partial(_copies, dist.get_world_size())
            )
        try:
            return compute(*arguments, **keywords)
        finally:
            replaced.release()

    def share(self) -> None:
        """Replace each training metric by its mean over processes. All of them must call this."""
        metrics = self._trainer._metrics["train"]
        local_means = {name: fmean(values) for name, values in metrics.items() if values}
        gathered: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(gathered, local_means)
        for name in local_means:
            mean = fmean(means[name] for means in gathered if name in means)
            metrics[name] = [mean] * len(metrics[name])


def _copies(processes: int, gather: Callable[[Any], Any], value: Any) -> Any:
    """Imitate the original `gather` without communication, by repeating `value` `processes` times.

    A value that is not a tensor is passed to `gather`.
    """
    if not isinstance(value, Tensor):
        return gather(value)
    return torch.cat([torch.atleast_1d(value.detach())] * processes)
