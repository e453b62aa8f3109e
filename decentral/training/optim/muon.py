"""Muon, for the matrices of one worker or of all workers at once."""

import math
from typing import Any, Literal

import torch
from torch import Tensor

from decentral.utils.numbers import Fraction, NonNegative

A, B, C = 3.4445, -4.7750, 2.0315  # from Jordan et al., to raise small singular values fastest
ITERATIONS = 5
EPS = 1e-7


class Muon(torch.optim.Optimizer):
    """The Muon optimizer, which orthogonalizes the momentum of each weight matrix.

        m <- beta m + (1 - beta) g
        u <- beta m + (1 - beta) g, or m without nesterov
        x <- x - lr (s orthogonalized(u) + weight_decay x)

    Jordan et al., Muon: An optimizer for hidden layers in neural networks, 2024,
    https://kellerjordan.github.io/posts/muon/. The options are those of
    torch.optim.Muon, without the constants of the iteration.

    Args:
        params: matrices, or groups of them. In a group with a `shape` (rows, columns), the
            parameters and the state are flat: [..., D] holds one or more matrices of this shape.
        lr: the learning rate.
        weight_decay: the decoupled weight decay.
        momentum: beta, in [0, 1).
        nesterov: whether to use Nesterov momentum.
        adjust_lr_fn: `original` sets s = max(1, rows / columns)^(1/2). `match_rms_adamw` sets s =
            0.2 max(rows, columns)^(1/2), so that learning rates tuned for AdamW apply.
    """

    def __init__(
        self,
        params: Any,
        lr: NonNegative = 1e-3,
        weight_decay: NonNegative = 0.1,
        momentum: Fraction = 0.95,
        nesterov: bool = True,
        adjust_lr_fn: Literal["original", "match_rms_adamw"] = "original",
    ):
        options = {"lr": lr, "weight_decay": weight_decay, "momentum": momentum}
        super().__init__(params, options | {"nesterov": nesterov, "adjust_lr_fn": adjust_lr_fn})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        """Update every parameter that has a gradient. Closures are not supported."""
        for group in self.param_groups:
            lr, beta = group["lr"], group["momentum"]
            for x in group["params"]:
                if x.grad is None:
                    continue
                rows, columns = group.get("shape", x.shape)
                if group["adjust_lr_fn"] == "original":
                    scale = math.sqrt(max(1, rows / columns))
                else:
                    scale = 0.2 * math.sqrt(max(rows, columns))
                if "momentum_buffer" not in self.state[x]:
                    self.state[x]["momentum_buffer"] = torch.zeros_like(x)
                m = self.state[x]["momentum_buffer"]
                m.lerp_(x.grad, 1 - beta)
                u = x.grad.lerp(m, beta) if group["nesterov"] else m
                matrices = u.unflatten(-1, (-1, rows, columns)) if "shape" in group else u
                direction = orthogonalized(matrices).reshape(x.shape)
                x.mul_(1 - lr * group["weight_decay"]).sub_(direction, alpha=lr * scale)


def orthogonalized(matrices: Tensor) -> Tensor:
    """Return the matrices [..., rows, columns] with their singular values moved to about 1.

    This uses the Newton-Schulz iteration X <- a X + (b X X^T + c (X X^T)^2) X, starting from X /
    ||X||_F. The singular vectors do not change.
    """
    x = matrices
    if x.is_cuda and x.dtype == torch.float32:
        x = x.bfloat16()  # as torch.optim.Muon: GPUs multiply it many times faster
    tall = x.shape[-2] > x.shape[-1]
    if tall:
        x = x.mT
    x = x / x.norm(dim=(-2, -1), keepdim=True).clamp(min=EPS)
    for _ in range(ITERATIONS):
        gram = x @ x.mT
        x = A * x + (B * gram + C * gram @ gram) @ x
    return (x.mT if tall else x).to(matrices.dtype)
