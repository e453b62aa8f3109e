"""The schedule `plateau`: torch's ReduceLROnPlateau, with one decision for all workers.

loop/plateau_watch.py makes that decision, and each segment passes it to the workers.
"""

from dataclasses import dataclass
from typing import Literal

import torch

from decentral.utils.numbers import Count, Fraction, NonNegative

PLATEAU = "plateau"


@dataclass
class Plateau:
    """Multiplies the rate by `factor` whenever a metric stops improving, as ReduceLROnPlateau does.

    Its arguments are torch's. By default, `mode` follows the direction of the metric. `monitor`
    confirms that the loss counts, although the task has only its own `evaluate`.
    """

    optimizer: torch.optim.Optimizer | None
    mode: Literal["min", "max"] | None = None
    factor: Fraction = 0.1
    patience: Count = 10
    threshold: NonNegative = 1e-4
    threshold_mode: Literal["rel", "abs"] = "rel"
    cooldown: Count = 0
    min_lr: NonNegative = 0.0
    eps: NonNegative = 1e-8
    monitor: Literal["loss"] | None = None

    def reduced(self, lr: float, times: int) -> float:
        """Return the rate of a parameter group with initial rate `lr` after `times` plateaus."""
        for _ in range(times):
            lower = max(lr * self.factor, self.min_lr)
            if lr - lower > self.eps:
                lr = lower
        return lr

    def step(self) -> None:
        """Do nothing, because only evaluations change the rate."""

    def state_dict(self) -> dict[str, object]:
        return {}

    def load_state_dict(self, state_dict: dict[str, object]) -> None:
        """Do nothing, because the run's records have the state."""
