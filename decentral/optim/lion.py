"""Lion, an optimizer that torch does not have."""

from collections.abc import Sequence
from typing import Annotated, Any

import torch
from pydantic import Field

from decentral.config.types import Fraction, NonNegative


class Lion(torch.optim.Optimizer):
    """Sign of an interpolated momentum: every element moves by lr, whatever its gradient's size.

        c <- beta1 m + (1 - beta1) g
        x <- x - lr (sign(c) + weight_decay x)
        m <- beta2 m + (1 - beta2) g

    A good lr is 3 to 10 times below AdamW's, and weight_decay as many times above it. It keeps
    one tensor of state where AdamW keeps two.

    Chen et al., Symbolic Discovery of Optimization Algorithms, NeurIPS 2023, arXiv 2302.06675,
    Algorithm 2.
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
        """One update of every parameter that has a gradient. Replicas pass no closure."""
        for group in self.param_groups:
            lr, (beta1, beta2) = group["lr"], group["betas"]
            for x in group["params"]:
                if x.grad is None:
                    continue
                if "exp_avg" not in self.state[x]:
                    self.state[x]["exp_avg"] = torch.zeros_like(x)
                m = self.state[x]["exp_avg"]
                sign = m.lerp(x.grad, 1 - beta1).sign_()
                x.mul_(1 - lr * group["weight_decay"]).sub_(sign, alpha=lr)
                m.lerp_(x.grad, 1 - beta2)
