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
from decentral.training.optim.element_wise import LR, STEPS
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
    obstacle = None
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
    start, early, late = values[0], values[1:3], values[3:]

    def train(x: Tensor, gradients: Tensor, optimizer: Optimizer | None = None) -> Optimizer:
        optimizer = optimizer or ShapedOptimizer(x, named, lambda p: create([*p.values()], lr=LR))
        for gradient in gradients:
            x.grad = gradient
            optimizer.step()
        return optimizer

    train(plain := start.clone(), values[1:])
    first = train(x := start.clone(), early)
    resumed = train(resumed_x := x.clone(), early[:0])
    try:
        torch.save(first.state_dict(), file := io.BytesIO())
        resumed.load_state_dict(load_safely(file))
    except (pickle.PickleError, AttributeError, TypeError):
        return "has other state than tensors, numbers and strings, which a checkpoint cannot hold"
    train(resumed_x, late, resumed)
    if not resumed_x.dist(plain) <= 1e-5 * plain.dist(start) + 3e-7 * plain.norm():
        return (
            "has other state than `self.state` and `self.param_groups`, or draws random numbers,"
            " so a resumed run would take other steps"
        )
    train(x.add_(SHIFT), late, first)
    if keeps_copy(x, plain):
        return "keeps its own copy of the parameters, which would undo the workers' averages"
    return None


def keeps_copy(shifted: Tensor, plain: Tensor) -> bool:
    """Return whether parameters that were moved by `SHIFT` have been pulled back to `plain`."""
    return bool((shifted - plain).mean() < 0.6 * SHIFT)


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
