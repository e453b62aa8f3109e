"""Gathers a model's outputs over batches, for metrics such as F1 that are not a mean."""

import copy
import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map, tree_unflatten

from decentral.tasks import Task
from decentral.tasks.batches.nests import map_leaves, tensors_in
from decentral.tasks.metrics import entries_of, numbers_of, own_copy
from decentral.tasks.target_counts import TargetCounts
from decentral.utils.messages import warn_once

# The outputs and targets of a set are gathered up to this size. Joining them takes as much again.
MAX_BYTES = 2**30
IGNORED_TARGET = -100  # pads integers, as in the collators of transformers
REMEDY = (
    "That is wrong for a metric that is not a mean over samples, such as F1; pass such a metric as"
    " a torchmetrics object"
)


class Prediction(NamedTuple):
    """The output and the target of a batch on the CPU, and the weight of its loss."""

    output: Any
    target: Any
    weight: float


def leaf_choices(output: Any, target: Any, batch_size: int, samples: int) -> list[tuple[bool, ...]]:
    """List the choices of the leaves of a batch's `output` to gather, from the smallest upwards.

    Each choice adds the next larger leaves, as long as a set of `samples` samples fits MAX_BYTES.
    The first choice has only the scalars.
    """
    sizes = []
    for leaf in tree_leaves(output):
        if isinstance(leaf, Tensor) and leaf.shape[:1] in ((), (batch_size,)):
            sizes.append(leaf.nbytes if leaf.ndim else 0)
        else:
            sizes.append(math.inf)
    available = MAX_BYTES * batch_size / samples - sum(t.nbytes for t in tensors_in(target))
    choices = []
    for limit in sorted({0, *sizes}):
        if not choices or sum(size for size in sizes if size <= limit) <= available:
            choices.append(tuple(size <= limit for size in sizes))
    return choices


def prediction_of(
    output: Any, target: Any, kept: Sequence[bool], weight: float, is_loss: bool
) -> Prediction:
    """Copy `target` and the `kept` leaves of `output` to the CPU. Other leaves become None.

    `is_loss` says whether a scalar output is the model's own loss.
    """
    if isinstance(output, Tensor) and _size(target) == 1 and not is_loss:
        output = torch.atleast_1d(output)  # the model may have squeezed its batch axis
    leaves, structure = tree_flatten(output)
    leaves = [
        leaf.detach().to("cpu", copy=True) if keep else None
        for leaf, keep in zip(leaves, kept, strict=True)
    ]
    target = tree_map(lambda leaf: leaf.to("cpu", copy=True), target)
    return Prediction(tree_unflatten(leaves, structure), target, weight)


def on_cpu(nest: Any) -> Any:
    """Return a model's output or a target with all its tensors on the CPU."""
    return map_leaves(lambda leaf: leaf.detach().cpu() if isinstance(leaf, Tensor) else leaf, nest)


def with_cpu_metrics(task: Task, names: Sequence[str]) -> Task:
    """Return a task whose metric functions `names` get their arguments on the CPU."""

    def score(name: str, output: Any, target: Any) -> Any:
        result = task.score(name, *on_cpu((output, target)))
        return result if isinstance(result, Mapping) else float(result)

    copied, functions = copy.copy(task), {name: partial(score, name) for name in names}
    copied.accuracy = functions.get("accuracy", task.accuracy)
    copied.metrics = {name: functions.get(name, each) for name, each in task.metrics.items()}
    return copied


def can_join(output: Any, target: Any, size: int) -> bool:
    """Return whether batches like this one, of `size` samples, can be joined tensor by tensor."""
    if isinstance(output, list) and len(output) == size:  # an entry per sample, as from a detector
        return False
    if isinstance(target, list | tuple) and len(target) == size:
        return False
    return all(isinstance(t, Tensor) and t.shape[:1] == (size,) for t in tree_leaves(target))


def _size(target: Any) -> int:
    return len(tree_leaves(target)[0])


def metric_of_all(task: Task, name: str, predictions: Sequence[Prediction]) -> dict[str, float]:
    """Compute the entries of the metric `name` on all `predictions` as one batch.

    Sequences of different lengths are padded, provided that this changes the metric of no batch.
    Otherwise the result is the mean over the batches, with a warning.
    """
    batches = [(each.output, each.target) for each in predictions]
    pairs = zip(batches, _padded_batches(predictions), strict=True)
    if all(_is_unchanged(task, name, *pair) for pair in pairs):
        return numbers_of(name, task.score(name, *as_one_batch(predictions)))
    warn_once(
        f"The metric {name} is averaged over batches, because their shapes differ and it does not"
        f" ignore the target {IGNORED_TARGET}. {REMEDY}."
    )
    results = [(numbers_on(task, name, batch), _size(batch[1])) for batch in batches]
    samples = sum(size for _, size in results)
    return {
        key: sum(numbers.get(key, math.nan) * size for numbers, size in results) / samples
        for key in results[0][0]
    }


