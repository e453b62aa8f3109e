"""Outer optimizers, which step towards a global average instead of adopting the average itself.

xbar is the global average. x_old is the outer model: the result of the last outer step, or the
initial model. The optimizers use the pseudo-gradient d = x_old - xbar as their gradient:

    plain      x <- xbar
    SlowMo     u <- beta u + d / gamma;   x <- x_old - alpha gamma u
    DiLoCo     SGD with Nesterov momentum: u <- beta u + d;   x <- x_old - lr (d + beta u)
    IsoLoCo    as DiLoCo, after equalizing the singular values of each matrix in d
    others     any element-wise optimizer of torch, such as adamw

All workers have the same xbar and x_old, so nothing more is sent. GASLoC is for outer steps between
neighbours, where each worker has an outer model of its own.
"""

from collections.abc import Callable, Sequence
from copy import copy
from typing import Any

import torch
from torch import Tensor, nn

from decentral.algorithms.outer_advice import outer_settings
from decentral.config.options import call, choose, split_name
from decentral.errors import UserError
from decentral.training.interfaces import Outer
from decentral.training.optim.needs_shapes import NeedsShapes
from decentral.training.optim.optimizers import OPTIMIZERS, optimizer
from decentral.training.optim.parameter_groups import places_of_matrices
from decentral.utils.numbers import Fraction, Positive


class SlowMo(Outer):
    """Slow momentum on the global averages (Wang et al. 2020, arXiv 1910.00643).

    `beta` is the outer momentum, usually 0.4 to 0.7. `alpha` is the outer learning rate, usually 1.
    The result is the plain average with beta 0 and alpha 1, and whenever the local learning rate
    gamma is 0.
    """

    uses_lr = True
    equation = "u <- beta u + (x_old - xbar) / gamma;  x <- x_old - alpha gamma u"

    def __init__(self, beta: Fraction = 0.5, alpha: Positive = 1.0):
        self.beta, self.alpha = beta, alpha

    def step(self, x: Tensor, state: dict[str, Tensor], lr: float) -> None:
        """Replace the global average `x` by the next model, with SlowMo's momentum step."""
        old, momentum = state["outer_model"], state["outer_momentum"]
        if lr > 0:
            momentum.mul_(self.beta).add_((old - x) / lr)
            x.copy_(old).sub_(momentum, alpha=self.alpha * lr)
        old.copy_(x)


class TorchOptimizer(Outer):
    """An element-wise torch optimizer, used as the outer optimizer.

    Its gradient is the pseudo-gradient: the previous outer model minus the global average. `name`
    and `options` select the optimizer. `key` is its config key, for error messages.
    """

    def __init__(self, name: str, options: dict[str, Any], key: str = "algorithm.outer"):
        self._make = optimizer(name, options, key)
        if isinstance(self._make, NeedsShapes):
            raise UserError(
                f"an outer optimizer must be element-wise, but {name} needs the shapes of the"
                " parameters; use sgd or adamw, for example",
                f"{key}.name",
            )
        self.equation = f"x <- {name} step from x_old with the gradient x_old - xbar"
        # Trial steps reveal which tensors and scalars the optimizer's state has.
        first, torch_state = self._step(torch.zeros(1), torch.ones(1), {})
        zeros = {entry: torch.zeros_like(value) for entry, value in torch_state.items()}
        self._starts_from_zeros = torch.equal(
            self._step(torch.zeros(1), torch.ones(1), zeros)[0], first
        )
        self._tensors = [entry for entry, value in torch_state.items() if value.dim()]
        self._numbers = [entry for entry, value in torch_state.items() if not value.dim()]
        self.remembers = "outer_model", *(f"outer_{entry}" for entry in self._tensors)
        self.counts = tuple(f"outer_{entry}" for entry in self._numbers)
        if not self._starts_from_zeros:
            self.counts += ("outer_steps",)

    def step(self, x: Tensor, state: dict[str, Tensor], lr: float) -> None:
        """Replace the global average `x` by the next model, with a step of the torch optimizer.

        The gradient is the outer model in `state` minus `x`. The local rate `lr` is unused.
        """
        old, torch_state = state["outer_model"], {}
        if self._starts_from_zeros or (state["outer_steps"] > 0).any():
            torch_state = {name: state[f"outer_{name}"] for name in self._tensors}
            # Scalars are the same for all workers.
            torch_state |= {
                name: state[f"outer_{name}"].flatten()[0].clone() for name in self._numbers
            }
        new, torch_state = self._step(old, old - x, torch_state)
        for name, value in torch_state.items():
            state[f"outer_{name}"].copy_(value)
        if not self._starts_from_zeros:
            state["outer_steps"] += 1
        x.copy_(new)

    def _step(
        self, x: Tensor, gradient: Tensor, torch_state: dict[str, Tensor]
    ) -> tuple[Tensor, dict[str, Tensor]]:
        """Run one step of the torch optimizer on `x` in place, and return `x` and the new state.

        `torch_state` is the optimizer's state for `x`, which is empty before the first step.
        """
        stepper = self._make([x])
        if torch_state:
            stepper.state[x] = torch_state
        x.grad = gradient
        stepper.step()
        x.grad = None
        torch_state = stepper.state[x]
        return x, {name: value for name, value in torch_state.items() if isinstance(value, Tensor)}


