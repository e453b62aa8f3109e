"""The LAMB optimizer, which torch does not provide."""

import math
from collections.abc import Sequence
from typing import Annotated, Any

import torch
from pydantic import Field
from torch import Tensor

from decentral.utils.numbers import Fraction, NonNegative
from decentral.utils.tensors import by_dtype


class Lamb(torch.optim.Optimizer):
    """The LAMB optimizer, which scales Adam's step for each parameter to that parameter's norm.

        m <- beta1 m + (1 - beta1) g
        v <- beta2 v + (1 - beta2) g^2
        u <- (m / (1 - beta1^t)) / (sqrt(v / (1 - beta2^t)) + eps) + weight_decay x
        x <- x - lr (||x|| / ||u||) u

    The trust ratio ||x|| / ||u|| is not clipped. It is 1 if either norm is zero, so that a
    parameter that starts at zero can move. The optimizer does not clip gradients.

    You et al., Large Batch Optimization for Deep Learning: Training BERT in 76 minutes, ICLR 2020,
    arXiv 1904.00962, Algorithm 2, with the identity as the scaling function.

    Args:
        params: the parameters or parameter groups to optimize, each in its own shape.
        lr: the learning rate, which is the relative change of each parameter in a step.
        betas: (beta1, beta2), each in [0, 1).
        eps: the term that is added to the denominator.
        weight_decay: the weight decay, which is part of the scaled update.
        always_adapt: whether parameters without weight decay also get the trust ratio, as in the
            paper's algorithm. If false, they take Adam's step, as in many implementations.
    """

    def __init__(
        self,
        params: Any,
        lr: NonNegative = 1e-3,
        betas: Annotated[Sequence[Fraction], Field(min_length=2, max_length=2)] = (0.9, 0.999),
        eps: Annotated[float, Field(gt=0)] = 1e-6,
        weight_decay: NonNegative = 0.01,
        always_adapt: bool = True,
    ):
        options = {"lr": lr, "betas": tuple(betas), "eps": eps, "weight_decay": weight_decay}
        super().__init__(params, options | {"always_adapt": always_adapt})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        """Update every parameter that has a gradient. Closures are not supported."""
        for group in self.param_groups:
            for (xs,) in by_dtype([x for x in group["params"] if x.grad is not None]):
                self._update(xs, group)

    def _update(self, xs: list[Any], group: dict[str, Any]) -> None:
        """Update the parameters `xs` of `group`, which have one dtype."""
        beta1, beta2 = group["betas"]
        updates = self._adam_updates(xs, beta1, beta2, group["eps"])
        if group["weight_decay"]:
            torch._foreach_add_(updates, xs, alpha=group["weight_decay"])
        if group["weight_decay"] or group["always_adapt"]:
            norms = torch.stack(torch._foreach_norm([*xs, *updates])).view(2, -1)
            ratios = torch.where((norms == 0).any(dim=0), 1.0, norms[0] / norms[1])
            torch._foreach_addcmul_(xs, updates, ratios.unbind(), value=-group["lr"])
        else:
            torch._foreach_add_(xs, updates, alpha=-group["lr"])

    def _adam_updates(
        self, xs: list[Any], beta1: float, beta2: float, eps: float
    ) -> tuple[Tensor, ...]:
        """Update the moments of the parameters `xs`, and return Adam's bias-corrected updates."""
        states, gradients = [self.state[x] for x in xs], [x.grad for x in xs]
        for x, state in zip(xs, states, strict=True):
            if not state:
                state.update(step=0, exp_avg=torch.zeros_like(x), exp_avg_sq=torch.zeros_like(x))
            state["step"] += 1
        m, v, steps = ([s[name] for s in states] for name in ("exp_avg", "exp_avg_sq", "step"))
        torch._foreach_lerp_(m, gradients, 1 - beta1)
        torch._foreach_mul_(v, [beta2] * len(v))
        torch._foreach_addcmul_(v, gradients, gradients, value=1 - beta2)
        # The denominator includes both bias corrections, which saves a pass over the parameters.
        denominators = torch._foreach_sqrt(v)
        torch._foreach_mul_(denominators, [(1 - beta1**t) / math.sqrt(1 - beta2**t) for t in steps])
        torch._foreach_add_(denominators, [(1 - beta1**t) * eps for t in steps])
        return torch._foreach_div(m, denominators)
