"""Computes the loss and metrics of models on a set of samples.

The set is cut into numbered batches, and each batch is seeded by its number. So any worker can run
any batch, and the result does not depend on how the batches are dealt out. But if passes change the
model, one call runs all batches in order, and the changes carry over as in a plain loop.
"""

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.func import vmap
from torch.nn import Module, Parameter

from decentral.config.user_code import error_with_line
from decentral.engines.evaluation.means import Mean, power_mean
from decentral.engines.evaluation.outputs import (
    Prediction,
    metric_of_all,
    on_cpu,
    prediction_of,
    with_cpu_metrics,
)
from decentral.engines.evaluation.single_process import single_process
from decentral.engines.trial import EvaluationPlan
from decentral.inspection.snapshot import restoring
from decentral.tasks import Data, Task, fetch
from decentral.tasks.batches.nests import cloned, tensors_in
from decentral.tasks.data import is_collated
from decentral.tasks.loaders import batch_sizes
from decentral.tasks.metrics import numbers_of
from decentral.tasks.task import is_stateful, model_loss, own_functions, scores_of
from decentral.tasks.user_objects import VARIABLES
from decentral.tasks.weights import Alignment
from decentral.training.model.flat_model import FlatModel, is_misaligned_pair
from decentral.training.model.modes import evaluating
from decentral.training.model.trials import restoring_module
from decentral.utils.generators import seed_generators
from decentral.utils.messages import receiver, say_once, warn_once

# Limits of a pass of stacked models: the bytes of its activations, and models x samples. In much
# larger passes, a ResNet takes three times as long.
PASS_BYTES = 2**28
MAX_PASS_SIZE = 2**18

BeforeBatch = Callable[[Data, Tensor], None]


class Scores(NamedTuple):
    """The results of m models on some batches, on the CPU.

    Attributes:
        names: `loss` and the names of all metrics.
        averaged: The names that are averaged over batches.
        means: Those of them that are no plain mean.
        gathered: The metrics that are computed from `predictions`.
        values: The averaged values and their weights, float64 [batches, 2, averaged, m].
        predictions: The outputs for the gathered metrics. This requires m = 1.
        states: The updated metric objects by name, without those that failed. This requires m = 1.
        errors: Why metrics have failed, by the name of the metric.
    """

    names: Sequence[str]
    averaged: Sequence[str]
    means: Mapping[str, Mean]
    gathered: Sequence[str]
    values: Tensor
    predictions: list[Prediction]
    states: dict[str, Any]
    errors: dict[str, str]


class FailedValue(float):
    """The NaN of a metric that has raised an error, as opposed to a NaN that a metric returns."""

    def __new__(cls, reason: str) -> FailedValue:
        return super().__new__(cls, math.nan)

    def __init__(self, reason: str):
        self.reason = reason


