"""Finds the mean that gives a metric of the whole test set from its values on batches.

This serves the metrics for which outputs.py cannot join the outputs of all batches.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from decentral.tasks import Task
from decentral.tasks.batches.nests import cloned, map_leaves
from decentral.tasks.data import is_integer
from decentral.tasks.metrics import entries_of
from decentral.tasks.target_counts import TargetCounts

# Whether batches are weighted as for the loss, and the exponent of the power mean. A masked
# accuracy has (True, 1), a perplexity (True, 0), and a root mean square (False, 2).
Mean = tuple[bool, int]
PLAIN: Mean = (False, 1)
MEANS: list[Mean] = [PLAIN, (True, 1), (True, 0), (False, 0), (False, 2), (True, 2)]
ROUNDING = 1e-4  # the relative error that a right mean may have


def power_mean(values: Tensor, weights: Tensor, power: int = 1) -> Tensor:
    """Return the weighted power mean along the first axis. The power 0 gives the geometric mean."""
    terms = values**power if power else values.log()
    mean = torch.where(weights > 0, terms * weights, 0).sum(0) / weights.sum(0)
    return mean ** (1 / power) if power else mean.exp()


def find_mean(
    whole: float,
    parts: Sequence[Sequence[float]],
    counts: Tensor | None,
    means: Sequence[Mean] = MEANS,
    rounding: float = ROUNDING,
) -> Mean | None:
    """Return the first of `means` that gives `whole` about as well as any, or None if none does.

    Each part is a value and its weight. `counts` are the loss's weights, if they are known.
    Equal values fit any mean, as the F1 scores of samples without a positive do, so they give None.
    """
    values, weights = torch.tensor(parts, dtype=torch.float64).T
    if not math.isfinite(whole):
        return None if values.isfinite().all() else PLAIN
    if len(values.unique()) == 1:
        return None
    scale = values.nan_to_num(0, 0, 0).abs().max().item() or 1
    errors = {}
    for by_targets, power in means:
        if (chosen := counts if by_targets else weights) is not None:
            error = abs(power_mean(values, chosen, power).item() - whole) / scale
            if error < rounding:
                errors[by_targets, power] = max(error, rounding / 100)
    return next((mean for mean in errors if errors[mean] <= 3 * min(errors.values())), None)


def means_of(
    task: Task, name: str, output: Any, target: Any, size: int, counts: Tensor | None = None
) -> Mapping[str, Mean | None]:
    """Return `find_mean` for each entry of the metric `name`, on a batch of `size` samples.

    A cross entropy is weighted by its number of targets, as in `Task.evaluate_batch`.
    """

    def weighted_entries(rows: slice) -> dict[str, tuple[float, float]]:
        def select(leaf: Any) -> Any:
            if _is_flattened(leaf, target):
                return select(leaf.unflatten(0, (size, -1))).flatten(0, 1)
            if not isinstance(leaf, Tensor) or leaf.shape[:1] != (size,):
                return leaf
            is_rounded = leaf.dtype in (torch.float16, torch.bfloat16)
            return leaf[rows].float() if is_rounded else leaf[rows]

        def part(leaf: Any) -> Any:  # only a list with an entry per sample is a leaf of a pytree
            return leaf[rows] if isinstance(leaf, list) else map_leaves(select, leaf)

        batch = cloned(tree_map(part, (output, target)))
        with TargetCounts(evaluates=True) as means:
            entries = entries_of(name, task.score(name, *batch))
        counts = {key: means.count_of(value) for key, value in entries.items()}
        return {k: (float(entries[k]), 1 if n is None else float(n)) for k, n in counts.items()}

    singles = [weighted_entries(slice(row, row + 1)) for row in range(size)]
    return {
        key: find_mean(whole, [each[key] for each in singles], counts)
        for key, (whole, _) in weighted_entries(slice(None)).items()
    }


def _is_flattened(leaf: Any, target: Any) -> bool:
    """Return whether `leaf` has a row for each position of all samples, as `logits.view(-1, V)`."""
    if not (isinstance(leaf, Tensor) and isinstance(target, Tensor) and leaf.ndim and target.ndim):
        return False
    return len(leaf) == target.numel() > len(target)


def varied(output: Any, target: Any, size: int, shift: int = 0) -> Any:
    """Return an `output` whose samples range from right to random, so that their metrics differ.

    An untrained model is equally bad on all samples, so any mean would fit its metrics. The scores
    of a sequence predict the targets `shift` positions ahead.
    """

    def vary(leaf: Any) -> Any:
        if _is_flattened(leaf, target):
            return vary(leaf.unflatten(0, target.shape)).reshape(leaf.shape)
        if not (isinstance(leaf, Tensor) and leaf.is_floating_point()) or leaf.shape[:1] != (size,):
            return leaf
        rates = torch.linspace(0, 1, size, device=leaf.device).view(-1, *[1] * (leaf.ndim - 1))
        if not isinstance(target, Tensor) or leaf.ndim == 1:
            return leaf * (1 - rates.to(leaf))
        if leaf.numel() == target.numel():
            right = target.to(leaf).reshape(leaf.shape)
            return torch.where(torch.rand_like(leaf) < rates, leaf, right.lerp(leaf, 0.01))
        axis = -1 if leaf.shape[:-1] == target.shape else 1
        if not is_integer(target) or leaf.select(axis, 0).shape != target.shape:
            return leaf * (1 - rates.to(leaf))
        right = target.to(leaf.device).long().roll(-shift, -1).unsqueeze(axis)
        is_wrong = torch.rand(right.shape, device=leaf.device) < rates
        classes = (right + is_wrong).remainder(leaf.shape[axis])
        peaks = leaf.max() + 1 + torch.rand(right.shape, device=leaf.device)
        return leaf.scatter(axis, classes, peaks.to(leaf))

    return map_leaves(vary, output)
