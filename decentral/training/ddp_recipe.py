"""Converts the settings of DDP for workers that take their own steps: `algorithm.ddp_recipe`.

The workers first average their gradients, as DDP does. After this warm-up, each of the n workers
steps with its own gradient g, whose square is about n times that of the mean gradient:

    Adam:       v <- beta v + (1 - beta) g^2 / n,    beta = min(beta2^(1/n), max(beta2, 0.999))
    clipping:   g <- c g, and then each parameter's gradient is clipped to clip_norm
                c <- min(1, sqrt(n) clip_norm / ||g||) for the next step, with the unscaled g

This is a heuristic of this project; benchmarks/methods/ddp_recipe.py measures it on small models.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from decentral.network.comm import accumulation_dtype
from decentral.training.model.gradients import Reduction, clip_coefficient
from decentral.training.norms import norm
from decentral.training.rule import StepRule
from decentral.training.shaped_optimizer import ShapedOptimizer

# A key of each parameter group, so that it is saved and copied with the optimizer's state. Its
# value is the n for which that state has been converted, or 0 during the warm-up.
CONVERTED_FOR = "decentral_converted_for"
COEFFICIENT = "clip_coefficient"  # the key of c in the replica's state, [..., 1]
MAX_BETA2 = 0.999  # to which the conversion raises a lower beta2


class DdpRecipe:
    """The warm-up of one replica, and the conversion of its optimizer.

    Args:
        warmup_steps: The number of steps of the warm-up.
        warmup_rule: The step rule of the warm-up, which averages gradients.
        optimizer: The local optimizer.
        nested: Optimizers inside `optimizer` that hold its state.
    """

    def __init__(
        self,
        warmup_steps: int,
        warmup_rule: StepRule,
        optimizer: Optimizer,
        nested: Sequence[Optimizer] = (),
    ):
        self.warmup_steps = warmup_steps
        self.warmup_rule = warmup_rule
        self._optimizer = optimizer
        self._nested = nested
        for group in optimizer.param_groups:  # torch.distributed.checkpoint loads only known keys
            group.setdefault(CONVERTED_FOR, 0)

    @property
    def has_switched(self) -> bool:
        """Whether a step after the warm-up has begun. A longer run does not return to it."""
        return bool(self._optimizer.param_groups[0].get(CONVERTED_FOR))

    def is_warmup(self, step: int) -> bool:
        """Return whether the current or a later `step` averages gradients."""
        return step < self.warmup_steps and not self.has_switched

    @contextmanager
    def converted(self, workers: int, steps_taken: Tensor | None = None) -> Iterator[None]:
        """Let Adam take a step after the warm-up. Outside the context it has the user's options.

        Adam keeps n v as its second moment, so a fused kernel needs only other options.

        Args:
            workers: The number of present workers, n.
            steps_taken: The steps of stacked workers, [n], if Adam's common counter is not valid.
        """
        originals = []
        for index, group in enumerate(self._optimizer.param_groups):
            before = group.get(CONVERTED_FOR) or 1
            group[CONVERTED_FOR] = workers
            if not is_adam(group):
                continue
            if before != workers:
                for state in self._states(index):
                    _convert_state(state, float(group["betas"][1]), before, workers, steps_taken)
            options = _converted_options(group, workers)
            originals.append((group, {key: group[key] for key in options}))
            group.update(options)
        try:
            yield
        finally:
            for group, options in originals:
                group.update(options)

    def _states(self, index: int) -> list[dict[str, Any]]:
        """Return the state of each parameter in the group number `index`."""
        if isinstance(self._optimizer, ShapedOptimizer):
            return self._optimizer.states_of_group(index)
        parameters = self._optimizer.param_groups[index]["params"]
        states = [each.state for each in (self._optimizer, *self._nested)]
        return [state[p] for state in states for p in parameters if p in state]


def is_adam(group: Mapping[str, Any]) -> bool:
    """Return whether a parameter group has the options of torch's Adam or AdamW."""
    return "amsgrad" in group and "decoupled_weight_decay" in group


