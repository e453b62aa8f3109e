"""Moves a loss or a metric to the device of its model, for example with its class weights."""

from collections.abc import Collection
from functools import partial
from types import MethodType
from typing import Any

from torch import Tensor, nn
from torch.utils.data import Dataset

from decentral.inspection.object_walk import walk
from decentral.inspection.snapshot import is_library_class
from decentral.tasks.task import Task


def moves_on_worker(task: Task, name: str) -> bool:
    """Return whether a real worker moves the loss or metric `name` to its GPU.

    It moves modules, and torch's own functions. A metric of the output runs on the CPU instead.
    """
    function = {"loss": task.loss, **task.all_metrics}.get(name)
    package = str(getattr(function.func, "__module__", "")) if isinstance(function, partial) else ""
    is_movable = isinstance(function, nn.Module) or package.startswith("torch.")
    return is_movable and (name == "loss" or name in task.take_model)


def has_tensors_to_move(function: Any) -> bool:
    """Return whether `move_function_` finds a tensor on the CPU. Scalars work on any device."""
    tensors = []
    for part in _movable_parts(function):
        is_module = isinstance(part, nn.Module)
        tensors += [*part.parameters(), *part.buffers()] if is_module else part.keywords.values()
    return any(isinstance(each, Tensor) and each.is_cpu and each.ndim for each in tensors)


def move_function_(function: Any, device: str, shared: Collection[Any]) -> None:
    """Move the modules of `function`, and the tensors that a `partial` passes by name, in place.

    Other tensors stay, as in `Module.to`. So do the `shared` objects, which are the user's own.
    """
    kept = {*map(id, shared)}
    for part in _movable_parts(function, kept):
        if isinstance(part, partial):
            tensors = {key: each for key, each in part.keywords.items() if isinstance(each, Tensor)}
            part.keywords.update({key: tensor.to(device) for key, tensor in tensors.items()})
        else:
            part.to(device)


def _movable_parts(function: Any, skipped: Collection[int] = ()) -> list[Any]:
    """Return the outermost modules in `function` or its object, and the `partial` objects."""

    def enters(part: Any) -> bool:
        is_holder = isinstance(part, MethodType | partial | dict | list | tuple)
        is_closed = isinstance(part, nn.Module | Dataset) or is_library_class(type(part))
        return is_holder or not is_closed

    return [p for p in walk([function], skipped, enters) if isinstance(p, nn.Module | partial)]
