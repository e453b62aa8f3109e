"""Gathers a model's outputs over batches, for metrics such as F1 that are not a mean."""

import copy
import math
import mmap
from collections.abc import Iterator, Mapping, Sequence
from functools import partial, reduce
from operator import getitem
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import TreeSpec, tree_flatten, tree_leaves, tree_map, tree_unflatten

from decentral.engines.evaluation.means import PLAIN, means_of, varied
from decentral.errors import UserError
from decentral.tasks import Task
from decentral.tasks.batches.nests import cloned, map_leaves, tensors_in
from decentral.tasks.data import is_integer
from decentral.tasks.metrics import numbers_of
from decentral.utils.messages import warn_once

MAX_BYTES = 2**30  # the outputs and targets of a set are gathered up to this size
IGNORED_TARGET = -100  # pads integers, as in the collators of transformers
MIN_MAPPED_BYTES = 2**17
TRIAL_BATCHES = 4  # the number of batches on which a mean is tried

Path = tuple[Any, ...]  # the keys that lead from (output, target) to one of its parts


class NoMean(UserError):
    """A metric is no mean over samples, and the outputs of all batches cannot be joined for it."""

    def __init__(self, name: str, reason: str):
        super().__init__(
            f"the metric {name} is not a mean over samples, so it needs the outputs of all held-out"
            f" samples at once, but {reason}. Compute it in your own loop, which you pass to the"
            " Task as `evaluate`, or pass an object with `update`, `compute` and `reset`",
            "task.name",
        )


class _Entries(list[Any]):
    """A list with an entry per sample, as from a detector. It is a leaf for torch's pytrees."""


class Prediction(NamedTuple):
    """The output and the target of a batch on the CPU, and the weight of its loss."""

    output: Any
    target: Any
    weight: float


def list_paths(small: Any, large: Any, path: Path = ()) -> Iterator[Path]:
    """Yield the paths of the lists that are twice as long in a batch of twice the size."""
    if isinstance(small, list | tuple) and 0 < 2 * len(small) == len(large):
        yield path
    elif isinstance(small, Mapping | list | tuple):
        for key in small if isinstance(small, Mapping) else range(len(small)):
            yield from list_paths(small[key], large[key], (*path, key))


def flattened(output: Any, target: Any, lists: Sequence[Path]) -> list[tuple[list[Any], TreeSpec]]:
    """Flatten `output` and `target`. Each of the `lists` becomes a single leaf."""
    found = {id(reduce(getitem, path, (output, target))) for path in lists}
    trees = [tree_flatten(each, lambda node: id(node) in found) for each in (output, target)]
    return [
        ([_Entries(leaf) if id(leaf) in found else leaf for leaf in leaves], structure)
        for leaves, structure in trees
    ]


def has_rows(leaf: Any, size: int) -> bool:
    """Return whether a leaf of `flattened` has an entry for each of `size` samples."""
    return isinstance(leaf, _Entries) or (isinstance(leaf, Tensor) and leaf.shape[:1] == (size,))


def leaf_choices(
    leaves: Sequence[Any], target: Any, batch_size: int, samples: int
) -> list[tuple[bool, ...]]:
    """List the choices of the `leaves` of a batch's output to gather, from the smallest upwards.

    Each choice adds the next larger leaves, as long as a set of `samples` samples fits MAX_BYTES.
    The first choice has only the scalars.
    """
    sizes = []
    for leaf in leaves:
        if has_rows(leaf, batch_size):
            sizes.append(sum(tensor.nbytes for tensor in tensors_in(leaf)))
        else:
            sizes.append(0 if isinstance(leaf, Tensor) and not leaf.ndim else math.inf)
    available = MAX_BYTES * batch_size / samples - sum(t.nbytes for t in tensors_in(target))
    choices = []
    for limit in sorted({0, *sizes}):
        if not choices or sum(size for size in sizes if size <= limit) <= available:
            choices.append(tuple(size <= limit for size in sizes))
    return choices


