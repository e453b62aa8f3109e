"""Checks that the default accuracy applies: embeddings have the shape of class scores too."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from decentral.tasks.batches.collation import Batch, require_target
from decentral.tasks.batches.nests import map_leaves
from decentral.tasks.task import Task, scores_of
from decentral.tasks.weights import Compared

# An ordinal loss raises several scores. If the scores are unequal, any of them may rise fastest.
MIN_RATIO_IF_UNEQUAL = 3


def are_class_scores(
    task: Task, module: nn.Module, batch: Batch, output: Any, calls: Sequence[Compared]
) -> bool:
    """Return whether the loss trains the largest score of `output` to be that of the target.

    `batch` has integer targets, [...], and its `output` has scores, [..., classes]. `calls` are the
    cross entropies that the loss has computed for it.
    """
    scores = scores_of(output)
    target = require_target(task.unpacked(batch))
    similar = [
        call.scores
        for call in calls
        if call.scores.shape == scores.shape and call.target.equal(target.to(call.target))
    ]
    if any(each.argmax(-1).equal(scores.argmax(-1)) for each in similar):
        return True
    with suppress(Exception), torch.enable_grad():
        # Equal scores favour no class, and these are valid both as logits and as probabilities.
        equal = torch.full_like(scores, 1 / scores.shape[-1], requires_grad=True)
        replaced = map_leaves(lambda leaf: equal.clone() if leaf is scores else leaf, output)
        return _favours(task.loss_of_output(module, replaced, target), equal, target, ratio=1)
    with suppress(Exception), torch.enable_grad():
        # The model computes the loss, so its scores cannot be replaced.
        output = task.forward(module, batch)
        loss = task.loss_of_output(module, output, target)
        return _favours(loss, scores_of(output), target, ratio=MIN_RATIO_IF_UNEQUAL)
    return bool(similar)


def _favours(loss: Tensor, scores: Tensor, target: Tensor, ratio: float) -> bool:
    """Return whether `loss` raises each target's score over `ratio` times as fast as any other."""
    (gradient,) = torch.autograd.grad(loss, scores)
    is_trained = (gradient != 0).any(-1) & (target >= 0)
    rates, classes = (-gradient[is_trained]).topk(2)
    is_favoured = (classes[:, 0] == target[is_trained]) & (rates[:, 0] > ratio * rates[:, 1])
    return bool(is_trained.any() and is_favoured.all())
