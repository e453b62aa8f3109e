"""Marks the optimizers that run in a `ShapedOptimizer`, and verifies that a user's class can."""

import io
import pickle
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from decentral.config.user_code import error_with_line
from decentral.training.optim.element_wise import LR, STEPS, take_steps
from decentral.training.shaped_optimizer import ShapedOptimizer, placeholder
from decentral.utils.states import load_safely

SHIFT = 1000.0  # stands for an average, which moves the parameters between two steps
MATRICES = (6, 4), (3, 5)
OTHERS = (3, 2, 2, 2), (5,)


@dataclass(frozen=True)
class NeedsShapes:
    """The factory of an optimizer that needs each parameter in its own shape.

    Attributes:
        create: Creates the optimizer for such parameters, or for groups of them.
    """

    create: Callable[[list[Any]], Optimizer]

    def __call__(self, parameters: list[Any]) -> Optimizer:
        """Return an instance for a placeholder, which serves to read options and try schedules."""
        return self.create([placeholder()])


def obstacle_with_shapes(create: Callable[..., Optimizer], only_matrices: bool) -> str | None:
    """Return why `create(parameters, lr=...)` cannot run in a `ShapedOptimizer`, or None."""
    with _distributed_calls() as calls:
        try:
            obstacle = _try_steps(create, MATRICES if only_matrices else MATRICES + OTHERS)
        except Exception as error:
            obstacle = f"fails in a trial step: {error_with_line(error)}"
    if calls:
        return f"calls torch.distributed.{calls[0]}, whose default group is not that of the workers"
    return obstacle


def _try_steps(create: Callable[..., Optimizer], shapes: Sequence[tuple[int, ...]]) -> str | None:
    """Take a few steps, also after a resume and after an average, and return what goes wrong."""
    named = {str(index): torch.Size(shape) for index, shape in enumerate(shapes)}
    size = sum(shape.numel() for shape in named.values())
    values = torch.randn(STEPS + 1, size, generator=torch.Generator().manual_seed(0))
    start, gradients = values[0], values[1:]

    def make(x: Tensor) -> Optimizer:
        return ShapedOptimizer(x, named, lambda p: create([*p.values()], lr=LR))

    def is_plain(x: Tensor) -> bool:
        return bool(x.dist(plain) <= 1e-5 * plain.dist(start) + 3e-7 * plain.norm())

    plain = start.clone()
    take_steps(make(plain), plain, gradients)
    return obstacle_between_steps(make, start, gradients, is_plain)


def obstacle_between_steps(
    make: Callable[[Tensor], Optimizer],
    start: Tensor,
    gradients: Tensor,
    is_plain: Callable[[Tensor], bool],
) -> str | None:
    """Interrupt the steps of `make(x)` by a resume and by an average, and return what goes wrong.

    `is_plain` returns whether parameters equal the result of uninterrupted steps from `start`.
    """
    x = start.clone()
    first = make(x)
    resumed_x = take_steps(first, x, gradients[:2]).clone()
    resumed = make(resumed_x)
    try:
        torch.save(first.state_dict(), file := io.BytesIO())
        resumed.load_state_dict(load_safely(file))
    except pickle.PickleError, AttributeError, TypeError:
        return "has other state than tensors, numbers and strings, which a checkpoint cannot hold"
    if not is_plain(take_steps(resumed, resumed_x, gradients[2:])):
        return (
            "has other state than `self.state` and `self.param_groups`, or draws random numbers,"
            " so a resumed run would take other steps"
        )
    shifted = take_steps(first, x.add_(SHIFT), gradients[2:])
    if (shifted - resumed_x).mean() < 0.6 * SHIFT and _is_pulled_back(make, start, gradients):
        return "keeps its own copy of the parameters, which would undo the workers' averages"
    return None


def _is_pulled_back(make: Callable[[Tensor], Optimizer], start: Tensor, gradients: Tensor) -> bool:
    """Return whether steps lead back to parameters that an average has replaced.

    Two optimizers begin at different points, and continue from the same one. A projection, such as
    a clamp, undoes a large shift too, but treats both optimizers alike.
    """
    x, other_x = start.clone(), -start
    optimizer, other = make(x), make(other_x)
    take_steps(optimizer, x, gradients[:2])
    take_steps(other, other_x, gradients[:2])
    jump = x.dist(other_x)
    x.copy_(other_x)
    take_steps(optimizer, x, gradients[2:])
    take_steps(other, other_x, gradients[2:])
    return bool(x.dist(other_x) > 0.1 * jump)


@contextmanager
def _distributed_calls() -> Iterator[list[str]]:
    """Yield a list of the functions of torch.distributed that code outside torch calls."""
    calls: list[str] = []

    def observe(frame: FrameType, event: str, _: Any) -> None:
        is_c10d = frame.f_globals.get("__name__") == "torch.distributed.distributed_c10d"
        if event == "call" and is_c10d and frame.f_back is not None:
            caller = frame.f_back.f_globals.get("__name__", "").partition(".")[0]
            if caller not in ("torch", "importlib") and frame.f_code.co_name.isidentifier():
                calls.append(frame.f_code.co_name)

    if sys.getprofile() is not None:  # a running profiler could not be restored
        yield calls
        return
    sys.setprofile(observe)
    try:
        yield calls
    finally:
        sys.setprofile(None)
