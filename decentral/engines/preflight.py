"""Checks that require the model. They run once, before a run starts."""

import math
import re
import statistics
import time
import warnings
from contextlib import suppress
from dataclasses import replace
from functools import partial

import torch

from decentral.config.schema import Config
from decentral.config.user_code import error_with_frames, error_with_line
from decentral.core.comm import accumulation_dtype
from decentral.engines.checks.memory_check import check_memory
from decentral.engines.checks.sample_form import form_hint
from decentral.engines.data.batch_size import processes_of
from decentral.engines.evaluation.criterion import criterion_of
from decentral.engines.evaluation.objective import Objective, split
from decentral.engines.evaluation.probe import plan_evaluation
from decentral.engines.evaluation.single_process import retry_in_group
from decentral.engines.experiment import Experiment, build
from decentral.engines.trial import Trial
from decentral.errors import UserError, first_line
from decentral.tasks import Reader, Task
from decentral.tasks.batches.collation import Batch, size_of
from decentral.tasks.target_counts import TargetCounts
from decentral.training.model import trials
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.module_copies import copy_module
from decentral.training.model.module_pass import ModulePass
from decentral.utils.signatures import signature

COUNTED_BATCHES, COUNTED_BATCHES_IF_LARGE = 12, 4  # batches whose targets are counted before a run
MAX_COUNT_VARIATION = 0.3  # standard deviation of these counts over their mean, without a warning
# Losses such as mse_loss only warn when they broadcast. If the shapes differ only in a later axis
# of size 1, as [8] and [8, 1] do, they compare each output with the targets of other samples.
MIXED_SAMPLES = (
    r"Using a target size .*\[(?!1\b)(.+)(.*)\].*\[\1, 1\2\]",
    r"Using a target size .*\[(?!1\b)(.+), 1(.*)\].*\[\1\2\]",
)


def prepare(config: Config) -> Experiment:
    """Build the experiment for `config`, and verify that it can train on its first batch.

    Raises:
        UserError: If a component is invalid or incompatible with another, the run does not fit into
            memory, or the task fails on its first batch.
    """
    experiment = build(config)
    if config.has_gpu_actors:  # a worker tries the task on its GPU
        return experiment
    return with_trial(experiment)


def with_trial(
    experiment: Experiment, model: FlatModel | None = None, processes: int = 1
) -> Experiment:
    """Run one batch of the training and of the evaluation, and return the experiment with `trial`.

    `model` is a copy of the task's model on the device to try, by default the CPU. `processes` is
    the number of processes that share a batch.

    Raises:
        UserError: If the task fails.
    """
    return retry_in_group(partial(_with_trial, experiment, model, processes), experiment.config)


def _with_trial(experiment: Experiment, model: FlatModel | None, processes: int) -> Experiment:
    config = experiment.config
    device = "cpu" if model is None else model.device
    with trials.isolated(experiment.task, experiment.unread_data):
        check_memory(experiment)
        trial = _try_first_batch(experiment, model or experiment.trial_model(), processes)
        experiment = replace(experiment, trial=trial)
        if config.diagnostics is not None and config.diagnostics.curvature:
            _try_curvature(experiment, device)
    criterion_of(experiment)
    return experiment


def with_evaluation(experiment: Experiment) -> Experiment:
    """Return `experiment` with the plan of its evaluation, without trying to train."""
    if experiment.trial is not None:
        return experiment
    plan = retry_in_group(partial(plan_evaluation, experiment), experiment.config)
    return replace(experiment, trial=Trial(plan))


