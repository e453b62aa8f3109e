"""Checks that require the model. They run once, before a run starts."""

import math
import statistics
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

import torch

from decentral.config.schema import Config
from decentral.config.user_code import error_with_frames, error_with_line
from decentral.engines.checkpoints.best_model import criterion_of
from decentral.engines.checks.memory_check import check_memory
from decentral.engines.evaluation.objective import Objective, split
from decentral.engines.evaluation.probe import plan_evaluation
from decentral.engines.experiment import Experiment, build
from decentral.engines.trial import Trial
from decentral.errors import UserError, first_line
from decentral.network.checksums import digest
from decentral.network.comm import accumulation_dtype
from decentral.tasks import Reader
from decentral.tasks.batches.collation import size_of
from decentral.tasks.checks.mistakes import task_warnings
from decentral.tasks.snapshot import restoring
from decentral.tasks.target_counts import TargetCounts
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.freed_gradients import freeing_gradients
from decentral.training.model.gradients import autograd_nodes, parameters_of
from decentral.training.model.module_copies import copy_module
from decentral.training.model.module_pass import ModulePass
from decentral.utils.generators import forked_generators

COUNTED_BATCHES, COUNTED_BATCHES_IF_LARGE = 12, 4  # batches whose targets are counted before a run
MAX_COUNT_VARIATION = 0.3  # standard deviation of these counts over their mean, without a warning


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

    Args:
        experiment: The experiment to try.
        model: A copy of the task's model on the device to try. Defaults to one on the CPU.
        processes: The number of processes that share a batch.

    Raises:
        UserError: If the task fails.
    """
    config = experiment.config
    device = "cpu" if model is None else model.device
    with forked_generators(), restoring(loss=experiment.task.loss):
        check_memory(experiment)
        trial = _try_first_batch(experiment, model or experiment.trial_model(), processes)
        experiment = replace(experiment, trial=trial)
        if config.diagnostics is not None and config.diagnostics.curvature:
            _try_curvature(experiment, device)
    experiment.unread_data.restore()
    criterion_of(experiment)
    return experiment


def with_evaluation(experiment: Experiment) -> Experiment:
    """Return `experiment` with the plan of its evaluation, without trying to train."""
    return replace(experiment, trial=experiment.trial or Trial(plan_evaluation(experiment)))


def _try_first_batch(experiment: Experiment, model: FlatModel, processes: int) -> Trial:
    """Compute one gradient and the metrics, and raise UserError if the task misbehaves."""
    name = experiment.config.task.name
    module = ModulePass(model, experiment.task, experiment.config.gradient.autocast)
    sampler = experiment.data.sampler([0], local_rank=(0, processes))
    by_targets = experiment.config.gradient.mean_over == "targets"
    counts = TargetCounts(allows_empty=by_targets)
    sparse = _sparse_digests(model)
    started = time.perf_counter()
    try:
        with warnings.catch_warnings(), _tracking_gradients(experiment.task.model) as reached:
            # mse_loss and similar losses only warn when they broadcast outputs against targets.
            warnings.filterwarnings("error", "Using a target size")
            batch = model.cast(Reader(experiment.task.train, sampler)(0))
            with torch.enable_grad():
                with counts:
                    loss = module.loss([part[0] for part in batch], sampler.seed(0))
                outside = parameters_of(autograd_nodes(loss)) - {*module.parameters}
                if processes > 1 and experiment.config.ray.fsdp:
                    outside.clear()  # FSDP computes with temporary parameters
                gradients = {parameter: parameter.grad for parameter in outside}
                with freeing_gradients([] if model.has_collective_passes else module.parameters):
                    loss.backward()
            module.store(())
    except Exception as error:
        raise UserError(
            f"{name} fails on its first batch: {error_with_frames(error)}", "task.name"
        ) from error
    if reached and experiment.config.engine == "sim":
        raise UserError(
            f"the simulator trains copies of the model, but a pass of {name} uses {reached[0]} of"
            " the original, through a closure or a global variable; write the loss as"
            " loss(model, batch), and use methods in place of a module's lambdas",
            "task.name",
        )
    if loss.dim() != 0:
        shape = tuple(loss.shape)
        raise UserError(f"the loss of {name} must be a scalar; its shape is {shape}", "task.name")
    count = counts.required_count(loss) if by_targets else counts.count_of(loss)
    if not math.isfinite(loss.item()):
        is_empty = count is not None and count == 0 and not by_targets
        message = f"the loss of {name} is {loss.item()} at the start"
        if is_empty:
            message += "; its first batch has no target, so set gradient.mean_over=targets"
        raise UserError(message, "task.name")
    batch_s = time.perf_counter() - started
    model.module.zero_grad()
    if changed := sparse.items() - _sparse_digests(model).items():
        raise UserError(
            f"a sparse buffer must be constant, but a pass of {name} changes {min(changed)[0]};"
            " store it as a dense tensor",
            "task.name",
        )
    _check_state_dict(model)
    plan = plan_evaluation(experiment, model)
    found = [*task_warnings(experiment.task, experiment.config.workers)]
    for parameter, gradient in gradients.items():
        parameter.grad = gradient
    if untrained := outside - {*experiment.task.model.parameters()}:
        found.append(
            f"the loss uses {sum(p.numel() for p in untrained):,} parameters that are not trained."
            " Freeze them, or put them into the model or a loss module in training mode"
        )
    # With one target for each sample, all batches are equal.
    samples = size_of(tuple(part[0] for part in batch))
    may_differ = count is not None and not count == counts.positions == samples
    if may_differ and not by_targets and (warning := _unequal_batches(experiment, model)):
        found.append(warning)
    return Trial(replace(plan, warnings=(*plan.warnings, *found)), batch_s)


def _sparse_digests(model: FlatModel) -> dict[str, int]:
    """Return a checksum of each sparse buffer, which a run neither averages nor checkpoints."""
    buffers = model.module.named_buffers()
    return {name: digest(b.detach()) for name, b in buffers if b.layout is not torch.strided}


def _unequal_batches(experiment: Experiment, model: FlatModel) -> str | None:
    """Return a warning if batches that are averaged differ widely in their numbers of targets."""
    config = experiment.config
    workers = config.workers if experiment.algorithm.rule.averages_gradients else 1
    processes = config.ray.processes_per_worker if config.engine == "ray" else 1
    if workers * processes * config.gradient.accumulate == 1:
        return None
    batches = COUNTED_BATCHES_IF_LARGE if experiment.is_large else COUNTED_BATCHES
    workers = min(workers, batches // 2)
    module = ModulePass(model, experiment.task, config.gradient.autocast, counts_targets=True)
    counts = []
    # This machine may lack other workers' data. Training reports any other error, with its step.
    with suppress(Exception), torch.enable_grad():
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


@contextmanager
def _tracking_gradients(module: torch.nn.Module) -> Iterator[list[str]]:
    """Yield a list that, on exit, names the parameters that got a gradient within the context."""
    named = dict(module.named_parameters())
    reached: list[str] = []
    before = {name: parameter.grad for name, parameter in named.items()}
    module.zero_grad()
    try:
        yield reached
    finally:
        reached += [name for name, parameter in named.items() if parameter.grad is not None]
        for name, parameter in named.items():
            parameter.grad = before[name]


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
