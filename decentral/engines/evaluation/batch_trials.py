"""Tries the loss on batches of several sizes, so that the batches do not change an evaluation."""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.config.user_code import error_with_line
from decentral.engines.evaluation.collate_checks import held_out_sizes
from decentral.engines.experiment import Experiment
from decentral.engines.trial import EvaluationPlan

# The sizes of the parts of a trial batch. They are unequal, so that wrong weights show.
SPLITS, SPLITS_IF_LARGE = ([5, 2], [3, 4]), ([2, 1],)
MIN_ERROR = 1e-6  # smaller relative errors are rounding, and count as equal
MAX_REDUCTION = 3  # of the batch size, to avoid a last batch on which the loss fails


class BatchLoss(NamedTuple):
    """The loss of a batch, and the numbers over which it may be a mean.

    Attributes:
        value: The loss.
        targets: The denominator that target_counts.py finds, or else `rows`.
        rows: The length of the batch's first axis.
        samples: The number of samples.
    """

    value: float
    targets: float
    rows: int
    samples: int


LossOf = Callable[[Tensor], BatchLoss]  # takes the numbers of trial samples, counted from 0


def with_batch_weights(
    plan: EvaluationPlan, loss_of: LossOf, is_large: bool, rounding: float
) -> EvaluationPlan:
    """Choose the weights with which the losses of a batch's parts give the loss of the batch."""
    sizes = SPLITS_IF_LARGE if is_large else SPLITS
    numbers = torch.arange(sum(sizes[0]))
    try:
        whole = loss_of(numbers)
        splits = [[*map(loss_of, numbers.split(each))] for each in sizes]
    except Exception:  # the loss or the collator takes only some sizes
        return plan
    targets, rows, samples = (
        max(_error(whole, parts, weight) for parts in splits)
        for weight in ("targets", "rows", "samples")
    )
    prefers_samples = samples < min(rows, rounding) or math.isinf(rows)
    follows_count = targets <= min(rows, samples, rounding)
    return replace(plan, follows_count=follows_count, counts_rows=not prefers_samples)


def _error(whole: BatchLoss, parts: Sequence[BatchLoss], weight: str) -> float:
    """Return the relative error of the mean of `parts`, or inf if their weights do not add up."""
    weights = [getattr(part, weight) for part in parts]
    if min(weights) < 0 or not math.isclose(sum(weights), getattr(whole, weight), rel_tol=1e-2):
        return math.inf
    if not any(weights):  # a mean over no targets is NaN, or 0 with a guard
        return math.inf if abs(whole.value) > 0 else MIN_ERROR
    mean = sum(part.value * w for part, w in zip(parts, weights, strict=True) if w) / sum(weights)
    error = abs(mean - whole.value) / (abs(whole.value) or 1)
    return math.inf if math.isnan(error) else max(error, MIN_ERROR)


def with_last_batches(
    plan: EvaluationPlan, loss_of: LossOf, experiment: Experiment, may_resize: bool
) -> EvaluationPlan:
    """Try the size of each set's last batch. Avoid a size that fails, or else add a warning."""
    held_out = {count for *_, count in held_out_sizes(experiment)}
    train = set() if plan.drops_last else {len(experiment.evaluation_data.train_samples)}
    training_size = experiment.config.task.batch_size

    @cache
    def error_of(size: int) -> str | None:
        try:
            # Whole training batches, beyond the first, would only make the trial slower.
            loss_of(torch.arange(min(size, training_size + size % training_size)))
        except Exception as error:
            return error_with_line(error)
        return None

    def failing(counts: set[int], size: int) -> list[int]:
        return [count for count in sorted(counts) if count % size and error_of(count % size)]

    size = plan.batch_size
    if not failing(held_out | train, size):
        return plan
    if may_resize and not plan.drops_last:
        for smaller in range(size - 1, 1, -1)[:MAX_REDUCTION]:
            if not error_of(smaller) and not failing(held_out | train, smaller):
                return replace(plan, batch_size=smaller)
    if failing(train, size):
        plan = replace(plan, drops_last=True)
    if counts := failing(held_out, size):
        last = counts[-1] % size
        warning = (
            f"evaluations will fail, because a set of {counts[-1]} held-out samples ends with a"
            f" batch of {last}: {error_of(last)}. Make the model and the loss accept any batch"
            " size, for example with squeeze(-1) in place of squeeze(), or change record.batch_size"
        )
        plan = replace(plan, warnings=(*plan.warnings, warning))
    return plan
