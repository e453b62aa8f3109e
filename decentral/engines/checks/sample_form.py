"""Describes the first batch after an error that the form of the samples may have caused."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from torch import Tensor

from decentral.tasks import Task
from decentral.tasks.batches.collation import target_of


def form_hint(task: Task, batch: Sequence[Any], error: Exception) -> str:
    """Return a further line for an `error` of types, unless `batch` is a pair of tensors."""
    if not batch or not isinstance(error, TypeError | AttributeError):
        return ""
    with suppress(Exception):  # the hint must not replace the user's error
        given = task.unpacked(batch)
        if isinstance(given, tuple | list) and [*map(type, given)] == [Tensor, Tensor]:
            return ""
        hint = f"\nThe batch is {_describe(given)}."
        if isinstance(given, Mapping) and "unexpected keyword argument" in str(error):
            return f"{hint} Remove the entry that forward does not take, or use loss(model, batch)"
        is_split = isinstance(given, tuple) and "loss" not in task.take_model
        if is_split and target_of(given) is not None:
            hint += " Its last element is the target, and the others are the model's inputs."
        return (
            f"{hint} For another form, give the Task a `collate` function, or let the data set"
            ' return tensors, as with_format("torch") does'
        )
    return ""


def _describe(value: Any) -> str:
    if isinstance(value, Tensor):
        return f"a tensor {[*value.shape]}"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {_describe(each)}" for key, each in value.items()) + "}"
    if isinstance(value, tuple) and any(isinstance(each, Tensor) for each in value):
        return f"({', '.join(map(_describe, value))})"
    if isinstance(value, list | tuple) and value:
        return f"a {type(value).__name__} of {len(value)} {type(value[0]).__name__} objects"
    return f"a {type(value).__name__}"
