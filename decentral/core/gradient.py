"""`Gradient`, through which the core reaches the model, the loss and the data."""

from collections.abc import Callable, Sequence
from typing import Protocol

import torch
from torch import Tensor

from decentral.core.layout import Layout
from decentral.core.reduction import Reduction
from decentral.core.segment import Batches


class Gradient(Protocol):
    """Computes losses and gradients at `parameters`, on a separate batch for each worker.

    See module_gradient.py for one worker, and simulator/stacked_gradient.py for all workers.
    """

    parameters: Tensor  # [..., D], trained in place
    layout: Layout  # of the model's tensors in `parameters`
    buffers: Tensor  # [..., B], float buffers such as BatchNorm statistics; B may be 0
    counters: dict[str, Tensor]  # integer buffers, [..., *shape]
    batches: Batches  # which batches a step takes
    reduction: Reduction  # how their gradients become the gradient of the step
    measures: bool  # whether a call also computes `variance`
    variance: Tensor | None  # [...], of the gradients of the step's batches

    @property
    def value(self) -> Tensor:
        """The gradient that the last call computed, [..., D]."""
        ...

    def __call__(self, step: int) -> Tensor:
        """Compute the gradient on the batch of `step`, and return the losses, [...].

        The gradient is stored in `value` and in `parameters.grad`.
        """
        ...

    def losses(self, step: int) -> Tensor:
        """Return the losses on the batch of `step`, [...], without computing a gradient."""
        ...


class GradientOfSome(Gradient, Protocol):
    """The gradient of stacked workers that are at different steps."""

    def for_workers(self, rows: Sequence[int], steps: Sequence[int]) -> Tensor:
        """Compute the gradients of the workers `rows` only, and return their losses.

        Worker `rows[i]` uses its batch of step `steps[i]`. The gradients are stored in `value`.
        """
        ...


class FunctionGradient:
    """A `Gradient` without a module, for the parameters `x`, [..., D].

    `compute(x, step)` returns the losses, [...], and their gradients, [..., D].
    """

    def __init__(self, x: Tensor, compute: Callable[[Tensor, int], tuple[Tensor, Tensor]]):
        self.parameters = x
        self.layout = Layout({"x": x.new_empty(x.shape[-1])})
        self.buffers = x[..., :0]
        self.counters: dict[str, Tensor] = {}
        self.value = torch.zeros_like(x)
        self.batches = Batches(1)
        self.measures = False
        self.variance: Tensor | None = None
        self.reduction = Reduction()
        self._compute = compute

    def __call__(self, step: int) -> Tensor:
        losses, gradient = self._compute(self.parameters, step)
        self.parameters.grad = self.value.copy_(gradient)
        return losses

    def losses(self, step: int) -> Tensor:
        return self._compute(self.parameters, step)[0]