def diloco(
    lr: Positive = 0.7, momentum: Fraction | None = None, nesterov: bool = True
) -> TorchOptimizer:
    """Apply torch's SGD to the global averages: DiLoCo (Douillard et al. 2023, arXiv 2311.08105).

    The paper uses lr 0.7, momentum 0.9 and a period of 50 to 500. With lr 1 and momentum 0 the
    result is the plain average.

    Args:
        lr: The outer learning rate.
        momentum: The outer momentum. By default, `outer_settings` chooses it.
        nesterov: Whether to use Nesterov momentum instead of heavy-ball momentum.

    Returns:
        The outer optimizer.
    """
    if momentum is None:
        momentum = outer_settings(None, 1).momentum
    options = {"lr": lr, "momentum": momentum, "nesterov": nesterov and momentum > 0}
    outer = TorchOptimizer("sgd", options)
    outer.equation = "d = x_old - xbar;  u <- beta u + d;  x <- x_old - lr (d + beta u)"
    return outer


class IsoLoCo(Outer):
    """DiLoCo with equalized singular values in each matrix's pseudo-gradient (arXiv 2607.03011).

    The part U S V^T of d that belongs to a matrix becomes mean(S) U V^T. Vectors, embeddings and
    the last layer are unchanged, so a model without hidden matrices trains as with DiLoCo.
    """

    equation = "d = x_old - xbar = U S V^T;  DiLoCo's step with mean(S) U V^T"
    needs_matrices = True

    def __init__(self, lr: Positive = 0.7, momentum: Fraction | None = None):
        self._sgd = diloco(lr, momentum)
        self.remembers, self.counts = self._sgd.remembers, self._sgd.counts
        self._places: list[tuple[slice, torch.Size]] = []

    def for_model(self, model: nn.Module) -> IsoLoCo:
        return self.for_matrices(places_of_matrices(model))

    def for_matrices(self, places: Sequence[tuple[slice, torch.Size]]) -> IsoLoCo:
        configured = copy(self)
        configured._places = [*places]
        return configured

    def step(self, x: Tensor, state: dict[str, Tensor], lr: float) -> None:
        """Replace the global average `x` by the next model, with DiLoCo's outer step.

        The singular values of each matrix's pseudo-gradient are equalized first. `lr` is unused.
        """
        pseudo_gradient = state["outer_model"] - x
        for place, shape in self._places:
            matrices = pseudo_gradient[..., place].unflatten(-1, shape)
            pseudo_gradient[..., place] = with_equal_singular_values(matrices).flatten(-2)
        x.copy_(state["outer_model"] - pseudo_gradient)
        self._sgd.step(x, state, lr)


def with_equal_singular_values(matrices: Tensor) -> Tensor:
    """Map each matrix U S V^T of `matrices`, [..., rows, columns], to mean(S) U V^T.

    Singular values that are zero up to rounding stay zero, because their singular vectors are
    arbitrary and could differ between workers.
    """
    dtype = torch.promote_types(matrices.dtype, torch.float32)
    left, singular_values, right = torch.linalg.svd(matrices.to(dtype), full_matrices=False)
    tiny = max(matrices.shape[-2:]) * torch.finfo(dtype).eps * singular_values[..., :1]
    equal = singular_values.mean(dim=-1, keepdim=True) * (singular_values > tiny)
    return ((left * equal.unsqueeze(-2)) @ right).to(matrices.dtype)


class GASLoC(Outer):
    """Accelerated gossip of outer steps (Cagnasso et al. 2026, arXiv 2606.11081).

    For outer steps between neighbours. Each worker sends v, and W v is what it receives:

        v <- x_old + lr (theta - x_old);   x <- W v + momentum (v - v_old)

    v_old is v of the last round, at first the initial model.
    """

    equation = "v <- phi + lr (theta - phi);  phi <- W v + momentum (v - v_old);  theta <- phi"
    remembers = "outer_model", "outer_sent", "outer_momentum"

    def __init__(self, lr: Positive = 1.0, momentum: Fraction = 0.3):
        self.lr, self.momentum = lr, momentum

    def start(self, x: Tensor, fragments: int = 1) -> dict[str, Tensor]:
        """Return the initial optimizer state. The model `x` counts as the last sent message."""
        return super().start(x, fragments) | {"outer_sent": x.clone()}

    def message(self, x: Tensor, state: dict[str, Tensor]) -> Tensor:
        """Return the message for neighbours: the outer model, moved towards the local model `x`.

        The message and the momentum term for `step` are also stored in `state`.
        """
        moved = torch.lerp(state["outer_model"], x, self.lr)
        torch.sub(moved, state["outer_sent"], out=state["outer_momentum"]).mul_(self.momentum)
        state["outer_sent"].copy_(moved)
        return moved

    def step(self, x: Tensor, state: dict[str, Tensor], lr: float) -> None:
        """Add the momentum term to `x`, the average of the neighbours' messages, in place.

        The result is stored in `state` as the new outer model. `lr` is unused.
        """
        x += state["outer_momentum"]
        state["outer_model"].copy_(x)


OUTER: dict[str, Callable[..., Outer]] = {
    "slowmo": SlowMo,
    "diloco": diloco,
    "isoloco": IsoLoCo,
}


def choose_outer(chosen: Any, key: str) -> Outer:
    """Build the outer optimizer that a config selects: one of `OUTER`, or a torch optimizer.

    `chosen` is the config's `{name: ..., options}`, and `key` is its config key, for errors.
    """
    name, options = split_name(chosen, key, "slowmo")
    choose({**OUTER, **OPTIMIZERS}, name, f"{key}.name", "outer optimizer")
    if name in OUTER:
        return call(OUTER, name, options, key, "outer optimizer")
    return TorchOptimizer(name, options, key)
