"""Warns of what a script may do with exact gradients, but not with quantized gradients."""

import weakref
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from decentral.network.codecs.chunks import find_pruned
from decentral.utils.messages import warn

# Comparing gradients with zero waits for the GPU. So it follows only the first averages, and then
# averages at a prime interval, which cannot keep coinciding with `zero_grad`.
FIRST_AVERAGES = 8
CHECK_INTERVAL = 101


class AccumulationCheck:
    """Warns once if a backward pass adds to a gradient that the hook has already averaged.

    The sum is then quantized again, and each quantization multiplies its error.
    """

    def __init__(self, model: nn.Module):
        self._averages = 0
        self._has_warned = False
        self._checked: set[str] = set()  # since the last average
        # DDP keeps these autograd nodes alive. Unlike a tensor's hooks, theirs are never pickled.
        check: Any = torch.compiler.disable(self._check)
        for name, parameter in _matrices(model).items():
            node = get_gradient_edge(parameter).node
            node.register_prehook(partial(check, name, weakref.ref(parameter)))

    def record_average(self) -> None:
        """Record that all gradients now hold their quantized mean."""
        self._averages += 1
        self._checked.clear()

    def _check(self, name: str, parameter: Any, _: Any) -> None:
        """Examine the gradient of `parameter()` before autograd adds to it."""
        is_due = self._averages <= FIRST_AVERAGES or self._averages % CHECK_INTERVAL == 0
        if self._has_warned or not (self._averages and is_due) or name in self._checked:
            return
        self._checked.add(name)
        gradient = parameter().grad
        if gradient is not None and not gradient.is_sparse and gradient.any():
            self._has_warned = True
            warn(
                "The gradient of %s was not reset after its last average, so compress_gradients"
                " quantizes it again. The error grows with each backward pass, and soon exceeds the"
                " gradient. To accumulate gradients, put the forward and backward passes of all"
                " batches but the last into `with model.no_sync():`. If no optimizer trains this"
                " parameter, set requires_grad=False before you create the DDP.",
                name,
            )


def warn_of_pruning(model: nn.Module) -> None:
    """Warn if a matrix looks pruned."""
    if name := find_pruned(_matrices(model)):
        warn(
            "%s looks pruned, but quantization keeps only whole rows of a gradient at zero. If"
            " a hook masks its gradient, the pruned weights grow back. Apply the mask after"
            " backward() instead, or use torch.nn.utils.prune.",
            name,
        )


def _matrices(model: nn.Module) -> dict[str, Tensor]:
    """Return the trained parameters with at least two dimensions, by name."""
    return {name: p for name, p in model.named_parameters() if p.requires_grad and p.dim() > 1}