def numbers_on(task: Task, name: str, batch: tuple[Any, Any]) -> dict[str, float]:
    """Compute the entries of the metric `name` on a copy of an output and its target."""
    return numbers_of(name, task.score(name, *own_copy(batch)))


def is_sample_mean(task: Task, name: str, output: Any, target: Any) -> bool | None:
    """Return whether the metric `name` of a batch is the mean of its values on single samples.

    A cross entropy is weighted by its number of targets, as in `Task.evaluate`. Return None if this
    batch cannot tell, because all its samples have nearly the same value.
    """
    size = _size(target)

    def weighted_entries(rows: slice) -> dict[str, tuple[float, float]]:
        def select(leaf: Any) -> Any:
            if not isinstance(leaf, Tensor) or leaf.shape[:1] != (size,):
                return leaf
            is_rounded = leaf.dtype in (torch.float16, torch.bfloat16)
            return leaf[rows].float() if is_rounded else leaf[rows]

        batch = own_copy(map_leaves(select, (output, target)))
        with TargetCounts(evaluates=True) as means:
            entries = entries_of(name, task.score(name, *batch))
        counts = {key: means.count_of(value) for key, value in entries.items()}
        return {k: (float(entries[k]), 1 if n is None else float(n)) for k, n in counts.items()}

    singles = [weighted_entries(slice(row, row + 1)) for row in range(size)]
    is_shown = True
    for key, (whole, _) in weighted_entries(slice(None)).items():
        values, weights = np.array([each[key] for each in singles if each[key][1]]).T
        scale = np.abs(np.nan_to_num(values)).max()
        if not np.isclose(np.average(values, weights=weights), whole, 0, 1e-4 * scale, True):
            return False
        is_shown = is_shown and bool(np.ptp(values) > 1e-2 * scale)
    return True if is_shown else None


def as_one_batch(predictions: Sequence[Prediction]) -> tuple[Any, Any]:
    """Pad and concatenate `predictions`, and return the output and the target."""
    weights = torch.tensor([each.weight for each in predictions], dtype=torch.float64)
    return tree_map(lambda *parts: _concatenate(parts, weights), *_padded_batches(predictions))


def _padded_batches(predictions: Sequence[Prediction]) -> list[tuple[Any, Any]]:
    """Return the output and the target of each batch, padded to common shapes."""
    batches = [(each.output, each.target) for each in predictions]
    blank = tree_map(_largest, *batches)
    return [tree_map(_padded, batch, blank) for batch in batches]


def _largest(*leaves: Tensor | None) -> Tensor | None:
    """Return a meta tensor with the largest size of `leaves` along each axis."""
    shapes = [leaf.shape for leaf in leaves if leaf is not None]
    return torch.empty([*map(max, zip(*shapes, strict=False))], device="meta") if shapes else None


def _padded(leaf: Tensor | None, like: Tensor) -> Tensor | None:
    """Pad all axes of `leaf` but the first to the shape of `like`."""
    if leaf is None or leaf.shape[1:] == like.shape[1:]:
        return leaf
    widths = [n for i in range(leaf.ndim - 1, 0, -1) for n in (0, like.shape[i] - leaf.shape[i])]
    is_index = leaf.is_signed() and not leaf.is_floating_point()
    return pad(leaf, widths, value=IGNORED_TARGET if is_index else 0)


def _is_unchanged(task: Task, name: str, batch: Any, padded: Any) -> bool:
    """Return whether the metric `name` has the same value on `batch` and on its `padded` copy."""
    if all(a is b for a, b in zip(tree_leaves(batch), tree_leaves(padded), strict=True)):
        return True
    try:
        before, after = (numbers_on(task, name, each) for each in (batch, padded))
    except Exception:  # the user's function rejects the padding
        return False
    return are_close(before, after, equal_nan=True)


def are_close(a: Mapping[str, float], b: Mapping[str, float], equal_nan: bool = False) -> bool:
    """Return whether two results of a metric are equal up to rounding."""
    return a.keys() == b.keys() and all(np.isclose(a[k], b[k], 1e-5, 0, equal_nan) for k in a)


def _concatenate(parts: Sequence[Any], weights: Tensor) -> Tensor | None:
    """Concatenate one leaf of all batches. A scalar, such as `output.loss`, is averaged."""
    if parts[0] is None:
        return None
    if any(part.ndim for part in parts):
        return torch.cat([torch.atleast_1d(part) for part in parts])
    return torch.where(weights > 0, torch.stack([*parts]) * weights, 0).sum() / weights.sum()
