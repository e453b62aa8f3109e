"""Tries one batch of the evaluation before a run starts, and derives the `EvaluationPlan`."""

import math
import re
import statistics
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from decentral.config.user_code import error_with_frames
from decentral.engines.evaluation.batch_trials import (
    BatchLoss,
    with_batch_weights,
    with_last_batches,
)
from decentral.engines.evaluation.class_scores import are_class_scores
from decentral.engines.evaluation.collate_checks import (
    check_keeps_samples,
    check_unaugmented,
    drops_last,
    keeps_all_samples,
)
from decentral.engines.evaluation.means import MEANS, PLAIN, Mean, find_mean, means_of, varied
from decentral.engines.evaluation.outputs import (
    MAX_BYTES,
    NoMean,
    Path,
    Prediction,
    are_close,
    as_one_batch,
    flattened,
    has_rows,
    leaf_choices,
    list_paths,
    metric_of_all,
    on_cpu,
    prediction_of,
    with_cpu_metrics,
)
from decentral.engines.evaluation.queues import find_queues
from decentral.engines.evaluation.scoring import (
    MAX_PASS_SIZE,
    EvaluationPlan,
    Scoring,
    fresh,
    gets_aligned,
    to_cpu,
    update,
)
from decentral.engines.evaluation.single_process import checking_collectives, single_process
from decentral.engines.experiment import Experiment
from decentral.errors import UserError
from decentral.network.checksums import digest
from decentral.records.run_directory import EMA
from decentral.tasks import Data, Task, fetch, length
from decentral.tasks.batches.collation import Batch, Collated, require_target, size_of, target_of
from decentral.tasks.batches.nests import map_leaves, moved, tensors_in
from decentral.tasks.data import is_collated, is_integer
from decentral.tasks.loaders import batch_sizes
from decentral.tasks.metrics import check_distinct, entries_of, is_scalar, numbers_of, own_copy
from decentral.tasks.own_test import random_parts
from decentral.tasks.target_counts import CROSS_ENTROPIES, TargetCounts, loss_factors
from decentral.tasks.task import (
    OWN_FUNCTIONS,
    NoAccuracy,
    WithLoss,
    is_stateful,
    loaders_of,
    model_loss,
    own_functions,
    scores_of,
    top1,
)
from decentral.tasks.weights import Alignment, Compared, find_alignment
from decentral.training.model import trials
from decentral.training.model.changed_tensors import untrained_tensors, without_large_base
from decentral.training.model.changed_values import ChangedValues
from decentral.training.model.flat_model import FlatModel, local
from decentral.training.model.modes import evaluating
from decentral.utils.generators import seed_generators

# A small model gets batches of up to BATCH samples while no activation exceeds MAX_TENSOR_BYTES,
# and still larger batches while none exceeds TINY_TENSOR_BYTES.
BATCH = 512
MAX_TENSOR_BYTES = 2**25
TINY_TENSOR_BYTES = 2**22
RANDOM_TRIALS, MAX_STANDARD_ERRORS = 12, 4  # chance exceeds this in one of 500 tasks
MIN_TRIAL_SAMPLES, MAX_TRIAL_SAMPLES = 4, 16  # for batch_trials.py and means.py
COLLATED_BATCH = 16  # the maximum for dicts and collators, whose later samples may be much longer
POWER_MEAN = re.compile("(?<![a-z])(ppl|perplexity|rmse)(?![a-z])", re.IGNORECASE)
# The names of well-known metrics that are not a mean over samples.
NO_MEAN = re.compile(
    r"(?<![a-z])(f1|fbeta|auc|auroc|precision|recall|m?iou|m?ap|mcc|r2|rmse|perplexity|ppl|bleu)"
    r"(?![a-z])",
    re.IGNORECASE,
)


def plan_evaluation(experiment: Experiment, model: FlatModel | None = None) -> EvaluationPlan:
    """Try the evaluation on `model`, by default a new copy of the task's, and return the plan.

    Raises:
        UserError: If the loss or a metric fails on a batch of the evaluation.
    """
    model = model or experiment.trial_model()
    with trials.isolated(experiment.task), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # such as a class that is missing from this batch
        queues = find_queues(experiment, model)
        with model.precision(), evaluating(model.module):
            plan = _probe(experiment, model)
    # A model may fill its queue in evaluation mode too.
    return replace(plan, queues=queues, changes_state=plan.changes_state or bool(queues))


def try_batch(experiment: Experiment, plan: EvaluationPlan, model: FlatModel) -> None:
    """Compute the loss of the initial model on one batch of the planned size."""
    data, samples = _spread_samples(experiment, plan.batch_size)
    if len(samples):
        x = model.gather(model.x)
        with checking_collectives():
            Scoring(experiment.task, plan, data, samples, False).of_model(model, x, model.b)


