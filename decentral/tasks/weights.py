"""Determines the weight of a batch when a loss is averaged over a whole test set.

A cross entropy is a mean over the targets that it does not ignore, weighted by class. The plain
mean of its values on several batches therefore differs from its value on all samples.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.overrides import handle_torch_function, has_torch_function

from decentral.utils.tensors import nonzero


class Compared(NamedTuple):
    """The arguments of a cross entropy: `scores` [..., classes] and `target` [...]."""

    scores: Tensor
    target: Tensor
    ignore_index: int


class Alignment(NamedTuple):
    """The loss compares the scores at position t with the target at position t + `shift`."""

    shift: int
    ignore_index: int

    def of(self, scores: Tensor, target: Tensor) -> tuple[Tensor, Tensor]:
        """Return the scores and the targets that belong together."""
        return scores[:, : scores.shape[1] - self.shift], target[:, self.shift :]


def find_alignment(scores: Tensor, target: Tensor, calls: Sequence[Compared]) -> Alignment | None:
    """Return how one of `calls` pairs `scores`, [batch, length, ..., classes], with `target`."""
    predicted = scores.argmax(-1)
    for call in calls:
        # transformers pads the shifted labels, instead of cutting the logits.
        end = torch.full_like(target[:, :1], call.ignore_index, dtype=torch.int64)
        for shift, *pair in (
            (0, predicted, target),
            (1, predicted[:, :-1], target[:, 1:]),
            (1, predicted, torch.cat([target[:, 1:], end], dim=1)),
        ):
            seen = zip(pair, (call.scores.argmax(-1), call.target), strict=True)
            if all(a.flatten().long().equal(b.flatten().long()) for a, b in seen):
                return Alignment(shift, call.ignore_index)
    return None


def mean_over_targets(total: Tensor, count: Tensor | float) -> Tensor:
    """Return `total / count`, and declare `count` as the number of targets of a loss.

    Evaluations, and training with `gradient.mean_over=targets`, weight the batch by `count`.
    A loss does not need this function if it is one mean `cross_entropy` or `nll_loss`, or a sum
    divided by a tensor, which may be clamped. It may also have a constant factor, and an added term
    such as a penalty, which then has the weight of its batch.

    Args:
        total: The sum of the losses of all targets in a batch, a scalar.
        count: The number of these targets, or their total weight.

    Returns:
        The mean loss. If `count` is 0, this is `total` instead of NaN.

    Examples:
        >>> import decentral, torch
        >>> losses, mask = torch.tensor([1.0, 2.0, 9.0]), torch.tensor([True, True, False])
        >>> decentral.mean_over_targets((losses * mask).sum(), mask.sum())
        tensor(1.5000)
    """
    count = count if isinstance(count, Tensor) else torch.tensor(count, dtype=torch.float64)
    if has_torch_function((total,)):
        return handle_torch_function(mean_over_targets, (total,), total, count)
    return total / nonzero(count).to(torch.promote_types(total.dtype, torch.float32))


def total_weight(target: Tensor, ignore_index: int, class_weights: Tensor | None) -> Tensor:
    """Return the denominator of a cross entropy with reduction="mean", float64."""
    weights = counts = target != ignore_index
    if class_weights is not None:
        weights = counts * class_weights[target.long() * counts]
    return weights.sum(dtype=torch.float64)