def prediction_of(
    output: Any,
    target: Any,
    kept: Sequence[bool],
    lists: Sequence[Path],
    weight: float,
    is_loss: bool,
) -> Prediction:
    """Copy `target` and the `kept` leaves of `output` to the CPU. Other leaves become None.

    `is_loss` says whether a scalar output is the model's own loss.
    """
    (leaves, structure), targets = flattened(output, target, lists)
    target = tree_unflatten(*targets)
    if isinstance(output, Tensor) and _size(target) == 1 and not is_loss:
        leaves = [torch.atleast_1d(output)]  # the model may have squeezed its batch axis
    leaves = [leaf if keep else None for leaf, keep in zip(leaves, kept, strict=True)]
    copy_all = partial(tree_map, partial(map_leaves, _copy_on_cpu))
    return Prediction(copy_all(tree_unflatten(leaves, structure)), copy_all(target), weight)


def _copy_on_cpu(leaf: Any) -> Any:
    """Copy a tensor. A large copy bypasses the heap, which would grow to several times its size."""
    if not isinstance(leaf, Tensor):
        return leaf
    if leaf.layout is not torch.strided or leaf.nbytes < MIN_MAPPED_BYTES:
        return leaf.detach().to("cpu", copy=True)
    memory = torch.frombuffer(mmap.mmap(-1, leaf.nbytes, access=mmap.ACCESS_COPY), dtype=leaf.dtype)
    return memory.view(leaf.shape).detach().copy_(leaf.detach())


def on_cpu(nest: Any) -> Any:
    """Return a model's output or a target with all its tensors on the CPU."""
    return map_leaves(lambda leaf: leaf.detach().cpu() if isinstance(leaf, Tensor) else leaf, nest)


def with_cpu_metrics(task: Task, names: Sequence[str]) -> Task:
    """Return a task whose metric functions `names` get their arguments on the CPU."""
    if not names:
        return task

    def score(name: str, output: Any, target: Any) -> Any:
        result = task.score(name, *on_cpu((output, target)))
        return result if isinstance(result, Mapping) else float(result)

    copied, functions = copy.copy(task), {name: partial(score, name) for name in names}
    copied.accuracy = functions.get("accuracy", task.accuracy)
    copied.metrics = {name: functions.get(name, each) for name, each in task.metrics.items()}
    return copied


def _size(target: Any) -> int:
    return len(tree_leaves(target)[0])


def metric_of_all(
    task: Task, name: str, predictions: Sequence[Prediction], may_free: bool = False
) -> dict[str, float]:
    """Compute the entries of the metric `name` on all `predictions` as one batch.

    Sequences of different lengths are padded, provided that this changes the metric of no batch.
    Otherwise the metric must be a mean over samples. See `as_one_batch` for `may_free`.

    Raises:
        NoMean: If neither holds.
    """
    batches = [(each.output, each.target) for each in predictions]
    blank = tree_map(_largest, *batches)
    for value in _pad_values(predictions):
        if all(_ignores_padding(task, name, batch, blank, value) for batch in batches):
            return numbers_of(name, task.score(name, *as_one_batch(predictions, value, may_free)))
    output, target = as_one_batch(predictions[:TRIAL_BATCHES], 0)
    size = _size(target)
    if {*means_of(task, name, varied(output, target, size), target, size).values()} != {PLAIN}:
        if any(_size(each.target) > 1 for each in predictions):
            raise NoMean(name, "their shapes differ, and padding changes the metric")
        warn_once(f"the metric {name} is the mean of its values on single samples")  # like PSNR
    results = [(numbers_on(task, name, batch), _size(batch[1])) for batch in batches]
    samples = sum(size for _, size in results)
    return {
        key: sum(numbers.get(key, math.nan) * size for numbers, size in results) / samples
        for key in results[0][0]
    }


