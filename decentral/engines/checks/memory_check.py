"""Compares the memory that the workers of one process need with the memory of the machine."""

from contextlib import suppress

import torch
from torch import Tensor

from decentral.engines.experiment import Experiment
from decentral.errors import UserError
from decentral.network.averaging import error_feedback
from decentral.network.codecs.quantization import has_feedback
from decentral.tasks.batches.nests import tensors_in
from decentral.training.optim.optimizers import factories
from decentral.utils.messages import warn
from decentral.utils.resources import allowed_memory

MAX_COPIES = 32  # a run is not examined further if it has room for this many copies of its models
REMEDY = "use fewer workers, a smaller model or smaller batches"


def check_memory(experiment: Experiment) -> None:
    """Raise UserError if the parameters and gradients, or the batches of a step, exceed memory.

    Warn if a simulation exceeds it with the state of its optimizer and method.
    """
    config = experiment.config
    replicas = config.workers if config.engine == "sim" else 1
    models = replicas * experiment.parameters * experiment.dtype.itemsize
    sample = sum(t.numel() * t.element_size() for t in tensors_in(experiment.task.train[0]))
    needs = {
        "workers": 2 * models,
        "task.batch_size": replicas * config.task.batch_size * (8 + sample),
    }
    total = allowed_memory()
    if config.simulates_on_gpu:
        total = torch.cuda.get_device_properties(0).total_memory

    def describe(size: float) -> str:
        return (
            f"{replicas} workers in one process need more than {size / 1e9:.3g} GB, and there"
            f" are {total / 1e9:.3g} GB; {REMEDY}"
        )

    for key, size in needs.items():
        if size > total:
            raise UserError(describe(size), key)
    is_close = config.engine == "sim" and MAX_COPIES * models > total
    if is_close and (size := copies_per_worker(experiment) * models) > total:
        warn(f"with the state of their optimizer and method, {describe(size)}")


def copies_per_worker(experiment: Experiment) -> float:
    """Return a lower bound on what a simulated worker keeps between steps, in models."""
    algorithm = experiment.algorithm
    remembered = len((algorithm.outer or algorithm.rule.keeps).remembers)
    anchor = algorithm.bits is not None
    gradient_point = algorithm.rule.asynchronous  # the model at which a gradient was begun
    ema = experiment.config.ema is not None
    others = remembered + anchor + gradient_point + ema + _error_copies(experiment)
    return 2 + _optimizer_copies(experiment) + others


def _error_copies(experiment: Experiment) -> float:
    """Return the size of a worker's own errors of error feedback, in models."""
    algorithm = experiment.algorithm
    bits = algorithm.quantized_bits if algorithm.rule.averages_gradients else algorithm.bits
    has_means = algorithm.rule.averages_gradients or algorithm.averaging_pattern.period
    if bits is None or not has_feedback(bits) or not has_means or algorithm.overlap:
        return 0
    return error_feedback.DTYPE.itemsize / experiment.dtype.itemsize


def _optimizer_copies(experiment: Experiment) -> float:
    """Return the optimizer's state size, in models. With two optimizers, use the smaller."""
    sizes = []
    for make in factories(experiment.config.optimizer):
        x = torch.ones(64, 64, requires_grad=True)
        x.grad = torch.ones_like(x)
        optimizer = make([x])
        with suppress(Exception):  # some need a preparation, and then count as having no state
            optimizer.step()
        state = [value for value in optimizer.state[x].values() if isinstance(value, Tensor)]
        sizes.append(sum(value.nbytes for value in state) / x.nbytes)
    return min(sizes)
