"""Checks that require the model. They run once, before a run starts."""

import math
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager

import psutil
import torch

from decentral.config.schema import Config
from decentral.config.user_code import error_with_line
from decentral.errors import UserError
from decentral.evaluation.objective import Objective, split
from decentral.evaluation.probe import plan_of
from decentral.experiment import DTYPES, Experiment, build
from decentral.network.comm import accumulation_dtype
from decentral.tasks.generators import forked_generators
from decentral.tasks.task import first_sample
from decentral.training.flat_model import FlatModel
from decentral.training.module_copies import copy_module
from decentral.training.module_gradient import ModuleGradient
from decentral.training.snapshot import restoring


def prepare(config: Config) -> Experiment:
    """Build the experiment for `config`, and verify that it can train on its first batch.

    Raises:
        UserError: If a component is invalid or incompatible with another, the run does not fit into
            memory, or the task fails on its first batch.
    """
    experiment = build(config)
    try_task(experiment)
    return experiment


def try_task(experiment: Experiment) -> None:
    """Run one batch of the training and of the evaluation. Raise UserError if either fails."""
    config = experiment.config
    _check_memory(experiment)
    with forked_generators(), restoring(loss=experiment.task.loss):
        _try_first_batch(experiment)
        if config.diagnostics is not None and config.diagnostics.curvature:
            _try_curvature(experiment)


def _check_memory(experiment: Experiment) -> None:
    """Raise UserError if the parameters and gradients, or the batches of a step, exceed memory."""
    config = experiment.config
    task = experiment.task
    replicas = config.workers if config.engine == "sim" else 1
    parameters = sum(p.numel() for p in task.model.parameters())
    sample = sum(torch.as_tensor(part).nbytes for part in first_sample(task.train))
    itemsize = DTYPES[config.dtype].itemsize
    needs = {
        "workers": replicas * 2 * parameters * itemsize,
        "task.batch_size": replicas * config.task.batch_size * (8 + sample),
    }
    total = psutil.virtual_memory().total
    if config.engine == "sim" and config.sim.device == "cuda":
        total = torch.cuda.get_device_properties(0).total_memory
    for key, size in needs.items():
        if size > total:
            raise UserError(
                f"{replicas} workers in one process need more than {size / 1e9:.3g} GB, and there"
                f" are {total / 1e9:.3g} GB; use fewer workers, a smaller model or smaller batches",
                key,
            )


def _try_first_batch(experiment: Experiment) -> None:
    """Compute one gradient and the metrics, and raise UserError if the task misbehaves."""
    name = experiment.config.task.name
    model = FlatModel(copy_module(experiment.task.model), experiment.dtype)
    autocast = experiment.config.gradient.autocast
    gradient = ModuleGradient(model, experiment.task, experiment.sampler([0]), autocast=autocast)
    started = time.perf_counter()
    try:
        with warnings.catch_warnings(), _tracking_gradients(experiment.task.model) as reached:
            # mse_loss and similar losses only warn when they broadcast outputs against targets.
            warnings.filterwarnings("error", "Using a target size")
            loss = gradient(0)
    except Exception as error:
        raise UserError(
            f"{name} fails on its first batch: {error_with_line(error)}", "task.name"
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
    if not math.isfinite(loss.item()):
        raise UserError(f"the loss of {name} is {loss.item()} at the start", "task.name")
    experiment.batch_s = time.perf_counter() - started
    plan_of(experiment, model)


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


def _try_curvature(experiment: Experiment) -> None:
    """Raise UserError if torch cannot compute a Hessian-vector product for the task."""
    dtype = accumulation_dtype(experiment.dtype)
    model = FlatModel(copy_module(experiment.task.model), dtype)
    model.module.eval()
    samples = experiment.sampler([0]).indices(0).flatten()
    try:
        objective = Objective(model, experiment.task, model.b, split(samples))
        objective.hessian_product(model.x, torch.ones_like(model.x))
    except Exception as error:
        raise UserError(
            f"torch cannot compute second derivatives of {experiment.config.task.name}:"
            f" {error_with_line(error)}. Remove sharpness and trace",
            "diagnostics",
        ) from error