def numbers_on(task: Task, name: str, batch: tuple[Any, Any]) -> dict[str, float]:
    """Compute the entries of the metric `name` on a copy of an output and its target."""
    return numbers_of(name, task.score(name, *cloned(batch)))


def as_one_batch(
    predictions: Sequence[Prediction], value: float = IGNORED_TARGET, may_free: bool = False
) -> tuple[Any, Any]:
    """Concatenate `predictions`, pad them with `value`, and return the output and the target.

    If `may_free`, the tensors of `predictions` are emptied, so that they are in memory only once.
    """
    weights = torch.tensor([each.weight for each in predictions], dtype=torch.float64)
    batches = [(each.output, each.target) for each in predictions]
    return tree_map(lambda *parts: _concatenate(parts, weights, value, may_free), *batches)


def _pad_values(predictions: Sequence[Prediction]) -> Iterator[float]:
    """Yield the targets that a metric may ignore: the usual one, and the ends of sequences."""
    yield IGNORED_TARGET
    target = predictions[0].target
    if not isinstance(target, Tensor) or target.ndim < 2:
        return
    for end in -1, 0:
        ends = torch.cat([each.target[..., end].flatten() for each in predictions])
        values, counts = ends.unique(return_counts=True)
        yield from values[counts.argsort(descending=True, stable=True)[:3]].tolist()


def _largest(*leaves: Any) -> Tensor | None:
    """Return a meta tensor with the largest size of `leaves` along each axis."""
    shapes = [leaf.shape for leaf in leaves if isinstance(leaf, Tensor)]
    return torch.empty([*map(max, zip(*shapes, strict=False))], device="meta") if shapes else None


def _write(rows: Tensor, part: Tensor, value: float) -> Tensor:
    """Copy `part` into `rows`. The remainder gets `value` if that has their type, and else 0."""
    if rows.shape != part.shape:
        if isinstance(value, float):
            fits = rows.is_floating_point()
        else:
            fits = is_integer(rows) and (rows.is_signed() or value >= 0)
        rows.fill_(value if fits else 0)
    rows[tuple(map(slice, part.shape))] = part
    return rows


def _ignores_padding(task: Task, name: str, batch: Any, blank: Any, value: float) -> bool:
    """Return whether the metric `name` stays the same if `batch` is padded to match `blank`."""

    def pad(leaf: Any, like: Tensor) -> Any:
        if not isinstance(leaf, Tensor) or leaf.shape[1:] == like.shape[1:]:
            return leaf
        rows = _write(leaf.new_empty(len(leaf), *like.shape[1:]), leaf, value)
        if value != IGNORED_TARGET and isinstance(value, int) and leaf.is_floating_point():
            # Scores of zero predict the class 0, which leaves a perfect accuracy unchanged.
            rows.normal_(generator=torch.Generator().manual_seed(0))
            rows[tuple(map(slice, leaf.shape))] = leaf
        return rows

    padded = tree_map(pad, batch, blank)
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


def _concatenate(parts: Sequence[Any], weights: Tensor, value: float, may_free: bool) -> Any:
    """Concatenate one leaf of all batches. A scalar, such as `output.loss`, is averaged."""
    if parts[0] is None:
        return None
    if isinstance(parts[0], _Entries):
        entries = _Entries(entry for part in parts for entry in part)
        return entries if may_free else cloned(entries)
    if not any(part.ndim for part in parts):
        return torch.where(weights > 0, torch.stack([*parts]) * weights, 0).sum() / weights.sum()
    parts = [part if part.ndim else part.view(1) for part in parts]
    sizes = [len(part) for part in parts]
    shape = map(max, zip(*(part.shape[1:] for part in parts), strict=True))
    dtype = reduce(torch.promote_types, {part.dtype for part in parts})
    joined = parts[0].new_empty(sum(sizes), *shape, dtype=dtype)
    for rows, part in zip(joined.split(sizes), parts, strict=True):
        _write(rows, part, value)
        if may_free:
            part.set_()
    return joined
