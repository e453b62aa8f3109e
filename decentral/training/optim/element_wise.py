"""Tests whether an optimizer takes the same steps on flat tensors as on separate parameters."""

import math
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

SHAPES = ((130, 130), (3, 2, 2, 2), (5,))  # some optimizers treat only large matrices differently
SMALL_SHAPES = ((6, 4), *SHAPES[1:])
STEPS = 12  # some change their rule after a few steps
LR = MIN_DECAY = 0.01  # rounding would hide the effect of tiny values


class OptimizerProbe:
    """A few steps of the optimizer `create(parameters, **options)` with fixed gradients.

    A `rough` probe has small parameters and a wide tolerance. It can only rule an optimizer out,
    but stays fast if that builds a D x D preconditioner for a flat tensor, as Shampoo does.

    `tolerance` overrides the permitted error, as a fraction of a parameter's change.

    Attributes:
        start: The initial parameters of two workers, [2, D].
        gradients: Their gradients, [STEPS, 2, D].
        plain: The first worker's result if each parameter has its own shape, [D].
    """

    def __init__(
        self,
        create: Callable[..., Optimizer],
        options: Mapping[str, Any],
        rough: bool = False,
        tolerance: float | None = None,
    ):
        shapes = SMALL_SHAPES if rough else SHAPES
        self._tolerance = tolerance or (1e-3 if rough else 1e-5)
        self._sizes = sizes = [math.prod(shape) for shape in shapes]
        self._create, self._options = create, {**options, "lr": LR}
        generator = torch.Generator().manual_seed(0)
        self.start = start = torch.randn(2, sum(sizes), generator=generator)
        self.gradients = gradients = torch.randn(STEPS, *start.shape, generator=generator) + 0.5
        gradients[:, 1] *= 100
        # AdamP, for example, changes its rule if the gradient is orthogonal to the weights.
        start[:, ::2] = gradients[0, :, 1::2] = 0
        parts = zip(shapes, start[0].split(sizes), gradients[:, 0].split(sizes, 1), strict=True)
        self.plain = torch.cat([self._train(x.reshape(s), g, True) for s, x, g in parts])

    def _train(self, start: Tensor, gradients: Tensor, requires_grad: bool = False) -> Tensor:
        """Step a copy of `start`. A plain loop's parameters have `requires_grad`."""
        x = start.clone().requires_grad_(requires_grad)
        return take_steps(self.make(x), x, gradients)

    def make(self, x: Tensor) -> Optimizer:
        """Return an optimizer for `x`."""
        optimizer = self._create([x], **self._options)
        if isinstance(decay := optimizer.defaults.get("weight_decay"), int | float):
            optimizer.param_groups[0]["weight_decay"] = max(decay, MIN_DECAY)  # as a group may
        return optimizer

    def is_plain(self, x: Tensor) -> bool:
        """Return whether each parameter in `x`, [D], equals that of `plain` up to rounding."""
        parts = (
            t.nan_to_num(0, 0, 0).double().split(self._sizes)
            for t in (x, self.plain, self.start[0])
        )
        return all(
            found.dist(plain) <= self._tolerance * plain.dist(start) + 3e-7 * plain.norm()
            for found, plain, start in zip(*parts, strict=True)
        )

    def is_element_wise(self) -> bool:
        """Return whether the flat tensors of one worker and of stacked workers give `plain`."""
        forms = (self.start[0], self.gradients[:, 0]), (self.start, self.gradients)
        return all(self.is_plain(self._train(x, gradients)) for x, gradients in forms)


@torch.no_grad()
def take_steps(optimizer: Optimizer, x: Tensor, gradients: Tensor) -> Tensor:
    """Step with each of `gradients`, and return a flat view of the first worker's parameters."""
    for gradient in gradients:
        x.grad = gradient.reshape(x.shape).clone()
        optimizer.step()
    return x.detach().flatten()[: gradients.shape[-1]]
