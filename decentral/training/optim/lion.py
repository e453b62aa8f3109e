"""The Lion optimizer, which torch does not provide."""

from collections.abc import Sequence
from typing import Annotated, Any

import torch
from pydantic import Field

from decentral.utils.numbers import Fraction, NonNegative


class Lion(torch.optim.Optimizer):
    """The Lion optimizer, which moves every element by lr along the sign of its momentum.

        c <- beta1 m + (1 - beta1) g
        x <- x - lr (sign(c) + weight_decay x)
        m <- beta2 m + (1 - beta2) g

    It keeps one tensor of state where AdamW keeps two.

    Chen et al., Symbolic Discovery of Optimization Algorithms, NeurIPS 2023, arXiv 2302.06675,
    Algorithm 2.

    Args:
        params: the parameters or parameter groups to optimize.
        lr: the learning rate. A good value is 3 to 10 times smaller than for AdamW.
        betas: (beta1, beta2), each in [0, 1).
        weight_decay: the decoupled weight decay. A good value is 3 to 10 times larger than for
            AdamW.
    """

    def __init__(
        self,
        params: Any,
        lr: NonNegative = 1e-4,
        betas: Annotated[Sequence[Fraction], Field(min_length=2, max_length=2)] = (0.9, 0.99),
        weight_decay: NonNegative = 0.0,
    ):
        super().__init__(params, {"lr": lr, "betas": tuple(betas), "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        """Update every parameter that has a gradient. Closures are not supported."""
        for group in self.param_groups:
            lr = group["lr"]
            beta1, beta2 = group["betas"]
            for x in group["params"]:
                if x.grad is None:
                    continue
                if "exp_avg" not in self.state[x]:
                    self.state[x]["exp_avg"] = torch.zeros_like(x)
                m = self.state[x]["exp_avg"]
                sign = m.lerp(x.grad, 1 - beta1).sign_()
                x.mul_(1 - lr * group["weight_decay"]).sub_(sign, alpha=lr)
                m.lerp_(x.grad, 1 - beta2)
