"""Determines the weight of a batch when a loss is averaged over a whole test set.

A cross entropy is a mean over the targets that it does not ignore, weighted by class. The plain
mean of its values on several batches therefore differs from its value on all samples.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

WEIGHTED_MEANS = (functional.cross_entropy, functional.nll_loss)


class WeightedMeans(TorchFunctionMode):
    """A context manager that records the denominator of each `cross_entropy` or `nll_loss` call.

    Attributes:
        ignore_index: the `ignore_index` of the most recent call.
        compared: the scores, [batch, classes, ...], and the targets of the most recent call.
    """

    def __init__(self) -> None:
        super().__init__()
        self.ignore_index = -100
        self.compared: tuple[Tensor, Tensor] | None = None
        self._totals: list[tuple[Tensor, Tensor]] = []  # each mean and its denominator

    def weight_of(self, value: Tensor) -> Tensor | None:
        """Return the total weight of the targets over which the loss `value` was averaged.

        Returns None unless `value` came from `cross_entropy` or `nll_loss` inside this context.
        """
        return next((total for mean, total in self._totals if mean is value), None)

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Call `func`, and record the mean's denominator for `cross_entropy` and `nll_loss`."""
        options = kwargs or {}
        result = func(*args, **options)
        if func in WEIGHTED_MEANS and not args[1].is_floating_point():
            target, self.ignore_index = args[1], options["ignore_index"]
            self.compared = args[0], target
            if options["reduction"] == "mean":
                weights = counts = target != self.ignore_index
                if options["weight"] is not None:
                    weights = counts * options["weight"][target.long() * counts]
                self._totals.append((result, weights.sum(dtype=torch.float64)))
        return result
