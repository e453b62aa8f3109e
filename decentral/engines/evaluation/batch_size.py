"""Chooses the batch size of an evaluation, and finds out whether the loss depends on it."""

import math
import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from decentral.config.user_code import error_with_frames
from decentral.engines.evaluation.collate_checks import (
    keeps_all_samples,
)
from decentral.engines.evaluation.scoring import (
    MAX_PASS_SIZE,
    EvaluationPlan,
    Scoring,
)
from decentral.engines.experiment import Experiment
from decentral.errors import UserError
from decentral.tasks import Data, length
from decentral.tasks.batches.collation import Batch, Collated
from decentral.tasks.batches.nests import tensors_in
from decentral.tasks.loaders import batch_sizes
from decentral.tasks.task import (
    loaders_of,
)
from decentral.training.model import trials
from decentral.training.model.flat_model import FlatModel

# A small model gets batches of up to BATCH samples while no activation exceeds MAX_TENSOR_BYTES,
# and still larger batches while none exceeds TINY_TENSOR_BYTES.
BATCH = 512
MAX_TENSOR_BYTES = 2**25
TINY_TENSOR_BYTES = 2**22
RANDOM_TRIALS, MAX_STANDARD_ERRORS = 12, 4  # chance exceeds this in one of 500 tasks
COLLATED_BATCH = 16  # the maximum for dicts and collators, whose later samples may be much longer


def with_larger_batches(
    experiment: Experiment, plan: EvaluationPlan, model: FlatModel, data: Data, sample_bytes: int
) -> EvaluationPlan:
    """Return `plan` with larger batches of `data`, unless these fail or change the loss.

    `sample_bytes` is the size of a sample's largest activation. If the loss depends on its batch,
    the plan gets a note instead.
    """
    size = plan.batch_size
    larger = _batch_size(size, sample_bytes, data)
    subject = f"{experiment.config.task.name} fails on {larger} samples of its evaluation"
    try:
        with blaming(subject):
            if depends_on_batch(experiment, plan, model, min(larger, 2 * size)):
                return replace(plan, notes=_batch_notes(experiment, size, larger))
            if keeps_all_samples(experiment.task, *spread_samples(experiment, larger), size):
                try_batch(experiment, replace(plan, batch_size=larger), model)
                return replace(plan, batch_size=larger, limits_memory=False)
    except UserError as error:  # keep the training batch, unless a sample is unreadable
        if isinstance(error.__cause__, OSError):
            raise
    return plan


def largest_held_out(experiment: Experiment) -> int:
    """Return the number of samples in the largest held-out set, or 0 if there is none."""
    sets = experiment.evaluation_data.held_out.values()
    return max((len(indices) for _, indices in sets), default=0)


def try_batch(experiment: Experiment, plan: EvaluationPlan, model: FlatModel) -> None:
    """Compute the loss of the initial model on one batch of the planned size."""
    data, samples = spread_samples(experiment, plan.batch_size)
    if len(samples):
        x = model.gather(model.x)
        Scoring(experiment.task, plan, data, samples, False).of_model(model, x, model.b)


def loss_depends_on_batch(experiment: Experiment, size: int, other: int) -> bool:
    """Return whether the initial loss differs between batches of `size` and of `other` samples.

    If the loss is random, the difference must be systematic.

    Raises:
        UserError: If the task fails on such a batch.
    """
    if not len(spread_samples(experiment, size)[1]):  # a stream without a test set
        return False
    if loaders_of(experiment.task).keys() - {"train"} and not experiment.config.record.batch_size:
        return False  # the held-out loaders give all runs the same batches
    model = experiment.flat_model()
    plan = replace(experiment.evaluation, batch_size=size)
    subject = f"{experiment.config.task.name} fails on {other} samples of its evaluation"
    with trials.isolated(experiment.task), model.precision(), blaming(subject):
        if not depends_on_batch(experiment, plan, model, other):
            return False
        count = max(size, other)
        loss = partial(_initial_loss, experiment, plan, model, count)
        seeds = range(0, 2 * RANDOM_TRIALS * count, 2 * count)
        differences = [loss(size, seed) - loss(other, seed + count) for seed in seeds]
        if not all(map(math.isfinite, differences)):
            return True
        error = statistics.stdev(differences) / math.sqrt(RANDOM_TRIALS)
        return abs(statistics.mean(differences)) > MAX_STANDARD_ERRORS * error