class Scoring:
    """The evaluation of models on one set of samples.

    Args:
        task: Provides the loss and the metrics.
        plan: How to evaluate the task.
        data: The data set that `samples` index.
        samples: Indices shared by all models, [s], or separate indices per model, [m, s].
        with_metrics: If False, only the loss is computed.
        before_batch: Called with `data` and the indices before each pass. It may raise an
            exception to end the evaluation.
    """

    def __init__(
        self,
        task: Task,
        plan: EvaluationPlan,
        data: Data,
        samples: Tensor,
        with_metrics: bool = True,
        before_batch: BeforeBatch | None = None,
    ):
        self.first_seed = 0  # of the random numbers of batch 0; each further batch has the next
        self._before_batch = before_batch
        self._task = with_cpu_metrics(task, plan.on_cpu)
        self._plan = plan if with_metrics else replace(plan, entries={})
        self._data = data
        self._samples = samples
        count = samples.shape[-1]
        self._starts = [*range(0, count, plan.batch_size), count]  # of the batches
        if samples.dim() == 1 and (sizes := batch_sizes(data, samples)) is not None:
            self._starts = [0, *accumulate(sizes)]
        self.batches = range(len(self._starts) - 1)
        metrics = plan.metrics if with_metrics else ()
        self.names = ["loss", *metrics]
        self._objects = [name for name in metrics if is_stateful(task.all_metrics[name])]
        self._gathered = plan.gathered if with_metrics and len(self.batches) > 1 else ()
        self._averaged = [n for n in self.names if n not in (*self._objects, *self._gathered)]

    def of_models(self, model: FlatModel, x: Tensor, buffers: Tensor) -> Tensor:
        """Return the results of the models `x` [m, D] and `buffers` [m, B], float64 [names, m]."""
        if self._averaged == self.names and not (
            is_collated(self._data) or self._plan.changes_state
        ):
            return total(self._task, [self._run(model, x, buffers, self._samples, self.batches)])
        models = zip(x.split(1), buffers.split(1), self._samples.expand(len(x), -1), strict=True)
        scores = (self._run(model, *each, self.batches) for each in models)
        return torch.cat([total(self._task, [each]) for each in scores], dim=1)

    def of_model(self, model: FlatModel, x: Tensor, buffers: Tensor) -> dict[str, float]:
        """Return the results of the model `x` [D] and `buffers` [B], by name."""
        return named_total(self._task, [self.run(model, x, buffers, self.batches)])

    def run(self, model: FlatModel, x: Tensor, buffers: Tensor, batches: range) -> Scores:
        """Run the model `x` [D] and `buffers` [B] on some `batches`. See `total`."""
        return self._run(model, x.unsqueeze(0), buffers.unsqueeze(0), self._samples, batches)

    @single_process()
    def _run(
        self, model: FlatModel, x: Tensor, buffers: Tensor, samples: Tensor, batches: range
    ) -> Scores:
        """Run the models `x` [m, D] and `buffers` [m, B] on some `batches` of `samples`."""
        plan = self._plan
        states = {name: fresh(self._task.all_metrics[name], model.device) for name in self._objects}
        predictions: list[Prediction] = []
        errors: dict[str, str] = {}

        def skip_metric(name: str, error: Exception) -> None:
            if name in self._task.take_model and model.has_collective_passes:
                raise error  # the worker's other processes may be waiting in the model's pass
            _note_failure(errors, name, error)

        def collect(output: Any, target: Any, weight: Tensor) -> None:
            with torch.no_grad():
                for name in [*states]:
                    try:
                        update(states[name], output, target, plan.alignment)
                    except Exception as error:
                        _note_failure(errors, name, error)
                        del states[name]
            if self._gathered:
                is_loss = self._task.loss is model_loss
                predictions.append(
                    prediction_of(output, target, plan.kept, plan.lists, float(weight), is_loss)
                )

        evaluate = partial(
            self._task.evaluate_batch,
            names=self._averaged,
            on_output=None if self._averaged == self.names else collect,
            loss_trains=plan.loss_trains,
            alignment=plan.alignment,
            entries=plan.entries,
            head=plan.head,
            follows_count=plan.follows_count,
        )
        names, averaged = map(plan.expanded, (self.names, self._averaged))
        is_shared = samples.dim() == 1
        capacity = min(MAX_PASS_SIZE, PASS_BYTES // (model.sample_bytes or PASS_BYTES))

        def load(
            number: int, rows: slice, batch: tuple[Tensor, ...] = ()
        ) -> tuple[Any, int | None]:
            """Seed the generators for batch `number`, and return that batch and its size.

            The batch is fetched for the models in `rows`, unless `batch` already holds it.
            """
            indices = samples[..., self._starts[number] : self._starts[number + 1]]
            if self._before_batch is not None:
                self._before_batch(self._data, indices)
            seed = self.first_seed + number
            if not batch:
                seed_generators(seed, model.device)  # a collator may mask at random
                batch = model.cast(fetch(self._data, indices[... if is_shared else rows]))
            seed_generators(seed, model.device)  # a loss may draw random numbers
            return batch, None if plan.counts_rows else indices.shape[-1]

        def evaluate_batch(number: int) -> Tensor:
            at_once = max(1, capacity // (self._starts[number + 1] - self._starts[number]))
            batch, results = (), []
            for first in range(0, len(x), at_once):
                rows = slice(first, first + at_once)
                batch, size = load(number, rows, batch if is_shared else ())
                arguments = x[rows], buffers[rows], batch, is_shared, skip_metric
                results.append(self._pass(model, partial(evaluate, size=size), *arguments))
            return torch.cat(results, dim=-1)

        def evaluate_all(module: Module, batch: object, on_error: Any) -> Tensor:
            loaded = (load(number, slice(None)) for number in batches)
            each = partial(evaluate, module, on_error=on_error)
            return torch.stack([each(batch, size=size).detach() for batch, size in loaded])

        variables = own_functions(model.module).get(VARIABLES)
        loss = self._task.loss_for(model.module)
        with restoring(loss=loss, variables=variables), evaluating(model.module):
            if plan.changes_state:
                values = self._pass(model, evaluate_all, x, buffers, (), True, skip_metric)
            else:
                values = torch.stack([evaluate_batch(number) for number in batches])
        states = {name: to_cpu(state) for name, state in states.items()}
        return Scores(
            names, averaged, plan.means, self._gathered, values.cpu(), predictions, states, errors
        )

    def _pass(
        self,
        model: FlatModel,
        evaluate: Callable[..., Tensor],
        x: Tensor,
        buffers: Tensor,
        batch: tuple[Tensor, ...],
        is_shared: bool,
        skip_metric: Callable[[str, Exception], None],
    ) -> Tensor:
        """Return `evaluate(module, batch)` for m models, [2, names, m].

        If `is_shared`, all models use the same batch. Otherwise `batch` stacks one batch per model.
        `skip_metric` gets the name and the error of each metric that fails.
        """
        needs_grad = self._plan.needs_grad
        changes_state = self._plan.changes_state
        needs_copies = self._plan.needs_copies

        def call(
            parameters: dict[str, Tensor],
            buffers: Tensor,
            batch: tuple[Tensor, ...],
            on_error: Callable[[str, Exception], None] | None = None,
        ) -> Tensor:
            # A copy, so that a pass that writes to a buffer affects no other batch.
            views = model.buffers.views(buffers.clone())
            function = partial(evaluate, batch=batch, on_error=on_error)
            return model(parameters, views, function).detach()

        def evaluate_one(x: Tensor, buffers: Tensor, batch: tuple[Tensor, ...]) -> Tensor:
            # As in a plain module: a loss may select or differentiate the trainable parameters.
            parameters: dict[str, Tensor] = {
                name: Parameter(view.clone() if needs_copies or is_misaligned_pair(view) else view)
                for name, view in model.parameters.views(x).items()
            }
            restores = changes_state or model.kept_activations
            with restoring_module(model, self._task) if restores else nullcontext():
                return call(parameters, buffers, batch, skip_metric)

        may_stack = model.takes_vmap and model.evaluates_stacked and len(x) > 1
        with torch.set_grad_enabled(needs_grad), model.precision():
            if may_stack and not (needs_grad or changes_state):
                try:
                    in_dims = 0, 0, None if is_shared else 0
                    stacked = vmap(call, in_dims, out_dims=2, randomness="different")
                    module, loss = model.module, self._task.loss_for(model.module)
                    # A tensor that the pass leaves in an attribute is unusable outside of vmap.
                    with restoring(module.parameters(), model=module, loss=loss):
                        return stacked(model.parameters.views(x), buffers, batch)
                except RuntimeError, NotImplementedError:
                    say_once("models are evaluated one by one, because a metric cannot be stacked")
                    model.evaluates_stacked = False
                except Exception:  # the loop below finds out whether the loss or a metric fails
                    pass
            batches = [batch if is_shared else tuple(t[i] for t in batch) for i in range(len(x))]
            return torch.stack([*map(evaluate_one, x, buffers, batches)], dim=-1)


@torch.no_grad()
@single_process()
def total(task: Task, parts: Sequence[Scores]) -> Tensor:
    """Combine the scores of all batches of a set, given in order, to float64 [names, m].

    The errors of metrics that fail only now are added to the first part. The outputs in
    `parts` are freed.
    """
    first = parts[0]
    values, weights = torch.cat([part.values for part in parts]).unbind(1)
    means = power_mean(values, weights)
    results = dict(zip(first.averaged, means, strict=True))
    for name in first.means.keys() & results.keys():
        by_targets, power = first.means[name]
        row = first.averaged.index(name)
        results[name] = power_mean(values[:, row], weights[:, 0 if by_targets else row], power)
    numbers: dict[str, float] = {}
    predictions = [each for part in parts for each in part.predictions]
    for name in (*first.states, *first.gathered):
        try:
            if name in first.gathered:
                seed_generators(0)
                numbers |= metric_of_all(task, name, predictions, name == first.gathered[-1])
            elif all(name in part.states for part in parts):
                for part in parts[1:]:
                    first.states[name].merge_state(part.states[name])
                numbers |= numbers_of(name, first.states[name].compute())
        except Exception as error:
            _note_failure(first.errors, name, error)
    for name in first.names - results.keys():
        results[name] = means.new_tensor([numbers.get(name, math.nan)])
    return torch.stack([results[name] for name in first.names])


def _note_failure(errors: dict[str, str], name: str, error: Exception) -> None:
    """Add the failure of the metric `name` to `errors`, and warn if it is the metric's first."""
    reason = errors.setdefault(name, error_with_line(error))
    subject = f"the metric {name} is NaN wherever it fails"
    if not any(subject in warning for warning in receiver().warnings):
        warn_once(f"{subject}: {reason}")


def named_total(task: Task, parts: Sequence[Scores]) -> dict[str, float]:
    """Return the `total` of a single model by name, with a `FailedValue` for a failed metric."""
    values = dict(zip(parts[0].names, total(task, parts)[:, 0].tolist(), strict=True))
    reasons = [
        f"the metric {name} has raised {reason}"
        for part in parts
        for name, reason in part.errors.items()
    ]
    if not reasons:
        return values
    failed = FailedValue("; ".join(dict.fromkeys(reasons)))
    return {name: failed if math.isnan(value) else value for name, value in values.items()}


def fresh(metric: Any, device: str) -> Any:
    """Return a copy of a metric object on `device`, without any accumulated state."""
    copied = copy.deepcopy(metric)
    if isinstance(metric, Module):
        copied.to(device)
    copied.reset()
    return copied


def gets_aligned(metric: Any) -> bool:
    """Return whether torchmetrics implements `update`. A user's code may shift targets itself."""
    return is_stateful(metric) and str(getattr(metric.update, "__module__", "")).startswith(
        "torchmetrics."
    )


def update(metric: Any, output: Any, target: Any, alignment: Alignment | None) -> None:
    """Add a batch to a metric object. Only a module can be moved, so all others stay on the CPU."""
    batch = cloned((scores_of(output), target))
    if alignment is not None and gets_aligned(metric):
        batch = alignment.of(*batch)
    needs_copy = any(tensor.is_cuda for tensor in tensors_in(batch))
    is_on_cpu = not issubclass(type(metric), Module)
    metric.update(*(on_cpu(batch) if needs_copy and is_on_cpu else batch))


def to_cpu(metric: Any) -> Any:
    """Move an updated metric object to the CPU, including tensors that are plain attributes."""
    for module in metric.cpu().modules() if isinstance(metric, Module) else ():
        for name, value in vars(module).items():
            if any(tensor.is_cuda for tensor in tensors_in(value)):
                vars(module)[name] = on_cpu(value)
    return metric