def unconverted_note(groups: Sequence[Mapping[str, Any]]) -> str | None:
    """Return a message if some of the parameter `groups` keep their settings, or else None."""
    if all(map(is_adam, groups)):
        return None
    return "ddp_recipe converts only torch's Adam and AdamW; other optimizers keep their settings"


def longer_beta2(beta2: float, workers: int) -> float:
    """Return the beta2 with which a worker averages as many samples as DDP, up to a limit."""
    return min(beta2 ** (1 / workers), max(beta2, MAX_BETA2))


def _converted_options(group: Mapping[str, Any], workers: int) -> dict[str, Any]:
    """Return the options with which Adam steps as if its second moment took g^2 / `workers`."""
    root = math.sqrt(workers)
    beta1, beta2 = group["betas"]
    options = {
        "lr": group["lr"] * root,
        "eps": group["eps"] * root,
        "betas": (beta1, longer_beta2(beta2, workers)),
    }
    if group["decoupled_weight_decay"]:  # AdamW multiplies it by the rate
        options["weight_decay"] = group["weight_decay"] / root
    return options


def _convert_state(
    state: Mapping[str, Any], beta2: float, before: int, workers: int, steps_taken: Tensor | None
) -> None:
    """Rescale Adam's `state` from `before` to `workers`, so that its bias-corrected v is kept."""
    if "exp_avg_sq" not in state:
        return
    steps = max(1, int(state["step"]))
    if steps_taken is not None:
        steps = steps_taken.clamp(min=1).double().unsqueeze(-1)
    old, new = (n * (1 - longer_beta2(beta2, n) ** steps) for n in (before, workers))
    for name in state.keys() & {"exp_avg_sq", "max_exp_avg_sq"}:
        state[name].mul_(new / old)


def initial_coefficient(x: Tensor) -> Tensor:
    """Return the clipping coefficient before the first step, for the parameters `x`, [..., D]."""
    return x.new_ones(*x.shape[:-1], 1, dtype=accumulation_dtype(x.dtype))


def update_coefficient_(coefficient: Tensor, length: Tensor, max_norm: float) -> None:
    """Set `coefficient` for a gradient of the norm `length`, [..., 1], if that is finite."""
    coefficient.copy_(
        torch.where(length.isfinite(), clip_coefficient(length, max_norm), coefficient)
    )


class DelayedClipping:
    """Clips the gradient of one step after the warm-up, in any number of parts.

    Args:
        reduction: Provides `clip_norm`, and sums over the shards of a worker.
        coefficient: The coefficient c of the previous step, [..., 1]. `finish` updates it.
        shapes: The shapes of the parameters, or of this process's shards.
    """

    def __init__(self, reduction: Reduction, coefficient: Tensor, shapes: Sequence[torch.Size]):
        assert reduction.clip_norm is not None, "the run clips"
        self._clip_norm = reduction.clip_norm
        self._sum_shards = reduction.sum_shards
        self._coefficient = coefficient
        self._sizes = [shape.numel() for shape in shapes]
        self._norms = coefficient.new_zeros(*coefficient.shape[:-1], len(shapes))

    def __call__(self, part: Tensor, parameters: slice) -> Tensor:
        """Clip `part`, the gradient of the `parameters` with these indices, in place.

        Returns:
            The squared norm of `part` before clipping, float64 [...].
        """
        gradients = part.split(self._sizes[parameters], dim=-1)
        norms = local = torch.stack([norm(gradient) for gradient in gradients], dim=-1)
        if self._sum_shards is not None:
            norms = self._sum_shards(local.square()).sqrt()
        self._norms[..., parameters] = norms
        factors = self._coefficient * clip_coefficient(self._coefficient * norms, self._clip_norm)
        if not (factors.is_cpu and (factors == 1).all()):  # a GPU would have to wait
            for gradient, factor in zip(gradients, factors.split(1, dim=-1), strict=True):
                gradient.mul_(factor)
        return local.double().square().sum(dim=-1)

    def finish(self, workers: int) -> None:
        """Set the coefficient of the next step, once all parts have been clipped."""
        length = norm(self._norms).unsqueeze(-1) / math.sqrt(workers)
        update_coefficient_(self._coefficient, length, self._clip_norm)