def _try_first_batch(experiment: Experiment, model: FlatModel, processes: int) -> Trial:
    """Compute one gradient and the metrics, and raise UserError if the task misbehaves."""
    name = experiment.config.task.name
    module = ModulePass(model, experiment.task, experiment.config.gradient.autocast)
    sampler = experiment.data.sampler([0], local_rank=(0, processes))
    by_targets = experiment.config.gradient.mean_over == "targets"
    counts = TargetCounts(allows_empty=by_targets)
    started = time.perf_counter()
    samples = 0
    batch: Batch = ()

    def forward() -> torch.Tensor:
        nonlocal samples, batch
        batch = tuple(part[0] for part in model.cast(Reader(experiment.task.train, sampler)(0)))
        samples = size_of(batch)
        with counts:
            return module.loss(batch, sampler.seed(0))

    try:
        with warnings.catch_warnings():
            for pattern in MIXED_SAMPLES:
                warnings.filterwarnings("error", pattern)
            loss, _, outside = trials.run_pass(model, forward)
            module.store(())
    except Exception as error:
        reason = error_with_frames(error) + _signature_hint(experiment.task)
        reason += form_hint(experiment.task, batch, error)
        raise UserError(f"{name} fails on its first batch: {reason}", "task.name") from error
    batch = ()  # free its memory for the trial of the evaluation
    originals = [*experiment.given.model.named_parameters()]
    reached = [key for key, p in originals if p in outside or p.grad is not None]
    trains_copies = experiment.config.engine == "sim" or experiment.task.before_step is not None
    if reached and trains_copies:
        raise UserError(
            f"this run trains copies of the model, but a pass of {name} uses {reached[0]} of"
            " the original, to which the loss or a global variable refers; write the loss as"
            " loss(model, batch), and use only that model",
            "task.name",
        )
    count = counts.required_count(loss) if by_targets else counts.count_of(loss)
    if not math.isfinite(loss.item()):
        is_empty = count is not None and count == 0 and not by_targets
        message = f"the loss of {name} is {loss.item()} at the start"
        if is_empty:
            message += "; its first batch has no target, so set gradient.mean_over=targets"
        raise UserError(message, "task.name")
    batch_s = time.perf_counter() - started
    _check_state_dict(model)
    plan = plan_evaluation(experiment, model)
    found = []
    if untrained := outside - {*experiment.task.model.parameters(), *dict(originals).values()}:
        found.append(
            f"the loss uses {sum(p.numel() for p in untrained):,} parameters that are not trained."
            " Freeze them, or put them into the model or a loss module in training mode"
        )
    # With one target for each sample, all batches are equal.
    may_differ = count is not None and not count == counts.positions == samples
    if may_differ and not by_targets and (warning := _unequal_batches(experiment, model)):
        found.append(warning)
    return Trial(replace(plan, warnings=(*plan.warnings, *found)), batch_s)


def _signature_hint(task: Task) -> str:
    """Return a further line for an error, if the loss may expect the model but gets its output."""
    with suppress(TypeError, ValueError):  # it has no signature, or fewer parameters
        first, second, *_ = signature(getattr(task.loss, "forward", task.loss)).parameters
        is_output = re.search("out|pred|logit|score|input|^[xy]", first) and second != "batch"
        if first != "model" and not is_output:
            return (
                "\nThe loss is called as loss(output, target). To get the model and the batch, its"
                f" first parameter must be named `model`, not `{first}`"
            )
    return ""


def _unequal_batches(experiment: Experiment, model: FlatModel) -> str | None:
    """Return a warning if batches that are averaged differ widely in their numbers of targets."""
    config = experiment.config
    workers = config.workers if experiment.algorithm.rule.averages_gradients else 1
    processes = processes_of(config)
    if workers * processes * config.gradient.accumulate == 1:
        return None
    batches = COUNTED_BATCHES_IF_LARGE if experiment.is_large else COUNTED_BATCHES
    workers = min(workers, batches // 2)
    module = ModulePass(model, experiment.task, config.gradient.autocast, counts_targets=True)
    counts = []
    # This machine may lack other workers' data. Training reports any other error, with its step.
    with trials.optional(experiment.task), torch.enable_grad():
        for worker in range(workers):
            sampler = experiment.data.sampler([worker], local_rank=(0, processes))
            read = Reader(experiment.task.train, sampler)
            for micro in range(batches // workers):
                batch = [part[0] for part in model.cast(read(micro))]
                counts.append(module.loss(batch, sampler.seed(micro))[1].item())
    if not counts or statistics.pstdev(counts) <= MAX_COUNT_VARIATION * statistics.mean(counts):
        return None
    return (
        f"the first batches have between {min(counts):.0f} and {max(counts):.0f} targets, but all"
        " batches of a step have the same weight; set gradient.mean_over=targets to give all"
        " targets the same weight, as in one large batch"
    )


def _check_state_dict(model: FlatModel) -> None:
    """Raise UserError unless `state_dict` and `load_state_dict` can carry the trained model."""
    try:
        state = model.module.state_dict(keep_vars=True)
        model.module.load_state_dict(state)
    except Exception as error:
        reason = first_line(error)
    else:
        listed = {*map(id, state.values())}
        trained = ((name, model.module.get_parameter(name)) for name in model.parameters.shapes)
        missing = [name for name, p in trained if name not in state and id(p) not in listed]
        reason = missing and f"it lacks {missing[0]}"
    if reason:
        raise UserError(
            f"a run returns the model through its state_dict, which does not work ({reason}); do"
            " not replace that method, and save what you need from result.model",
            "task.name",
        )


def _try_curvature(experiment: Experiment, device: str) -> None:
    """Raise UserError if torch cannot compute a Hessian-vector product for the task."""
    dtype = accumulation_dtype(experiment.dtype)
    model = FlatModel(copy_module(experiment.task.model), dtype, device)
    model.module.eval()
    samples = experiment.data.sampler([0]).indices(0).flatten()
    try:
        objective = Objective(model, experiment.task, model.b, split(samples))
        objective.hessian_product(model.x, torch.ones_like(model.x))
    except Exception as error:
        raise UserError(
            f"torch cannot compute second derivatives of {experiment.config.task.name}:"
            f" {error_with_line(error)}. Remove sharpness and trace",
            "diagnostics",
        ) from error
