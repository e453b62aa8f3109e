"""Finds the parameters that no worker has used, for the methods that average gradients.

The mean gradient of such a parameter is zero, also with `bits`, and all workers have the same mean.
So they need to ask each other only in the steps in which the mean of some parameter is zero.
"""

import numpy as np
import torch
from torch import Tensor

from decentral.core.comm import Comm
from decentral.core.gradient import Gradient
from decentral.training.parameter_steps import nonzero_parameters

SAMPLES = 32  # numbers of each parameter that are read first, to avoid a pass over the gradient


class UnusedByAll:
    """Narrows `Reduction.unused` of `gradient` to the parameters that no worker has used."""

    def __init__(self, gradient: Gradient):
        self._reduction = gradient.reduction
        self._layout = gradient.layout
        sizes = np.array([shape.numel() for shape in self._layout.shapes.values()], dtype=np.int64)
        self._is_held = sizes > 0  # a process's shard of a parameter may be empty
        places = (sizes.cumsum() - sizes) + np.linspace(0, sizes - 1, SAMPLES, dtype=np.int64)
        self._samples = torch.tensor(places.T[self._is_held], device=gradient.parameters.device)

    def __call__(self, mean: Tensor, comm: Comm, step: int) -> None:
        """Call this on all workers, with their `mean` gradient, [..., D]."""
        unused = self._reduction.unused
        if mean.dim() > 1:
            if unused is not None:
                unused[:] = unused.all(axis=0)
            return
        is_zero = self._zero_parameters(mean)
        is_used = self._is_held & ~is_zero
        if comm.n > 1 and is_zero.any():
            own = np.zeros_like(is_zero) if unused is None else unused
            flags = torch.tensor(own[is_zero], dtype=torch.float32, device=mean.device)
            is_used[is_zero] = comm.minimum(flags, step, counted=False).cpu().numpy() == 0
        if unused is not None:
            unused &= ~self._reduction.on_any_process(is_used)

    def _zero_parameters(self, mean: Tensor) -> np.ndarray:
        """Return which parameters have elements in `mean`, and only zeros, bool [P]."""
        may_be_zero = self._is_held.copy()
        may_be_zero[self._is_held] = ~mean.take(self._samples).any(dim=1).cpu().numpy()
        if not may_be_zero.any():
            return may_be_zero
        return may_be_zero & ~nonzero_parameters(mean, self._layout, may_be_zero)
