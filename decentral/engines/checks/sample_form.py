"""Explains an error in the first batch, if the form of the samples has caused it."""

import inspect
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from torch import Tensor
from torch.utils.data import default_collate

from decentral.tasks import Task
from decentral.tasks.batches.collation import target_of
from decentral.tasks.batches.nests import is_numeric, is_object, nodes, stack_nests
from decentral.tasks.data import collator_of
from decentral.tasks.task import model_and_loss


def form_hint(task: Task, batch: Sequence[Any], error: Exception) -> str:
    """Return a further line for `error`, or "" if the form of `batch` does not explain it."""
    if batch and isinstance(error, TypeError | AttributeError):
        with suppress(Exception):  # the hint must not replace the user's error
            given = task.unpacked(batch)
            hint = _objects_hint(task, given, error) or _elements_hint(task, given, error)
            return hint or _lists_hint(task, given, error)
    return ""


def _objects_hint(task: Task, given: Any, error: Exception) -> str:
    """Return a hint if the user's code took a list of objects for one batched object."""
    collator = collator_of(task.train)
    if collator is None or collator.collate is not stack_nests:
        return ""
    for node in nodes(given):
        if not (isinstance(node, list | tuple) and node and all(map(is_object, node))):
            continue
        if isinstance(error, AttributeError):
            is_cause = isinstance(error.obj, type(node)) and hasattr(node[0], error.name or "")
        else:
            is_cause = f"not {type(node).__name__}" in str(error)
        if is_cause:
            return (
                f"\nOnly tensors and numbers are stacked, so the batch has {_describe(node)}. Give"
                " the Task a `collate` function that combines a list of samples into one batch"
            )
    return ""


def _lists_hint(task: Task, given: Any, error: Exception) -> str:
    """Return a hint if the user's code took a DataLoader's list of tensors for one tensor."""
    collator = collator_of(task.train)
    if collator is None or collator.collate is not default_collate or "list" not in str(error):
        return ""
    if not any(isinstance(node, list) and is_numeric(node) for node in nodes(given)):
        return ""
    return (
        "\nA DataLoader turns each list of numbers in a sample into a list of tensors. To get one"
        ' tensor, let the data set return tensors, as with_format("torch") does'
    )


def _elements_hint(task: Task, given: Any, error: Exception) -> str:
    """Return a hint if the model cannot take a tuple's inputs, or the loss its last element."""
    if "loss" in task.take_model or not isinstance(given, tuple) or target_of(given) is None:
        return ""
    *inputs, target = given
    is_text = isinstance(target, list | tuple) and isinstance(target[0], str)
    fails_on_text = is_text and type(target).__name__ in str(error)
    fails_on_inputs = "argument" in str(error) and not _accepts(task, inputs)
    if not (fails_on_text or fails_on_inputs):
        return ""
    return (
        "\nThe last element of a sample is the target, and the others are the model's inputs. So"
        f" the model was given ({', '.join(map(_describe, inputs))}), and the target is"
        f" {_describe(target)}. Give the Task a `collate` function that returns (input, ...,"
        " target), or write the loss as loss(model, batch)"
    )


def _accepts(task: Task, inputs: Sequence[Any]) -> bool:
    """Return whether the model's `forward` has parameters for all `inputs`."""
    signature = inspect.signature(model_and_loss(task.model)[0].forward)
    try:
        signature.bind_partial(*inputs)
    except TypeError:
        return False
    return True


def _describe(value: Any) -> str:
    if isinstance(value, Tensor):
        return f"a tensor {[*value.shape]}"
    if isinstance(value, list | tuple) and value:
        return f"a {type(value).__name__} of {len(value)} {type(value[0]).__name__} objects"
    return f"a {type(value).__name__}"