def loss_depends_on_batch(experiment: Experiment, size: int, other: int) -> bool:
    """Return whether the initial loss differs between batches of `size` and of `other` samples.

    If the loss is random, the difference must be systematic.

    Raises:
        UserError: If the task fails on such a batch.
    """
    if not len(_spread_samples(experiment, size)[1]):  # a stream without a test set
        return False
    if loaders_of(experiment.task).keys() - {"train"} and not experiment.config.record.batch_size:
        return False  # the held-out loaders give all runs the same batches
    model = experiment.flat_model()
    plan = replace(experiment.evaluation, batch_size=size)
    subject = f"{experiment.config.task.name} fails on {other} samples of its evaluation"
    with trials.isolated(experiment.task), model.precision(), _blaming(subject):
        if not _depends_on_batch(experiment, plan, model, other):
            return False
        count = max(size, other)
        loss = partial(_initial_loss, experiment, plan, model, count)
        seeds = range(0, 2 * RANDOM_TRIALS * count, 2 * count)
        differences = [loss(size, seed) - loss(other, seed + count) for seed in seeds]
        if not all(map(math.isfinite, differences)):
            return True
        error = statistics.stdev(differences) / math.sqrt(RANDOM_TRIALS)
        return abs(statistics.mean(differences)) > MAX_STANDARD_ERRORS * error


def _spread_samples(experiment: Experiment, count: int) -> tuple[Data, Tensor]:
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


