"""Finds how much a batch counts in the mean of a loss over a whole test set.

A cross entropy is a mean over the targets that it does not ignore, each with the weight of its
class. So the mean of its values for several batches is not its value for all samples.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

WEIGHTED_MEANS = (functional.cross_entropy, functional.nll_loss)


class WeightedMeans(TorchFunctionMode):
    """A context that notes the calls of torch's weighted means, wherever the loss makes them.

    ignore_index: the target that the last of them has ignored.
    """

    def __init__(self) -> None:
        super().__init__()
        self.ignore_index = -100
        self._totals: list[tuple[Tensor, Tensor]] = []  # each mean, and what it was divided by

    def weight_of(self, value: Tensor) -> Tensor | None:
        """The sum of the weights of `value`, if it is one of these means."""
        return next((total for mean, total in self._totals if mean is value), None)

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        options = kwargs or {}
        result = func(*args, **options)
        if func in WEIGHTED_MEANS and not args[1].is_floating_point():
            target, self.ignore_index = args[1], options["ignore_index"]
            if options["reduction"] == "mean":
                weights = counts = target != self.ignore_index
                if options["weight"] is not None:
                    weights = counts * options["weight"][target.long() * counts]
                self._totals.append((result, weights.sum(dtype=torch.float64)))
        return result
