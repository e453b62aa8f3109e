"""Computes the optimum of logistic and linear regression by Newton's method in float64.

The loss and its derivatives are written in closed form, so the result is exact up to rounding.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal

import numpy as np
import torch
from scipy.sparse.linalg import LinearOperator, cg
from torch import Tensor
from torch.nn import functional

MAX_STEPS = 60
MAX_DENSE = 1500  # parameters; above this, conjugate gradients replace the explicit Hessian
BLOCK = 2**21  # feature values converted to float64 at a time
SINGULAR = 1e-13  # eigenvalues of the Hessian below this fraction of the largest count as 0

Loss = Literal["logistic", "softmax", "squares"]


def optimum(
    features: Tensor, targets: Tensor, *, loss: Loss, outputs: int, l2: float, bias: bool
) -> Tensor | None:
    """Return the parameters x that minimise mean loss(x; sample) + l2/2 ||x||^2.

    Args:
        features: the inputs, [samples, D].
        targets: classes, or numbers for the loss `squares`. For the loss `logistic`, targets above
            0 are the positive class.
        loss: the kind of loss.
        outputs: the number of outputs of the linear model.
        l2: the strength of the regularisation.
        bias: whether the model has a bias.

    Returns:
        x, flattened in the order of the parameters of `nn.Linear`. If several optima exist, the one
        with minimum norm, to which gradient descent converges from 0. None if no optimum is found,
        as when the classes are separable and `l2` is 0.
    """
    problem = _Problem(features, targets, loss, l2, bias)
    x = torch.zeros(outputs, features.shape[1] + bias, dtype=torch.float64)
    is_dense = x.numel() <= MAX_DENSE
    if not (is_dense or l2 or loss == "squares"):
        return None  # only the rank of the Hessian shows whether an optimum exists
    first_rank = None
    last_gain = math.inf
    for _ in range(MAX_STEPS):
        value, gradient = problem.value_and_gradient(x)
        step, rank = (_dense_step if is_dense else _iterated_step)(problem, x, gradient)
        first_rank = first_rank or rank
        if rank < first_rank:  # the loss has flattened along a direction in which x diverges
            return None
        gain = float((gradient * step).sum())
        is_near = step.norm() <= 1e-6 * (1 + x.norm())
        if is_near and not 0 < gain < last_gain / 4:  # only rounding errors are left
            return torch.cat([x[:, :-1].flatten(), x[:, -1]]) if bias else x.flatten()
        length = 1.0
        last_gain = gain
        while not is_near and problem.value(x - length * step) > value - length * gain / 4 + (
            1e-14 * value
        ):
            length /= 2
        x = x - length * step
    return None


@dataclass(frozen=True)
class _Problem:
    """The objective f(x) for x [outputs, D]. With `bias`, the last column of x is the bias."""

    features: Tensor
    targets: Tensor
    loss: Loss
    l2: float
    bias: bool

    def _blocks(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield blocks of (features in float64, targets), with a column of ones for the bias."""
        rows = max(1, BLOCK // self.features.shape[1])
        for a, targets in zip(self.features.split(rows), self.targets.split(rows), strict=True):
            yield (
                functional.pad(a.double(), (0, 1), value=1.0) if self.bias else a.double(),
                targets,
            )

    def _losses(self, scores: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Return the summed loss, and its gradient with respect to the scores, [rows, outputs]."""
        if self.loss == "softmax":
            total = functional.cross_entropy(scores, targets, reduction="sum")
            return total, scores.softmax(dim=1) - functional.one_hot(targets, scores.shape[1])
        if self.loss == "logistic":
            signs = torch.where(targets > 0, 1.0, -1.0).unsqueeze(1)
            return -functional.logsigmoid(signs * scores).sum(), -signs * (
                -signs * scores
            ).sigmoid()
        errors = scores - targets.unsqueeze(1)
        return errors.square().sum() / 2, errors

    def _curvature(self, scores: Tensor) -> Callable[[Tensor], Tensor]:
        """Return a function that multiplies v [rows, outputs] by the Hessian of the loss.

        The Hessian is taken with respect to the model's outputs, at `scores`.
        """
        if self.loss == "softmax":
            p = scores.softmax(dim=1)
            return lambda v: p * (v - (p * v).sum(dim=1, keepdim=True))
        if self.loss == "logistic":
            return lambda v: scores.sigmoid() * (-scores).sigmoid() * v
        return lambda v: v

    def value(self, x: Tensor) -> float:
        """Return the objective at the parameters `x`: the mean loss plus the L2 penalty."""
        return self.value_and_gradient(x)[0]

    def value_and_gradient(self, x: Tensor) -> tuple[float, Tensor]:
        value = 0.0
        gradient = torch.zeros_like(x)
        count = len(self.features)
        for a, targets in self._blocks():
            total, slopes = self._losses(a @ x.T, targets)
            value += float(total)
            gradient += slopes.T @ a
        return value / count + self.l2 / 2 * float(x.square().sum()), gradient / count + self.l2 * x

    def hessian_product(self, x: Tensor, v: Tensor) -> Tensor:
        """Return the product of the objective's Hessian at `x` with `v`, in the shape of `x`."""
        total = torch.zeros_like(x)
        for a, _ in self._blocks():
            total += self._curvature(a @ x.T)(a @ v.T).T @ a
        return total / len(self.features) + self.l2 * v

    def hessian(self, x: Tensor) -> Tensor:
        """Return the objective's Hessian at `x`, as a matrix [x.numel(), x.numel()]."""
        total = x.new_zeros(*x.shape, *x.shape)
        for a, _ in self._blocks():
            curvature = self._curvature(a @ x.T)
            for k, unit in enumerate(torch.eye(len(x), dtype=x.dtype)):
                for j, weights in enumerate(curvature(unit.expand(len(a), -1)).T):
                    total[k, :, j] += (a * weights.unsqueeze(1)).T @ a
        flat = total.reshape(x.numel(), -1) / len(self.features)
        return flat + self.l2 * torch.eye(x.numel(), dtype=x.dtype)


def _dense_step(problem: _Problem, x: Tensor, gradient: Tensor) -> tuple[Tensor, int]:
    """Return the minimum-norm Newton step, and the rank of the Hessian."""
    hessian = problem.hessian(x)
    right = gradient.flatten()
    if problem.l2:
        return torch.linalg.solve(hessian, right).view_as(x), x.numel()
    # The rank must not depend on the units of the features.
    units = problem.features.new_ones(x.shape[1], dtype=x.dtype)
    ends = torch.stack(torch.aminmax(problem.features, dim=0)).abs().amax(dim=0)
    units[: len(ends)] = torch.where(ends > 0, ends, 1)
    units = units.repeat(len(x))
    values, vectors = torch.linalg.eigh(hessian / units / units.unsqueeze(1))
    kept = values > SINGULAR * values[-1]
    step = vectors[:, kept] @ (vectors[:, kept].T @ (right / units) / values[kept]) / units
    flat = torch.linalg.qr(vectors[:, ~kept] / units.unsqueeze(1)).Q  # the Hessian's null space
    return (step - flat @ (flat.T @ step)).view_as(x), int(kept.sum())


def _iterated_step(problem: _Problem, x: Tensor, gradient: Tensor) -> tuple[Tensor, int]:
    """Return (Newton step, rank of the Hessian), solving by conjugate gradients.

    The rank is not computed, and is always reported as full: x.numel().
    """

    def product(v: np.ndarray) -> np.ndarray:
        return problem.hessian_product(x, torch.tensor(v).view_as(x)).flatten().numpy()

    hessian = LinearOperator((x.numel(), x.numel()), product, dtype=np.float64)  # pyright: ignore[reportCallIssue]
    step, _ = cg(hessian, gradient.flatten().numpy(), atol=1e-17, maxiter=1000)
    return torch.from_numpy(step).view_as(x), x.numel()
