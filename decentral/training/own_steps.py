"""Optimizer steps of workers that do not all train in every step (`participation` and `pace`).

Each worker must step as its own optimizer would. Adam's bias correction depends on the number of
steps that this worker has taken, but the optimizer of stacked workers has one counter for all.
"""

from collections.abc import Callable

import torch
from torch import Tensor
from torch.optim import Optimizer


def steps_taken(optimizer: Optimizer) -> int:
    """Return the optimizer's step counter. Without one, return 1 if it has state, and else 0."""
    states = [held for held in optimizer.state.values() if held]
    return max((int(held.get("step", 1)) for held in states), default=0)


def step_each(
    optimizer: Optimizer,
    make_optimizer: Callable[[list[Tensor]], Optimizer],
    x: Tensor,
    direction: Tensor,
    counts: Tensor,
    trains: Tensor,
) -> None:
    """Step the stacked workers that train, each with its own step count.

    Workers with equal counts step together, with a temporary optimizer for their rows.

    Args:
        optimizer: the optimizer of `x`. It supplies the options and holds the state.
        make_optimizer: the function that made it.
        x: the parameters, [n, D].
        direction: their gradient, [n, D].
        counts: the steps that each worker has taken before this one, int64 [n].
        trains: which workers take this step, bool [n].
    """
    if not _has_counter(optimizer):
        counts = counts.clamp(max=1)
    for count in counts[trains].unique().tolist():
        rows = (trains & (counts == count)).nonzero().flatten()
        part = x[rows]
        part.grad = direction[rows]
        stepper = make_optimizer([part])
        pairs: list[tuple[Tensor, Tensor]] = []
        for group, own in zip(optimizer.param_groups, stepper.param_groups, strict=True):
            own.update({name: value for name, value in group.items() if name != "params"})
            pairs += zip(group["params"], own["params"], strict=True)
        for whole, own in pairs:
            held = optimizer.state.get(whole, {})
            if count or "step" in held:  # see `forget_blank_state`
                stepper.state[own] = {
                    name: torch.full_like(value, count) if name == "step" else value[rows]
                    for name, value in held.items()
                }
        stepper.step()
        x[rows] = part
        for whole, own in pairs:
            for name, value in stepper.state[own].items():
                if name != "step":
                    optimizer.state[whole][name][rows] = value


def can_step_together(optimizer: Optimizer, counts: Tensor, trains: Tensor) -> bool:
    """Return whether one step of `optimizer` is right for all workers that train.

    The arguments are those of `step_each`.
    """
    if not counts.any() or not any(optimizer.state.values()):
        return True
    return not _has_counter(optimizer) and bool(counts[trains].all())


def forget_blank_state(optimizer: Optimizer) -> None:
    """Drop the zeros that stand in for the state of a worker that has not trained yet.

    An optimizer without a step counter recognizes its first step by the missing state: SGD then
    applies no dampening.
    """
    for held in optimizer.state.values():
        if "step" not in held:
            held.clear()


def _has_counter(optimizer: Optimizer) -> bool:
    return any("step" in held for held in optimizer.state.values())
