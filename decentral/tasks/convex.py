"""The optimum of logistic and linear regression, by Newton's method in float64.

It takes the loss and its derivatives in closed form, so that the result is exact to rounding.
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
MAX_DENSE = 1500  # parameters up to which the Hessian is a matrix; beyond, conjugate gradients
BLOCK = 2**21  # numbers of the features that are in float64 at a time
SINGULAR = 1e-13  # eigenvalues of the Hessian that are this much smaller than the largest are 0

Loss = Literal["logistic", "softmax", "squares"]


def optimum(
    features: Tensor, targets: Tensor, *, loss: Loss, outputs: int, l2: float, bias: bool
) -> Tensor | None:
    """The x that minimises mean loss(x; sample) + l2/2 ||x||^2, flat as those of `nn.Linear`.

    features: [samples, D]. targets: classes, where those above 0 are the positive one of a
    `logistic` loss; or numbers. Of several optima it is the shortest, to which gradient descent
    goes from 0. None if there is none, because classes can be separated and `l2` is 0.
    """
    problem = _Problem(features, targets, loss, l2, bias)
    x = torch.zeros(outputs, features.shape[1] + bias, dtype=torch.float64)
    is_dense = x.numel() <= MAX_DENSE
    if not (is_dense or l2 or loss == "squares"):
        return None  # only the rank of the Hessian tells whether there is one
    first_rank, last_gain = None, math.inf
    for _ in range(MAX_STEPS):
        value, gradient = problem.value_and_gradient(x)
        step, rank = (_dense_step if is_dense else _iterated_step)(problem, x, gradient)
        first_rank = first_rank or rank
        if rank < first_rank:  # the loss has become flat along a way that goes on for ever
            return None
        gain = float((gradient * step).sum())
        is_near = step.norm() <= 1e-6 * (1 + x.norm())
        if is_near and not 0 < gain < last_gain / 4:  # only rounding errors are left
            return torch.cat([x[:, :-1].flatten(), x[:, -1]]) if bias else x.flatten()
        length, last_gain = 1.0, gain
        while not is_near and problem.value(x - length * step) > value - length * gain / 4 + (
            1e-14 * value
        ):
            length /= 2
        x = x - length * step
    return None


@dataclass(frozen=True)
class _Problem:
    """f(x) for x [outputs, D], whose last column is the bias if there is one."""

    features: Tensor
    targets: Tensor
    loss: Loss
    l2: float
    bias: bool

    def _blocks(self) -> Iterator[tuple[Tensor, Tensor]]:
        rows = max(1, BLOCK // self.features.shape[1])
        for a, targets in zip(self.features.split(rows), self.targets.split(rows), strict=True):
            yield (
                functional.pad(a.double(), (0, 1), value=1.0) if self.bias else a.double(),
                targets,
            )

    def _losses(self, scores: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """The sum of the losses, and its derivative by the scores, [rows, outputs]."""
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
        """Multiplies changes of the scores, [rows, outputs], by the losses' second derivative."""
        if self.loss == "softmax":
            p = scores.softmax(dim=1)
            return lambda v: p * (v - (p * v).sum(dim=1, keepdim=True))
        if self.loss == "logistic":
            return lambda v: scores.sigmoid() * (-scores).sigmoid() * v
        return lambda v: v

    def value(self, x: Tensor) -> float:
        return self.value_and_gradient(x)[0]

    def value_and_gradient(self, x: Tensor) -> tuple[float, Tensor]:
        value, gradient, count = 0.0, torch.zeros_like(x), len(self.features)
        for a, targets in self._blocks():
            total, slopes = self._losses(a @ x.T, targets)
            value += float(total)
            gradient += slopes.T @ a
        return value / count + self.l2 / 2 * float(x.square().sum()), gradient / count + self.l2 * x

    def hessian_product(self, x: Tensor, v: Tensor) -> Tensor:
        total = torch.zeros_like(x)
        for a, _ in self._blocks():
            total += self._curvature(a @ x.T)(a @ v.T).T @ a
        return total / len(self.features) + self.l2 * v

    def hessian(self, x: Tensor) -> Tensor:
        """[outputs D, outputs D]."""
        total = x.new_zeros(*x.shape, *x.shape)
        for a, _ in self._blocks():
            curvature = self._curvature(a @ x.T)
            for k, unit in enumerate(torch.eye(len(x), dtype=x.dtype)):
                for j, weights in enumerate(curvature(unit.expand(len(a), -1)).T):
                    total[k, :, j] += (a * weights.unsqueeze(1)).T @ a
        flat = total.reshape(x.numel(), -1) / len(self.features)
        return flat + self.l2 * torch.eye(x.numel(), dtype=x.dtype)


def _dense_step(problem: _Problem, x: Tensor, gradient: Tensor) -> tuple[Tensor, int]:
    """Newton's step, and the rank of the Hessian. Of several steps it is the shortest."""
    hessian, right = problem.hessian(x), gradient.flatten()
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
    flat = torch.linalg.qr(vectors[:, ~kept] / units.unsqueeze(1)).Q  # ways that change no loss
    return (step - flat @ (flat.T @ step)).view_as(x), int(kept.sum())


def _iterated_step(problem: _Problem, x: Tensor, gradient: Tensor) -> tuple[Tensor, int]:
    """As `_dense_step`, without a matrix. The rank is not known."""

    def product(v: np.ndarray) -> np.ndarray:
        return problem.hessian_product(x, torch.tensor(v).view_as(x)).flatten().numpy()

    hessian = LinearOperator((x.numel(), x.numel()), product, dtype=np.float64)  # pyright: ignore[reportCallIssue]
    step, _ = cg(hessian, gradient.flatten().numpy(), atol=1e-17, maxiter=1000)
    return torch.from_numpy(step).view_as(x), x.numel()
