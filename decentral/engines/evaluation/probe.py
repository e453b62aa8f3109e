"""Tries the evaluation before a run starts, and derives the `EvaluationPlan`.

metric_trial.py tries each metric, batch_size.py chooses the batch size, and mean_trial.py finds out
how batches are averaged.
"""

import math
import warnings
from dataclasses import replace

from torch import Tensor

from decentral.core.averaging.checksums import digest
from decentral.engines.evaluation.batch_size import (
    LargestTensor,
    blaming,
    largest_held_out,
    rounding,
    spread_samples,
    with_larger_batches,
)
from decentral.engines.evaluation.batch_trials import (
    BatchLoss,
    with_batch_weights,
    with_last_batches,
)
from decentral.engines.evaluation.collate_checks import (
    check_keeps_samples,
    check_unaugmented,
    drops_last,
    has_random_samples,
)
from decentral.engines.evaluation.mean_trial import MeanTrial
from decentral.engines.evaluation.metric_trial import MetricTrial, RefusingOriginals
from decentral.engines.evaluation.queues import find_queues
from decentral.engines.evaluation.scoring import (
    EvaluationPlan,
)
from decentral.engines.evaluation.single_process import single_process
from decentral.engines.experiment import Experiment
from decentral.errors import UserError
from decentral.records.run_directory import EMA
from decentral.tasks import Data, Task
from decentral.tasks.data import is_collated
from decentral.tasks.metrics import check_distinct
from decentral.tasks.target_counts import CROSS_ENTROPIES
from decentral.tasks.task import (
    OWN_FUNCTIONS,
)
from decentral.training.model import trials
from decentral.training.model.changed_tensors import untrained_tensors, without_large_base
from decentral.training.model.changed_values import ChangedValues
from decentral.training.model.flat_model import FlatModel, local
from decentral.training.model.modes import evaluating
from decentral.utils.generators import seed_generators

MIN_TRIAL_SAMPLES, MAX_TRIAL_SAMPLES = 4, 16  # for batch_trials.py and mean_trial.py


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


def _probe(experiment: Experiment, model: FlatModel) -> EvaluationPlan:
    """Try the metrics, choose the batches, and find out how their values are averaged."""
    config = experiment.config
    size = experiment.evaluation_data.batch_size or config.task.batch_size
    data, samples = spread_samples(experiment, size)
    if not len(samples):  # a stream without a test set
        return EvaluationPlan(size)
    with single_process():
        trial, plan, sample_bytes = _try_metrics(experiment, model, data, samples, size)
    several = samples
    if len(samples) < MIN_TRIAL_SAMPLES:
        several = spread_samples(experiment, MIN_TRIAL_SAMPLES)[1]
    plan = _with_batches(trial, plan, several, sample_bytes)
    notes = [*plan.notes, *trial.notes]
    means = MeanTrial(trial, plan)
    if largest_held_out(experiment) > plan.batch_size:
        few = several[:: math.ceil(len(several) / MAX_TRIAL_SAMPLES)]
        with single_process():
            plan = replace(plan, means=means.find_means(few))
        notes += [
            f"the metric {name} is averaged over batches of {plan.batch_size} samples"
            f" (record.batch_size), because {reason}; for the value of the whole set, pass"
            " `evaluate` to the Task"
            for name, reason in trial.averaged.items()
        ]
    if plan.loss_trains:
        notes.append(
            "the loss requires the training mode, so it is evaluated in that mode, except for"
            " layers such as dropout and norms"
        )
    held_out = experiment.evaluation_data.held_out
    if experiment.split.validation is not None and has_random_samples(*held_out["validation"]):
        notes.append("the validation samples are augmented, in the same way in each evaluation")
    check_unaugmented(experiment)
    check_keeps_samples(experiment.task, data, samples, config.task.batch_size)
    found = *plan.warnings, *trial.warnings(), *means.warnings
    return replace(plan, warnings=found, notes=tuple(notes))


def _try_metrics(
    experiment: Experiment, model: FlatModel, data: Data, samples: Tensor, size: int
) -> tuple[MetricTrial, EvaluationPlan, int]:
    """Try the loss and each metric on `samples`, and find out whether they change the model.

    Returns:
        The trial, a plan with batches of `size`, and the bytes of a sample's largest activation.
    """
    config, task = experiment.config, experiment.task
    count = largest_held_out(experiment)
    buffers = _buffer_digests(model)
    untrained = _untrained_state(model, task)
    values = ChangedValues(model.module, None)
    with blaming(f"{config.task.name} fails on a batch of its evaluation"):
        seed_generators(0)
        trial = MetricTrial(experiment, model, data, samples, size)
        with LargestTensor(model, trial.batch) as largest:
            loss = trial.try_loss(not (config.diagnostics and config.diagnostics.of_the_model))
    for name in task.all_metrics if count else ():
        with (
            blaming(f"the metric {name} of {config.task.name} fails"),
            RefusingOriginals(task.model, experiment.given.loss),
        ):
            trial.try_metric(name, count)
    counts_passes = bool(values.differences(model.module)) and _counts_passes(model, trial)
    changes_buffers = buffers != _buffer_digests(model)
    now = _untrained_state(model, task)
    changes_untrained = any(now.get(name, value) != value for name, value in untrained.items())
    # A new attribute counts only if it affects the loss. It may be a cache, or a stored output.
    has_new_state = now.keys() != untrained.keys() and trial.loss_of(samples).value != loss
    needs_copies = changes_buffers or _has_changed_parameters(model, task)
    changes_state = needs_copies or changes_untrained or has_new_state or counts_passes
    plan = replace(trial.plan(), changes_state=changes_state, needs_copies=needs_copies)
    check_distinct(plan.names)
    if config.ema is not None and (taken := {name + EMA for name in plan.names} & {*plan.names}):
        raise UserError(f"records {min(taken)}, but the task has such a metric; rename that", "ema")
    return trial, plan, largest.nbytes // len(samples)


def _with_batches(
    trial: MetricTrial, plan: EvaluationPlan, samples: Tensor, sample_bytes: int
) -> EvaluationPlan:
    """Return `plan` with the size and the weights of its batches, which are tried on `samples`."""
    experiment, model = trial.experiment, trial.model

    def loss_of(numbers: Tensor) -> BatchLoss:
        with single_process():
            return trial.loss_of(samples[numbers % len(samples)])

    if is_collated(trial.data) or experiment.task.loss not in CROSS_ENTROPIES:
        plan = with_batch_weights(plan, loss_of, experiment.is_large, rounding(model))
    may_resize = not (experiment.evaluation_data.batch_size or trial.is_in_batch)
    if may_resize and not experiment.is_large:
        plan = with_larger_batches(experiment, plan, model, trial.data, sample_bytes)
        may_resize = not plan.notes  # a note says that the loss depends on its batch
    plan = replace(plan, drops_last=drops_last(experiment, plan.batch_size))
    return with_last_batches(plan, loss_of, experiment, may_resize)


def _counts_passes(model: FlatModel, trial: MetricTrial) -> bool:
    """Return whether each pass changes a Python value of `model`. A cache changes only once."""
    trial.loss_of(trial.samples)
    values = ChangedValues(model.module, None)
    trial.loss_of(trial.samples)
    # The numbers of a loss carry over to the next batch, as in a plain loop.
    return any(OWN_FUNCTIONS not in path for path in values.state_dict(model.module, None))


def _buffer_digests(model: FlatModel) -> list[int]:
    buffers = *model.counters().values(), *map(model.module.get_buffer, model.buffers.shapes)
    return [*map(digest, buffers)]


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
