"""Dynamic loss scaling for `gradient.autocast: float16`, with the defaults of torch's GradScaler.

GradScaler itself has a single scale, but each stacked worker needs its own.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from decentral.core.comm import is_finite

INITIAL_SCALE = 2.0**16
MIN_SCALE = 2.0**-24  # a scale of 0 could never grow again
GROWTH_INTERVAL = 2000


class LossScaling:
    """The loss scale of each worker of `x`, [..., D].

    Attributes:
        scale: The factor of the loss in the backward pass, [...].
        overflowed: Whether the last gradient was not finite, bool [...].
    """

    def __init__(self, x: Tensor):
        self.scale = x.new_full(x.shape[:-1], INITIAL_SCALE)
        self.overflowed = torch.zeros_like(self.scale, dtype=torch.bool)
        self._finite_steps = torch.zeros_like(self.scale, dtype=torch.int64)

    def unscale_(self, gradient: Tensor, sum_shards: Callable[[Tensor], Tensor]) -> None:
        """Divide `gradient` by the scale, or set it to 0 if any shard of it has overflowed."""
        gradient.div_(self.scale.unsqueeze(-1))
        self.overflowed = sum_shards((~is_finite(gradient)).float()) > 0
        gradient.masked_fill_(self.overflowed.unsqueeze(-1), 0)

    def update(self) -> None:
        """Halve the scale after an overflow, and double it after GROWTH_INTERVAL finite steps."""
        steps = self._finite_steps.add_(1).masked_fill_(self.overflowed, 0)
        grows = steps == GROWTH_INTERVAL
        steps.masked_fill_(grows, 0)
        scale = torch.where(grows & (self.scale * 2).isfinite(), self.scale * 2, self.scale)
        self.scale.copy_(torch.where(self.overflowed, scale / 2, scale).clamp_(min=MIN_SCALE))

    def state_dict(self) -> dict[str, Tensor]:
        """Return the state, without copying it."""
        return {"scale": self.scale, "finite_steps": self._finite_steps}

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        """Load the result of `state_dict`."""
        for name, tensor in self.state_dict().items():
            tensor.copy_(state[name])
