"""Tries the loss and each metric on one batch, to find out how an evaluation can compute them."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from decentral.config.user_code import error_with_frames, error_with_line
from decentral.engines.evaluation.batch_trials import (
    BatchLoss,
)
from decentral.engines.evaluation.class_scores import are_class_scores
from decentral.engines.evaluation.outputs import (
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
)
from decentral.engines.evaluation.scoring import (
    EvaluationPlan,
    fresh,
    gets_aligned,
    to_cpu,
    update,
)
from decentral.engines.experiment import Experiment
from decentral.errors import UserError
from decentral.tasks import Data, fetch
from decentral.tasks.batches.collation import require_target, size_of, target_of
from decentral.tasks.batches.nests import cloned, map_leaves, moved, tensors_in
from decentral.tasks.data import is_integer
from decentral.tasks.metrics import entries_of, is_scalar, numbers_of
from decentral.tasks.sampling.own_test import random_parts
from decentral.tasks.target_counts import TargetCounts, loss_factors
from decentral.tasks.task import (
    NoAccuracy,
    WithLoss,
    binary_accuracy_for,
    is_stateful,
    model_loss,
    own_functions,
    scores_of,
    top1,
)
from decentral.tasks.weights import Alignment, Compared, find_alignment
from decentral.training.model import trials
from decentral.training.model.flat_model import FlatModel
from decentral.utils.generators import seed_generators


class MetricTrial:
    """Finds out how each metric can be computed, from one batch of `samples` of `data`.

    Attributes:
        batch_size: The configured batch size of an evaluation, or else that of training.
        averaged: Maps each metric that is by nature a mean over batches to the reason.
        is_in_batch: Whether a metric needs outputs that grow with the batch, as in-batch scores do.
        too_large: The functions that need outputs that cannot be gathered.
        errors: The reason for each of these that fails even on complete outputs.
        unjoinable: The functions whose targets cannot be gathered.
        output: The model's output, once a metric has needed it.
        compared: The cross entropies that the loss has computed from that output.
        notes: Messages that require no action.
    """

    def __init__(
        self, experiment: Experiment, model: FlatModel, data: Data, samples: Tensor, batch_size: int
    ):
        self.experiment = experiment
        self.batch_size = batch_size
        self.model = model
        self._task = experiment.task
        self._module = model.module
        self._device = model.device
        self._on_cpu: list[str] = []
        self.data = data
        self.samples = samples
        self.batch = model.cast(fetch(data, samples))
        self.averaged: dict[str, str] = {}
        self.is_in_batch = False
        self.too_large: list[str] = []
        self.errors: dict[str, str] = {}
        self.unjoinable: list[str] = []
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
        self.output: Any = None
        self._entries: dict[str, tuple[str, ...]] = {}
        self.compared: list[Compared] = []
        self._alignment: Alignment | None = None
        self._is_sequence = False  # whether the output has scores for each of a sample's targets
        self._head = 0
        self._scores_positions = False
        self._has_doubtful_accuracy = False

    def plan(self) -> EvaluationPlan:
        """Return the plan for the metrics that have been tried."""
        return EvaluationPlan(
            self.batch_size,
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
        if self._has_doubtful_accuracy:
            yield (
                "the accuracy may be wrong, because the loss does not show that the largest output"
                " is the predicted class. Comparisons rank by the loss instead; to confirm or"
                " correct the accuracy, pass your own `accuracy` to the Task"
            )
        task, alignment = self._task, self._alignment
        for name in (name for name in self._metrics if name not in task.take_model):
            metric = task.all_metrics[name]
            if metric is top1 and self._target.ndim == 1:
                continue
            if metric is top1:
                is_unclear = not (self.uses_compared_scores or self._has_doubtful_accuracy)
                calls = self.compared
                is_partial = len(calls) == 1 and calls[0].target.numel() < self._target.numel()
                if is_partial and self._is_sequence and alignment is None:
                    yield (
                        "the accuracy counts only the positions that the loss's cross entropy gets;"
                        " to count all positions, pass your own `accuracy` to the Task"
                    )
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

    @property
    def _has_heads(self) -> bool:
        """Whether the default accuracy must choose among several cross entropies."""
        is_open = self._alignment is None and not isinstance(self.output, Tensor)
        target = target_of(self._task.unpacked(self.batch))
        has_positions = isinstance(target, Tensor) and target.ndim > 1
        return is_open and has_positions and len(self.compared) > 1

    @property
    def uses_compared_scores(self) -> bool:
        """Whether the default accuracy pairs scores and targets as a cross entropy has done."""
        is_known = self._alignment is not None or len(self.compared) == 1 or self._has_heads
        return is_known and self._target.ndim > 1

    def _main_head(self) -> int:
        """Return the plan's `head`: the last cross entropy with the largest weight in the loss."""
        arguments = self._module, self.batch, ["loss"], None, self._loss_trains
        try:
            factors = loss_factors(lambda: self._task.evaluate_batch(*arguments)[0, 0])[::-1]
        except RuntimeError:  # the loss has no gradient in evaluation mode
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

    def try_loss(self, may_train: bool) -> float:
        """Return the loss in evaluation mode or, if that fails and `may_train`, training mode."""
        try:
            return self._evaluate(["loss"])
        except (TypeError, AttributeError, LookupError, ValueError) as error:  # another output
            self._loss_trains = may_train
            try:
                return self._evaluate(["loss"])
            except Exception as other:
                if repr(other) == repr(error):
                    raise
                raise UserError(
                    f"{error_with_frames(error)}\nIn training mode: {error_with_line(other)}"
                ) from error

    def _evaluate(self, names: list[str]) -> float:
        arguments = self._module, self.batch, names, None, self._loss_trains, self._alignment
        results = self.attempt(
            lambda: self._task.evaluate_batch(*arguments, head=self._head, on_loss=self._note_loss)
        )
        return results[0, 0].item()

    def _note_loss(self, entries: Mapping[str, Any]) -> None:
        """Note the entries of a loss that returns a dict. Like metrics, they need held-out data."""
        if len(entries) > 1 and self.experiment.evaluation_data.held_out:
            self._entries["loss"] = tuple(entries)

    def loss_of(self, samples: Tensor) -> BatchLoss:
        """Compute the loss of another batch."""
        seed_generators(0)
        batch = self.model.cast(fetch(self.data, samples))
        with torch.set_grad_enabled(self._needs_grad):
            result = self._task.evaluate_batch(
                self._module, batch, ["loss"], loss_trains=self._loss_trains, follows_count=True
            )
        value, targets = result[:, 0].tolist()
        return BatchLoss(value, targets, size_of(batch), len(samples))

    def _observe_output(self, samples: int) -> None:
        """Keep the model's output, and find out which targets the loss compares it with."""

        def keep(output: Any, *_: Any) -> None:
            self.output = output

        with TargetCounts(evaluates=True) as means:
            arguments = self._module, self.batch, ["loss"], keep, self._loss_trains
            self.attempt(lambda: self._task.evaluate_batch(*arguments))
        self.compared = means.compared
        scores, target = scores_of(self.output), target_of(self._task.unpacked(self.batch))
        if any(m is not top1 and not is_stateful(m) for m in self._task.all_metrics.values()):
            self._compare_sizes()
        size = size_of(self.batch)
        (leaves, _), (targets, _) = flattened(self.output, target, self._lists)
        self._choices = leaf_choices(leaves, target, size, samples)
        self._can_join = all(has_rows(leaf, size) for leaf in targets)
        if isinstance(scores, Tensor) and isinstance(target, Tensor) and is_integer(target):
            self._is_sequence = target.ndim > 1 and scores.shape[:-1] == target.shape
            if self._is_sequence:
                self._alignment = find_alignment(scores, target, self.compared)

    def pair_of(self, samples: Tensor) -> tuple[Any, Any]:
        """Return the output and the target of another batch."""
        batch = self.model.cast(fetch(self.data, samples))
        with torch.set_grad_enabled(self._needs_grad):
            return self._task.forward(self._module, batch), target_of(self._task.unpacked(batch))

    def _compare_sizes(self) -> None:
        """Find the lists with an entry per sample, and outputs such as scores [batch, batch]."""
        # Repeating the samples keeps their padding. A model may squeeze a batch of one.
        size = len(self.samples)
        half = self.samples[torch.arange(max(2, size // 2)) % size]
        pairs, shapes = [], []
        try:
            for samples in half, half.repeat(2):
                seed_generators(0)
                pairs.append(self.pair_of(samples))
            self._lists = tuple(list_paths(pairs[0], pairs[1]))
        except Exception:  # the model or the collator takes only some sizes
            pair = enumerate((self.output, target_of(self._task.unpacked(self.batch))))
            kinds = list, list | tuple
            self._lists = tuple((i,) for i, p in pair if isinstance(p, kinds[i]) and len(p) == size)
            return
        for output, target in pairs:
            leaves = flattened(output, target, self._lists)[0][0]
            shapes.append([leaf.shape[1:] for leaf in leaves if isinstance(leaf, Tensor)])
        self._grows = shapes[0] != shapes[1]

    def prediction(self, output: Any, target: Any, kept: Sequence[bool]) -> Prediction:
        """Return what an evaluation gathers of a batch, with the `kept` leaves of the output."""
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
        is_binary = metric is binary_accuracy_for(task.loss)
        if metric is top1 and name in self._entries.get("loss", ()):
            return  # the loss's own accuracy replaces the default
        if self.output is None and name not in task.take_model:
            self._observe_output(samples)
        if name == "accuracy" and metric is top1:
            self._head = self._main_head() if self._has_heads else 0
            try:
                self._evaluate(["loss", name])
            except NoAccuracy:
                return
            if not self.uses_compared_scores:
                self._has_doubtful_accuracy = not are_class_scores(
                    task, self._module, self.batch, self.output, self.compared
                )
            if self._has_heads:
                heads = len(self.compared)
                self.notes.append(
                    f"your loss calls cross_entropy {heads} times, and the default accuracy uses"
                    f" the scores of call {heads - self._head}, the last with the largest weight."
                    " To use other scores, pass your own `accuracy` to the Task"
                )
            self._scores_positions = self._target.ndim > 1
        elif is_binary and scores_of(self.output).numel() != len(self._target):
            return  # several labels or pixels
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
                result = task.score(name, cloned(output), cloned(target), model)
                results.append(numbers_of(name, result))
        return len(results) == 1 or (len(results) == 2 and not are_close(*results, equal_nan=True))

    def _try_on_enough_samples(self, name: str) -> None:
        """Try a metric of the output. If it fails, add samples: AUC needs every class."""
        try:
            self._try_on(name, self.output, self._target)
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
            self.experiment.evaluation_data.held_out.values(), key=lambda each: len(each[1])
        )
        count = math.ceil(len(samples) / self.batch_size)
        predictions = []
        for number, part in enumerate(random_parts(len(samples), count), 1):
            batch = self.model.cast(fetch(data, samples[part]))
            with torch.set_grad_enabled(self._needs_grad):
                output = task.forward(self._module, batch)
            target = require_target(task.unpacked(batch))
            predictions.append(self.prediction(output, target, kept))
            if number.bit_count() == 1 or number == count:
                yield moved(as_one_batch(predictions), self._device, self.model.dtype)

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
            self.unjoinable.append(name)
        elif self._choose_leaves(name, output, target):
            self._gathered.append(name)
        else:
            self.too_large.append(name)

    def _try_function(self, name: str, output: Any, target: Any) -> None:
        """Compute the metric function `name`, and note whether it requires the CPU."""
        try:
            value = self._task.score(name, *cloned((output, target)))
        except Exception:
            if self._device == "cpu":
                raise
            value = self._task.score(name, *on_cpu((output, target)))
            self._on_cpu.append(name)
        if self.experiment.config.simulates_on_gpu:  # its trial has a model on the CPU
            try:
                self._task.score(name, *map_leaves(_on_gpu, (output, target)))
            except Exception:
                self._on_cpu.append(name)
        self._checked(name, value)

    def _choose_leaves(self, name: str, output: Any, target: Any) -> bool:
        """Gather as much of the output as the metric `name` needs. Return False if it cannot."""
        for index, kept in enumerate(self._choices):
            try:
                metric_of_all(self._task, name, [self.prediction(output, target, kept)] * 2)
            except Exception as error:  # the user's function may need a leaf that is not kept
                if all(kept) and not isinstance(error, NoMean):
                    self.errors[name] = f"it fails on joined batches: {error_with_line(error)}"
                continue
            del self._choices[:index]
            return True
        return False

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


def _on_gpu(leaf: Any) -> Any:
    return leaf.detach().cuda() if isinstance(leaf, Tensor) else leaf


class RefusingOriginals(TorchFunctionMode):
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