def _probe(experiment: Experiment, model: FlatModel) -> EvaluationPlan:
    """Try the loss and each metric, and choose the batch size."""
    config, task = experiment.config, experiment.task
    chosen = experiment.evaluation_data.batch_size
    size = chosen or config.task.batch_size
    data, samples = _spread_samples(experiment, size)
    if not len(samples):  # a stream without a test set
        return EvaluationPlan(size)
    count = max(
        (len(indices) for _, indices in experiment.evaluation_data.held_out.values()), default=0
    )
    counters = [*map(digest, model.counters().values())]
    untrained = _untrained_state(model, task)
    values = ChangedValues(model.module, None)
    with checking_collectives(), single_process():
        with _blaming(f"{config.task.name} fails on a batch of its evaluation"):
            seed_generators(0)
            trial = _MetricTrial(experiment, model, data, samples)
            with _LargestTensor(model, trial.batch) as largest:
                trial.try_loss(
                    may_train=not (config.diagnostics and config.diagnostics.of_the_model)
                )
        for name in task.all_metrics if count else ():
            with (
                _blaming(f"the metric {name} of {config.task.name} fails"),
                _RefusingOriginals(task.model, experiment.given.loss),
            ):
                trial.try_metric(name, count)
        is_in_batch = trial.is_in_batch
        counts_passes = False
        if values.differences(model.module):  # unlike a counter, a cache changes only once
            trial.loss_of(data, samples)
            values = ChangedValues(model.module, None)
            trial.loss_of(data, samples)
            # The numbers of a loss carry over to the next batch, as in a plain loop.
            changed = values.state_dict(model.module, None)
            counts_passes = any(OWN_FUNCTIONS not in path for path in changed)
    changes_counters = counters != [*map(digest, model.counters().values())]
    # New attributes do not count, because they are caches, or outputs that a hook has stored.
    now = _untrained_state(model, task)
    changes_untrained = any(now.get(name, value) != value for name, value in untrained.items())
    needs_copies = changes_counters or _has_changed_parameters(model, task)
    changes_state = needs_copies or changes_untrained or counts_passes
    plan = replace(trial.plan(size), changes_state=changes_state, needs_copies=needs_copies)
    check_distinct(plan.names)
    if config.ema is not None and (taken := {name + EMA for name in plan.names} & {*plan.names}):
        raise UserError(f"records {min(taken)}, but the task has such a metric; rename that", "ema")
    trial_samples = (
        samples
        if len(samples) >= MIN_TRIAL_SAMPLES
        else _spread_samples(experiment, MIN_TRIAL_SAMPLES)[1]
    )

    def loss_of(numbers: Tensor) -> BatchLoss:
        with checking_collectives(), single_process():
            return trial.loss_of(data, trial_samples[numbers % len(trial_samples)])

    if is_collated(data) or task.loss not in CROSS_ENTROPIES:
        plan = with_batch_weights(plan, loss_of, experiment.is_large, _rounding(model))
    of_batches = []
    if not (chosen or experiment.is_large or is_in_batch):
        larger = _batch_size(size, largest.nbytes // len(samples), data)
        try:
            with _blaming(f"{config.task.name} fails on {larger} samples of its evaluation"):
                if _depends_on_batch(experiment, plan, model, min(larger, 2 * size)):
                    of_batches = _batch_notes(experiment, size, larger, count)
                elif keeps_all_samples(task, *_spread_samples(experiment, larger), size):
                    try_batch(experiment, replace(plan, batch_size=larger), model)
                    plan = replace(plan, batch_size=larger, limits_memory=False)
        except UserError as error:  # keep the training batch, unless a sample is unreadable
            if isinstance(error.__cause__, OSError):
                raise
    plan = replace(plan, drops_last=drops_last(experiment, plan.batch_size))
    may_resize = not (chosen or is_in_batch or of_batches)
    plan = with_last_batches(plan, loss_of, experiment, may_resize)
    notes = [*of_batches, *trial.notes]
    if count > plan.batch_size:

        def has_batch_loss() -> bool:
            with suppress(Exception):  # the loss takes only some sizes
                return _depends_on_batch(experiment, plan, model, max(1, size // 2))
            return False

        few = trial_samples[:: math.ceil(len(trial_samples) / MAX_TRIAL_SAMPLES)]
        with checking_collectives(), single_process():
            plan = replace(plan, means=trial.find_means(plan, few, has_batch_loss))
        notes += [
            f"the metric {name} is averaged over batches of {plan.batch_size} samples"
            f" (record.batch_size), because {reason}"
            for name, reason in trial.averaged.items()
        ]
    if plan.loss_trains:
        notes.append(
            "the loss requires the training mode, so it is evaluated in that mode, except for"
            " layers such as dropout and norms"
        )
    check_unaugmented(experiment)
    check_keeps_samples(task, data, samples, config.task.batch_size)
    return replace(plan, warnings=(*plan.warnings, *trial.warnings()), notes=tuple(notes))


def _untrained_state(model: FlatModel, task: Task) -> dict[str, int]:
    """Return a digest of each untrained tensor of the model and the loss, except a large base."""
    untrained = untrained_tensors(model.module, task.loss_for(model.module))
    tensors = without_large_base(untrained, model.module)
    return {name: digest(local(tensor)) for name, tensor in tensors.items()}


def _has_changed_parameters(model: FlatModel, task: Task) -> bool:
    """Return whether the passes of a trial have written to the parameters of its `model`."""
    if model.has_collective_passes:  # FSDP evaluates a copy in any case
        return False
    for name in model.parameters.shapes:
        parameter = model.module.get_parameter(name)
        if not parameter.equal(task.model.get_parameter(name).to(parameter)):
            return True
    return False


def _depends_on_batch(
    experiment: Experiment, plan: EvaluationPlan, model: FlatModel, other: int
) -> bool:
    """Return whether the loss changes with batches of `other` samples, as contrastive losses do."""
    loss = partial(_initial_loss, experiment, plan, model, max(plan.batch_size, other))
    return not math.isclose(loss(plan.batch_size), loss(other), rel_tol=_rounding(model))


def _initial_loss(
    experiment: Experiment,
    plan: EvaluationPlan,
    model: FlatModel,
    count: int,
    size: int,
    first_seed: int = 0,
) -> float:
    """Return the mean loss of `count` samples in batches of `size`, seeded from `first_seed`."""
    data, samples = _spread_samples(experiment, count)
    samples = samples[torch.arange(count) % len(samples)]
    scoring = Scoring(experiment.task, replace(plan, batch_size=size), data, samples, False)
    scoring.first_seed = first_seed
    return scoring.of_model(model, model.gather(model.x), model.b)["loss"]


def _rounding(model: FlatModel) -> float:
    """Return the relative difference between two losses that rounding can explain."""
    return max(1e-4, 2 * torch.finfo(model.base_dtype or model.dtype).eps)


def _batch_notes(experiment: Experiment, size: int, larger: int, count: int) -> list[str]:
    """Return a note that the loss is evaluated in batches of `size` instead of `larger`."""
    # The size of the largest evaluated set.
    samples = max(count, len(experiment.evaluation_data.train_samples))
    if (larger := min(larger, samples)) == min(size, samples):
        return []
    return [
        "the loss depends on its batch or on random numbers, so it is evaluated as a mean over"
        f" batches of {size} samples, as in training (record.batch_size)"
    ]


def _batch_size(training: int, sample_bytes: int, data: Data) -> int:
    """Return a small model's batch size, given the bytes per sample of its largest activation."""
    sample_bytes = max(1, sample_bytes)
    fits = max(1, min(BATCH, MAX_TENSOR_BYTES // sample_bytes), TINY_TENSOR_BYTES // sample_bytes)
    size = max(training, 2 ** int(math.log2(fits)))
    return min(size, COLLATED_BATCH if isinstance(data, Collated) else MAX_PASS_SIZE)


def _on_gpu(leaf: Any) -> Any:
    return leaf.detach().cuda() if isinstance(leaf, Tensor) else leaf


@contextmanager
def _blaming(subject: str) -> Iterator[None]:
    """Turn any error of the user's code into a UserError that begins with `subject`."""
    try:
        yield
    except Exception as error:
        reason = error if isinstance(error, UserError) else error_with_frames(error)
        raise UserError(f"{subject}: {reason}", "task.name") from error


class _MetricTrial:
    """Finds out how each metric can be computed, from one batch of `samples` of `data`.

    Attributes:
        averaged: Maps each metric that is by nature a mean over batches to the reason.
        is_in_batch: Whether a metric needs outputs that grow with the batch, as in-batch scores do.
        notes: Messages that require no action.
    """

    def __init__(self, experiment: Experiment, model: FlatModel, data: Data, samples: Tensor):
        self._experiment = experiment
        self._model = model
        self._task = experiment.task
        self._module = model.module
        self._device = model.device
        self._on_cpu: list[str] = []
        self._data = data
        self._samples = samples
        self.batch = model.cast(fetch(data, samples))
        self.averaged: dict[str, str] = {}
        self.is_in_batch = False
        self._too_large: list[str] = []  # the functions that need outputs that cannot be gathered
        self._unjoinable: list[str] = []  # the functions whose targets cannot be gathered
        self._lists: tuple[Path, ...] = ()
        self._grows = False  # whether a sample's output grows with the batch
        self._can_join = False
        self.notes: list[str] = []
        self._needs_grad = self._loss_trains = False
        self._metrics: list[str] = []
        self._gathered: list[str] = []
        self._unmergeable: list[str] = []
        # The remaining choices of the leaves to gather. The first suffices for the metrics so far.
        self._choices: list[tuple[bool, ...]] = [()]
        self._output: Any = None
        self._entries: dict[str, tuple[str, ...]] = {}
        self._compared: list[Compared] = []
        self._alignment: Alignment | None = None
        self._is_sequence = False  # whether the output has scores for each of a sample's targets
        self._head = 0
        self._scores_positions = False
        self._has_doubtful_accuracy = False
        self._warnings: list[str] = []

    def plan(self, batch_size: int) -> EvaluationPlan:
        """Return the plan for the metrics that have been tried."""
        return EvaluationPlan(
            batch_size,
            limits_memory=True,
            needs_grad=self._needs_grad,
            loss_trains=self._loss_trains,
            metrics=tuple(self._metrics),
            gathered=tuple(self._gathered),
            kept=self._choices[0],
            lists=self._lists,
            unmergeable=tuple(self._unmergeable),
            on_cpu=tuple(self._on_cpu),
            entries=self._entries,
            alignment=self._alignment,
            head=self._head,
            scores_positions=self._scores_positions,
            has_doubtful_accuracy=self._has_doubtful_accuracy,
        )

    def warnings(self) -> Iterator[str]:
        """Yield warnings about results that may use the wrong scores or targets."""
        yield from self._warnings
        task, alignment = self._task, self._alignment
        for name in (name for name in self._metrics if name not in task.take_model):
            metric = task.all_metrics[name]
            if metric is top1 and self._target.ndim == 1:
                continue
            if metric is top1:
                is_unclear = not (self._uses_compared_scores or self._has_doubtful_accuracy)
                yield from self._accuracy_warnings()
            else:
                is_unclear = alignment is None and self._is_sequence and gets_aligned(metric)
                if alignment is not None and alignment.shift and not gets_aligned(metric):
                    yield (
                        f"the loss predicts the next token, but the metric {name} gets unshifted"
                        " targets; it must compare logits[:, :-1] with target[:, 1:]"
                    )
            if is_unclear:
                yield (
                    f"the metric {name} gets the unchanged targets, but the loss may shift or"
                    " change them; if so, pass your own function for that metric"
                )

    def _accuracy_warnings(self) -> Iterator[str]:
        """Yield a warning if the default accuracy leaves out some of the positions."""
        calls = self._compared
        is_partial = len(calls) == 1 and calls[0].target.numel() < self._target.numel()
        if is_partial and self._is_sequence and self._alignment is None:
            yield (
                "the accuracy counts only the positions that the loss's cross entropy gets; to"
                " count all positions, pass your own `accuracy` to the Task"
            )

    @property
    def _has_heads(self) -> bool:
        """Whether the default accuracy must choose among several cross entropies."""
        is_open = self._alignment is None and not isinstance(self._output, Tensor)
        target = target_of(self._task.unpacked(self.batch))
        has_positions = isinstance(target, Tensor) and target.ndim > 1
        return is_open and has_positions and len(self._compared) > 1

    @property
    def _uses_compared_scores(self) -> bool:
        """Whether the default accuracy pairs scores and targets as a cross entropy has done."""
        is_known = self._alignment is not None or len(self._compared) == 1 or self._has_heads
        return is_known and self._target.ndim > 1

    def _check_accuracy(self) -> None:
        """Mark the default accuracy as doubtful, and warn, unless the loss confirms it."""
        if self._uses_compared_scores or are_class_scores(
            self._task, self._module, self.batch, self._output, self._compared
        ):
            return
        self._has_doubtful_accuracy = True
        self._warnings.append(
            "the accuracy may be wrong, because the loss does not show that the largest output is"
            " the predicted class. Comparisons rank by the loss instead; to confirm or correct the"
            " accuracy, pass your own `accuracy` to the Task"
        )

    def _main_head(self) -> int:
        """Return the plan's `head`: the last cross entropy with the largest weight in the loss."""
        arguments = self._module, self.batch, ["loss"], None, self._loss_trains
        try:
            factors = loss_factors(lambda: self._task.evaluate(*arguments)[0, 0])[::-1]
        except Exception:  # the loss has no gradient in evaluation mode
            return 0
        largest = max(factors)
        return next((i for i, f in enumerate(factors) if math.isclose(f, largest, rel_tol=1e-3)), 0)

    def attempt(self, function: Callable[[], Any]) -> Any:
        """Call `function` without autograd, or with autograd if it fails without."""
        try:
            with torch.set_grad_enabled(self._needs_grad):
                return function()
        except RuntimeError:
            self._needs_grad = True
        with torch.enable_grad():
            return function()

    def try_loss(self, may_train: bool) -> None:
        """Try the loss in evaluation mode, and if that fails and `may_train`, in training mode."""
        try:
            self._evaluate(["loss"])
        except (TypeError, AttributeError, LookupError, ValueError) as error:  # another output
            self._loss_trains = may_train
            try:
                self._evaluate(["loss"])
            except Exception:
                raise error from None

    def _evaluate(self, names: list[str]) -> None:
        arguments = self._module, self.batch, names, None, self._loss_trains, self._alignment
        self.attempt(
            lambda: self._task.evaluate(*arguments, head=self._head, on_loss=self._note_loss)
        )

    def _note_loss(self, entries: Mapping[str, Any]) -> None:
        """Note the entries of a loss that returns a dict. Like metrics, they need held-out data."""
        if len(entries) > 1 and self._experiment.evaluation_data.held_out:
            self._entries["loss"] = tuple(entries)

    def loss_of(self, data: Data, samples: Tensor) -> BatchLoss:
        """Compute the loss of another batch."""
        seed_generators(0)
        batch = self._model.cast(fetch(data, samples))
        with torch.set_grad_enabled(self._needs_grad):
            result = self._task.evaluate(
                self._module, batch, ["loss"], loss_trains=self._loss_trains, follows_count=True
            )
        value, targets = result[:, 0].tolist()
        return BatchLoss(value, targets, size_of(batch), len(samples))

    def _observe_output(self, samples: int) -> None:
        """Keep the model's output, and find out which targets the loss compares it with."""

        def keep(output: Any, *_: Any) -> None:
            self._output = output

        with TargetCounts(evaluates=True) as means:
            arguments = self._module, self.batch, ["loss"], keep, self._loss_trains
            self.attempt(lambda: self._task.evaluate(*arguments))
        self._compared = means.compared
        scores, target = scores_of(self._output), target_of(self._task.unpacked(self.batch))
        if any(m is not top1 and not is_stateful(m) for m in self._task.all_metrics.values()):
            self._compare_sizes()
        size = size_of(self.batch)
        (leaves, _), (targets, _) = flattened(self._output, target, self._lists)
        self._choices = leaf_choices(leaves, target, size, samples)
        self._can_join = all(has_rows(leaf, size) for leaf in targets)
        if isinstance(scores, Tensor) and isinstance(target, Tensor) and is_integer(target):
            self._is_sequence = target.ndim > 1 and scores.shape[:-1] == target.shape
            if self._is_sequence:
                self._alignment = find_alignment(scores, target, self._compared)

    def _pair_of(self, samples: Tensor) -> tuple[Any, Any]:
        """Return the output and the target of another batch."""
        batch = self._model.cast(fetch(self._data, samples))
        with torch.set_grad_enabled(self._needs_grad):
            return self._task.forward(self._module, batch), target_of(self._task.unpacked(batch))

    def _compare_sizes(self) -> None:
        """Find the lists with an entry per sample, and outputs such as scores [batch, batch]."""
        # Repeating the samples keeps their padding. A model may squeeze a batch of one.
        size = len(self._samples)
        half = self._samples[torch.arange(max(2, size // 2)) % size]
        pairs, shapes = [], []
        try:
            for samples in half, half.repeat(2):
                seed_generators(0)
                pairs.append(self._pair_of(samples))
            self._lists = tuple(list_paths(pairs[0], pairs[1]))
        except Exception:  # the model or the collator takes only some sizes
            pair = enumerate((self._output, target_of(self._task.unpacked(self.batch))))
            kinds = list, list | tuple
            self._lists = tuple((i,) for i, p in pair if isinstance(p, kinds[i]) and len(p) == size)
            return
        for output, target in pairs:
            leaves = flattened(output, target, self._lists)[0][0]
            shapes.append([leaf.shape[1:] for leaf in leaves if isinstance(leaf, Tensor)])
        self._grows = shapes[0] != shapes[1]

    def _prediction(self, output: Any, target: Any, kept: Sequence[bool]) -> Prediction:
        return prediction_of(output, target, kept, self._lists, 1, self._task.loss is model_loss)

    def _checked(self, name: str, result: Any) -> dict[str, float]:
        """Note the entries of a metric's `result`, and return them. They must be numbers."""
        entries = entries_of(name, result)
        if not (entries and all(map(is_scalar, entries.values()))):
            raise UserError(
                f"it must return a scalar tensor, a number or a dict of these; got {result!r:.80}"
            )
        if isinstance(result, Mapping):
            self._entries[name] = (*entries,)
            if others := [key for key, value in result.items() if not is_scalar(value)]:
                self.notes.append(f"only scalars are recorded, so the metric {name} lacks {others}")
        return numbers_of(name, result)

    @property
    def _target(self) -> Any:
        return require_target(self._task.unpacked(self.batch))

    def try_metric(self, name: str, samples: int) -> None:
        """Try the metric `name`, which will be computed on sets of up to `samples` samples."""
        task, metric = self._task, self._task.all_metrics[name]
        if metric is top1 and name in self._entries.get("loss", ()):
            return  # the loss's own accuracy replaces the default
        if self._output is None and name not in task.take_model:
            self._observe_output(samples)
        if name == "accuracy" and metric is top1:
            self._head = self._main_head() if self._has_heads else 0
            try:
                self._evaluate(["loss", name])
            except NoAccuracy:
                return
            self._check_accuracy()
            if self._has_heads:
                heads = len(self._compared)
                self.notes.append(
                    f"the loss has {heads} cross entropies, and the default accuracy uses the"
                    f" scores of number {heads - self._head}, the last with the largest weight"
                )
            self._scores_positions = self._target.ndim > 1
        elif name in task.take_model or self._reads_model(name):
            self._checked(
                name, self.attempt(lambda: task.compute(self._module, self.batch, [name])[0])
            )
            self.averaged[name] = "it uses the model itself"
        else:
            self._try_on_enough_samples(name)
        self._metrics.append(name)

    def _reads_model(self, name: str) -> bool:
        """Return whether a metric of the output also depends on what the model holds."""
        if name not in own_functions(self._module):
            return False
        task, target = self._task, self._target
        output = self.attempt(lambda: task.forward(self._module, self.batch))
        results = []
        for model in self._module, None:
            with suppress(Exception), torch.no_grad(), trials.as_if_trained(self._module):
                result = task.score(name, own_copy(output), own_copy(target), model)
                results.append(numbers_of(name, result))
        return len(results) == 1 or (len(results) == 2 and not are_close(*results, equal_nan=True))

    def _try_on_enough_samples(self, name: str) -> None:
        """Try a metric of the output. If it fails, add samples: AUC needs every class."""
        try:
            self._try_on(name, self._output, self._target)
        except UserError:
            raise
        except Exception:
            with suppress(Exception):  # if a pass fails too, the metric's error is reported
                for output, target in self._growing_outputs():
                    with suppress(Exception):
                        self._try_on(name, output, target)
                        return
            raise

    def _growing_outputs(self) -> Iterator[tuple[Any, Any]]:
        """Yield the joined outputs and targets of 1, 2, 4, ... and finally all held-out batches."""
        task = self._task
        kept = self._choices[-1]
        if not (all(kept) and self._can_join):
            return
        data, samples = max(
            self._experiment.evaluation_data.held_out.values(), key=lambda each: len(each[1])
        )
        chosen = self._experiment.evaluation_data.batch_size
        count = math.ceil(len(samples) / (chosen or self._experiment.config.task.batch_size))
        predictions = []
        for number, part in enumerate(random_parts(len(samples), count), 1):
            batch = self._model.cast(fetch(data, samples[part]))
            with torch.set_grad_enabled(self._needs_grad):
                output = task.forward(self._module, batch)
            target = require_target(task.unpacked(batch))
            predictions.append(self._prediction(output, target, kept))
            if number.bit_count() == 1 or number == count:
                yield moved(as_one_batch(predictions), self._device, self._model.dtype)

    @torch.no_grad()
    def _try_on(self, name: str, output: Any, target: Any) -> None:
        """Compute a metric of `output` and `target`, and note how batches are combined for it."""
        if is_stateful(self._task.all_metrics[name]):
            if not self._can_merge(name, output, target):
                self._unmergeable.append(name)
            return
        self._try_function(name, output, target)
        if self._grows:
            self.averaged[name] = "a sample's output depends on its batch"
            self.is_in_batch = True
        elif not self._can_join:
            self._unjoinable.append(name)
        elif self._choose_leaves(name, output, target):
            self._gathered.append(name)
        else:
            self._too_large.append(name)

    def _try_function(self, name: str, output: Any, target: Any) -> None:
        """Compute the metric function `name`, and note whether it requires the CPU."""
        try:
            value = self._task.score(name, *own_copy((output, target)))
        except Exception:
            if self._device == "cpu":
                raise
            value = self._task.score(name, *on_cpu((output, target)))
            self._on_cpu.append(name)
        if self._experiment.config.simulates_on_gpu:  # its trial has a model on the CPU
            try:
                self._task.score(name, *map_leaves(_on_gpu, (output, target)))
            except Exception:
                self._on_cpu.append(name)
        self._checked(name, value)

    def _choose_leaves(self, name: str, output: Any, target: Any) -> bool:
        """Gather as much of the output as the metric `name` needs. Return False if it cannot."""
        for index, kept in enumerate(self._choices):
            try:
                metric_of_all(self._task, name, [self._prediction(output, target, kept)] * 2)
            except Exception:  # the user's function needs a leaf that is not kept
                continue
            del self._choices[:index]
            return True
        return False

    def find_means(
        self, plan: EvaluationPlan, samples: Tensor, has_batch_loss: Callable[[], bool]
    ) -> dict[str, Mean]:
        """Return the plan's `means`, by trying each value that is not gathered on `samples`.

        Raises:
            NoMean: If a metric of the whole set cannot be computed.
        """
        self._check_padding(plan, samples)
        means: dict[str, Mean] = {}
        for name in "loss", *self._too_large, *self._unjoinable, *self.averaged:
            keys = plan.expanded([name])
            needs_mean = name in self._too_large or name in self._unjoinable
            if name in self._too_large:
                found = self._means_of_outputs(plan, name, samples)
                reason = f"these exceed {MAX_BYTES / 2**30:g} GiB, or have no row for each sample"
            elif name in self._unjoinable:
                found = self._means_of_batches(plan, name, samples)
                reason = "its targets have no row for each sample"
            else:  # a function of a batch is meant to be averaged, unless its name says otherwise
                keys = [*filter(NO_MEAN.search, keys)]
                if not keys or self.is_in_batch or has_batch_loss():
                    continue
                found = self._means_of_batches(plan, name, samples)
                reason = "it is computed from the model and one batch"
            for key in keys:
                if (mean := found.get(key)) is not None:
                    if mean != PLAIN:
                        means[key] = mean
                elif needs_mean or (key in found and name != "loss"):
                    self._refuse(NoMean(key, reason))
                else:
                    self._warnings.append(
                        f"{key} is computed from one batch, so it is averaged over batches. For"
                        " the value of the whole set, pass a metric function of (output, target)"
                    )
        return means

    def _refuse(self, error: NoMean) -> None:
        """Raise `error`, unless the run is resumed: an earlier release may have begun it."""
        if not self._experiment.is_resumed:
            raise error
        self._warnings.append(error.message)

    @torch.no_grad()
    def _check_padding(self, plan: EvaluationPlan, samples: Tensor) -> None:
        """Raise NoMean if a gathered metric has no value for batches of different shapes."""
        predictions = []
        with suppress(Exception):  # the model takes only some sizes
            parts = [*samples.split(1), self._samples] if self._gathered else []
            predictions = [self._prediction(*self._pair_of(part), plan.kept) for part in parts]
        for name in self._gathered if predictions else ():
            try:
                metric_of_all(self._task, name, predictions)
            except NoMean as error:
                self._refuse(error)
            except Exception:  # the metric needs more samples
                continue

    @torch.no_grad()
    def _means_of_outputs(
        self, plan: EvaluationPlan, name: str, samples: Tensor
    ) -> Mapping[str, Mean | None]:
        """Return `means_of` the metric `name` on varied outputs, or nothing if that fails."""
        if self._lists or not [*tensors_in(self._output)]:  # such as a torch distribution
            return self._means_of_batches(plan, name, samples)
        alignment, size = self._alignment, len(samples)
        if alignment is None and self._uses_compared_scores and len(self._compared) == 1:
            # The scores are flattened, or have their classes on the second axis, as for images.
            alignment = Alignment(0, self._compared[0].ignore_index)
        for masks_targets in True, False:
            with suppress(Exception):  # the model or the metric takes only some sizes or targets
                seed_generators(0)
                loss_weight = self._weighted(plan, "loss", samples)["loss"][1]
                seed_generators(0)
                output, target = own_copy(self._pair_of(samples))
                counts = None
                if alignment is not None:
                    aligned = target[..., alignment.shift :]
                    is_known = (aligned != alignment.ignore_index).sum() == loss_weight
                    if masks_targets:  # so that the samples differ in their numbers of targets
                        aligned[1::2, ..., 1::2] = alignment.ignore_index
                    if is_known:
                        counts = (aligned != alignment.ignore_index).flatten(1).sum(1).cpu()
                pair = varied(output, target, size, alignment.shift if alignment else 0), target
                pair = on_cpu(pair) if name in self._on_cpu else pair
                found = means_of(self._task, name, *pair, size, counts)
                if all(found.values()):
                    return found
        return {}

    def _means_of_batches(
        self, plan: EvaluationPlan, name: str, samples: Tensor
    ) -> Mapping[str, Mean | None]:
        """Return `find_mean` for each entry of `name` on real batches, or nothing if that fails."""
        for parts in samples.split(1), samples.repeat(2).tensor_split([2, 5]):
            try:
                whole = self._weighted(plan, name, torch.cat(parts))
                values = [self._weighted(plan, name, part) for part in parts]
            except Exception:  # the model or the metric takes only some sizes
                continue
            counts = torch.tensor([each["loss"][1] for each in values], dtype=torch.float64)
            found = {}
            for key in whole:
                rows, means = [each[key] for each in values], MEANS
                if POWER_MEAN.search(key):  # an untrained model's values may fit several means
                    means = sorted(MEANS, key=lambda mean: mean[1] == 1)
                if len({value for value, _ in rows}) > 1:  # equal values show nothing
                    rounding = _rounding(self._model)
                    found[key] = find_mean(whole[key][0], rows, counts, means, rounding)
            return found
        return {}

    def _weighted(self, plan: EvaluationPlan, name: str, samples: Tensor) -> dict[str, list[float]]:
        """Return the value and the weight of each entry of the loss and of `name` on a batch."""
        names = [*dict.fromkeys(["loss", name])]
        seed_generators(0)
        batch = self._model.cast(fetch(self._data, samples))
        task = with_cpu_metrics(self._task, self._on_cpu) if self._on_cpu else self._task
        with torch.set_grad_enabled(self._needs_grad):
            result = task.evaluate(
                self._module,
                batch,
                names,
                loss_trains=plan.loss_trains,
                entries=plan.entries,
                size=None if plan.counts_rows else len(samples),
                follows_count=plan.follows_count,
            )
        return dict(zip(plan.expanded(names), result.T.tolist(), strict=True))

    def _can_merge(self, name: str, output: Any, target: Any) -> bool:
        """Return whether merged copies of a metric object give the result of a single one."""
        single, *copies = (fresh(self._task.all_metrics[name], self._device) for _ in range(4))
        if not isinstance(target, Tensor):  # no other batches can be made from it
            update(single, output, target, None)
            self._checked(name, to_cpu(single).compute())
            return False
        for shift, copied in enumerate(copies):
            for state in single, copied:
                update(state, output, target.roll(shift, 0), self._alignment)
        single, *copies = map(to_cpu, (single, *copies))  # as the driver gets them
        expected = self._checked(name, single.compute())
        try:
            for copied in copies[1:]:
                copies[0].merge_state(copied)
            return are_close(numbers_of(name, copies[0].compute()), expected)
        except Exception:  # the method is missing, or refuses this kind of state
            return False


class _LargestTensor(TorchFunctionMode):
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


class _RefusingOriginals(TorchFunctionMode):
    """Raises UserError if a metric uses a parameter of the loss, of which the run trains a copy."""

    def __init__(self, model: torch.nn.Module, loss: object):
        super().__init__()
        self._names: dict[Tensor, str] = {}
        if isinstance(model, WithLoss) and isinstance(loss, torch.nn.Module):
            trained = model.loss.get_parameter
            self._names = {p: n for n, p in loss.named_parameters() if trained(n).requires_grad}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        for tensor in self._names.keys() & tensors_in((args, kwargs)) if self._names else ():
            raise UserError(
                f"it uses the loss's {self._names[tensor]}, but the run trains a copy of that. Make"
                " the loss a part of the model, and write both as functions of (model, batch)"
            )
        return func(*args, **(kwargs or {}))