def spread_samples(experiment: Experiment, count: int) -> tuple[Data, Tensor]:
    """Return up to `count` evenly spaced samples to evaluate: a set may be sorted by class."""
    task = experiment.task
    # Without a test set, this machine may have only the training data of the first worker.
    data = next(iter(task.held_out.values()), None)
    data = experiment.evaluation_data.train_batches if data is None else data
    if data is not None and (sizes := batch_sizes(data, torch.arange(length(data)))) is not None:
        return data, torch.arange(sizes[0])  # other samples may not form a valid batch
    data = task.evaluated_train if data is None else data
    samples = torch.arange(length(data)) if task.held_out else experiment.data.shards[0]
    return data, samples[:: max(1, len(samples) // count)][:count]


def depends_on_batch(
    experiment: Experiment, plan: EvaluationPlan, model: FlatModel, other: int
) -> bool:
    """Return whether the loss changes with batches of `other` samples, as contrastive losses do."""
    loss = partial(_initial_loss, experiment, plan, model, max(plan.batch_size, other))
    return not math.isclose(loss(plan.batch_size), loss(other), rel_tol=rounding(model))


def _initial_loss(
    experiment: Experiment,
    plan: EvaluationPlan,
    model: FlatModel,
    count: int,
    size: int,
    first_seed: int = 0,
) -> float:
    """Return the mean loss of `count` samples in batches of `size`, seeded from `first_seed`."""
    data, samples = spread_samples(experiment, count)
    samples = samples[torch.arange(count) % len(samples)]
    scoring = Scoring(experiment.task, replace(plan, batch_size=size), data, samples, False)
    scoring.first_seed = first_seed
    return scoring.of_model(model, model.gather(model.x), model.b)["loss"]


def rounding(model: FlatModel) -> float:
    """Return the relative difference between two losses that rounding can explain."""
    return max(1e-4, 2 * torch.finfo(model.base_dtype or model.dtype).eps)


def _batch_notes(experiment: Experiment, size: int, larger: int) -> tuple[str, ...]:
    """Return a note that the loss is evaluated in batches of `size` instead of `larger`."""
    # The size of the largest evaluated set.
    samples = max(largest_held_out(experiment), len(experiment.evaluation_data.train_samples))
    if min(larger, samples) == min(size, samples):
        return ()
    return (
        "the loss depends on its batch or on random numbers, so it is evaluated as a mean over"
        f" batches of {size} samples, as in training (record.batch_size)",
    )


def _batch_size(training: int, sample_bytes: int, data: Data) -> int:
    """Return a small model's batch size, given the bytes per sample of its largest activation."""
    sample_bytes = max(1, sample_bytes)
    fits = max(1, min(BATCH, MAX_TENSOR_BYTES // sample_bytes), TINY_TENSOR_BYTES // sample_bytes)
    size = max(training, 2 ** int(math.log2(fits)))
    return min(size, COLLATED_BATCH if isinstance(data, Collated) else MAX_PASS_SIZE)


@contextmanager
def blaming(subject: str) -> Iterator[None]:
    """Turn any error of the user's code into a UserError that begins with `subject`."""
    try:
        yield
    except Exception as error:
        reason = error if isinstance(error, UserError) else error_with_frames(error)
        raise UserError(f"{subject}: {reason}", "task.name") from error


class LargestTensor(TorchFunctionMode):
    """Measures `nbytes`, the size of the largest input or activation of a pass of `model`."""

    def __init__(self, model: FlatModel, batch: Batch):
        super().__init__()
        self.nbytes = max((t.numel() * t.element_size() for t in tensors_in(batch)), default=0)
        # A view of a weight, such as its transpose, does not grow with the batch.
        tensors = *model.module.parameters(), *model.module.buffers()
        self._weights = {tensor.data_ptr() for tensor in tensors if tensor.layout is torch.strided}

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        for value in result if isinstance(result, tuple) else (result,):
            with suppress(RuntimeError):  # a sparse or vmapped tensor has no address
                if isinstance(value, Tensor) and value.data_ptr() not in self._weights:
                    self.nbytes = max(self.nbytes, value.nbytes)
        return result
