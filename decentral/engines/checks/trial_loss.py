"""Verifies that another process computes what the driver does, by one seeded pass on the CPU.

Such a process imports the user's modules afresh, so it lacks the settings that the main program has
made. The driver sends the batch with its result, so that only the model and the loss are compared.
If a pass fails, takes long or is not repeatable, nothing is compared.
"""

import math
import pickle
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.modules.module import register_module_forward_pre_hook

from decentral.engines.evaluation.single_process import checking_collectives, single_process
from decentral.engines.experiment import Experiment
from decentral.errors import is_device_fault
from decentral.network.comm import accumulation_dtype
from decentral.tasks.data import fetch
from decentral.tasks.snapshot import restoring
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.freed_gradients import freeing_gradients
from decentral.training.model.module_copies import copy_module
from decentral.utils.generators import forked_generators, seed_generators
from decentral.utils.messages import muted

MAX_PARAMETERS = 2**28  # a pass needs a copy of the model
MAX_FORWARD_S = 3.0  # on the driver
MAX_BATCH_BYTES = 2**25
MAX_SAMPLES, MAX_SAMPLES_IF_LARGE = 32, 2
# A second pass scales each weight by up to this much, to show how the model amplifies rounding.
PERTURBATION = 1e-6
SAFETY_FACTOR = 100  # the tolerance, as a multiple of the change in that pass
MIN_TOLERANCE, MIN_TOLERANCE_IF_INEXACT = 1e-4, 2e-2  # relative; the latter with bfloat16 products
REPEATS = 8  # a differing pass is reported only if this many more give the same loss

HOW_TO_PASS = (
    "It imports your modules afresh, so it lacks the settings that the main program has made. Pass"
    ' them as options of the task, as in task={"name": make_task, "dropout": 0.1}, or make them'
    " inside the task's function"
)


class Values(NamedTuple):
    """The results of one pass."""

    loss: float
    gradient_norm: float


class TrialLoss(NamedTuple):
    """The driver's pass.

    Attributes:
        batch: The pickled batch.
        values: The results.
        tolerances: The differences that rounding may explain.
        random_numbers: A sample of torch's random numbers, which differ between some processors.
    """

    batch: bytes
    values: Values
    tolerances: Values
    random_numbers: list[float]


def trial_loss(experiment: Experiment) -> TrialLoss | None:
    """Run the driver's pass. Return None if no comparison is needed or possible."""
    task, config = experiment.task, experiment.config
    parameters = sum(parameter.numel() for parameter in task.model.parameters())
    if ":" not in config.task.name or task.check_data is False or parameters > MAX_PARAMETERS:
        return None
    samples = MAX_SAMPLES_IF_LARGE if experiment.is_large else MAX_SAMPLES
    with _trying(experiment):
        seed_generators(0)
        batch = pickle.dumps(
            fetch(task.train, experiment.data.sampler([0]).indices(0)[0, :samples])
        )
        if len(batch) > MAX_BATCH_BYTES:
            return None
        model = _cpu_model(experiment)
        with _limiting_time():
            values = _run_pass(experiment, model, batch)
        # The same copy is used again, so that the results also differ if it has its own generator.
        with torch.no_grad():
            for parameter in model.module.parameters():
                if parameter.is_floating_point():
                    parameter.mul_(_random_factors(parameter))
        again = _run_pass(experiment, model, batch)
        tolerances = Values(*map(_tolerance, values, again))
        return TrialLoss(batch, values, tolerances, _random_numbers())
    return None


def difference_from(expected: TrialLoss | None, experiment: Experiment) -> str | None:
    """Repeat the driver's pass. If it differs, return a message that follows the process's name.

    The model of `experiment` must have the driver's weights.
    """
    if expected is None or not experiment.has_common_data:
        return None
    with _trying(experiment), single_process(), checking_collectives():
        if _random_numbers() != expected.random_numbers:
            return None
        model = _cpu_model(experiment)
        values = _run_pass(experiment, model, expected.batch)
        for name, found, wanted, tolerance in zip(
            ("loss", "gradient norm"), values, expected.values, expected.tolerances, strict=True
        ):
            if abs(found - wanted) > tolerance:  # false for NaN
                repeats = (_run_pass(experiment, model, expected.batch) for _ in range(REPEATS))
                if any(repeat.loss != values.loss for repeat in repeats):
                    return None  # the task has a generator of its own
                return (
                    f"computes the {name} {found:.6g} on a trial batch, but the driver computes"
                    f" {wanted:.6g}. {HOW_TO_PASS}"
                )
    return None


def _cpu_model(experiment: Experiment) -> FlatModel:
    dtype = accumulation_dtype(experiment.dtype)
    return FlatModel(copy_module(experiment.task.model), dtype, with_x=False)


def _random_factors(like: Tensor) -> Tensor:
    """Return factors within `PERTURBATION` of 1, without a temporary tensor of their size."""
    return torch.rand_like(like).mul_(2).sub_(1).mul_(PERTURBATION).add_(1)


def _run_pass(experiment: Experiment, model: FlatModel, pickled_batch: bytes) -> Values:
    """Run a forward and a backward pass in training mode, with fixed random numbers."""
    batch = pickle.loads(pickled_batch)  # a new one, because a model may change its input
    seed_generators(0)
    norms: list[float] = []

    def add_norm(parameter: Tensor, gradient: Tensor) -> None:
        norms.append(float(gradient.to_dense().norm()))

    with torch.enable_grad():
        loss = experiment.task.compute(model.module, model.cast(batch))[0]
        trained = [parameter for parameter in model.module.parameters() if parameter.requires_grad]
        with freeing_gradients(trained, add_norm):
            loss.backward(inputs=trained)
    model.module.zero_grad()
    return Values(loss.item(), math.hypot(*norms))


def _tolerance(value: float, again: float) -> float:
    """Return how much `value` may differ elsewhere, given its value in the perturbed pass."""
    is_exact = torch.backends.mkldnn.matmul.fp32_precision in ("none", "ieee")  # pyright: ignore
    relative = MIN_TOLERANCE if is_exact else MIN_TOLERANCE_IF_INEXACT
    return relative * abs(value) + SAFETY_FACTOR * abs(again - value) + PERTURBATION


def _random_numbers() -> list[float]:
    seed_generators(0)
    dropout = torch.empty(64).bernoulli_(0.5)
    return [*dropout.tolist(), *torch.randn(32).sign().tolist()]


@contextmanager
def _trying(experiment: Experiment) -> Iterator[None]:
    """Undo what the context does to the task. Ignore its errors, which other trials explain."""
    try:
        with forked_generators(), restoring(loss=experiment.task.loss), muted():
            yield
    except Exception as error:
        if is_device_fault(error):
            raise
    finally:
        experiment.unread_data.restore()


@contextmanager
def _limiting_time() -> Iterator[None]:
    """Raise TimeoutError in any layer that this thread calls after `MAX_FORWARD_S`."""
    deadline = time.monotonic() + MAX_FORWARD_S
    thread = threading.get_ident()

    def check(module: torch.nn.Module, inputs: object) -> None:
        # The hook applies to all modules of the process.
        if threading.get_ident() == thread and time.monotonic() > deadline:
            raise TimeoutError

    with register_module_forward_pre_hook(check):
        yield
