"""Compares a process with the driver by one seeded pass on the CPU, for lost_settings.py.

The driver sends the batch with its result, so that only the model and the loss are compared.
The weights are seeded, because a model may be built at import. If a pass fails, exceeds its bounds
or is not repeatable, nothing is compared.
"""

import math
import pickle
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.engines.evaluation.single_process import checking_collectives, single_process
from decentral.engines.experiment import Experiment
from decentral.network.comm import accumulation_dtype
from decentral.tasks.batches.collation import Batch
from decentral.tasks.data import fetch
from decentral.training.model import trials
from decentral.training.model.flat_model import FlatModel
from decentral.utils.generators import seed_generators

MAX_PARAMETERS = 2**28  # a pass needs a copy of the model
MAX_ACTIVATION_BYTES = 2**28  # if the run trains on GPUs, whose hosts may have little memory
MAX_BATCH_BYTES = 2**25
MAX_SAMPLES = 32
# A second pass scales each weight by up to this much, to show how the model amplifies rounding.
PERTURBATION = 1e-6
SAFETY_FACTOR = 100  # the tolerance, as a multiple of the change in that pass
MIN_TOLERANCE, MIN_TOLERANCE_IF_INEXACT = 1e-4, 2e-2  # relative; the latter with bfloat16 products
OTHER_DEVICE_TOLERANCE = 2e-2  # relative; a task may choose its autocast by the machine's devices
REPEATS = 8  # a differing pass is reported only if this many more give the same loss

Values = dict[str, float]  # the results of one pass, by name


class TrialLoss(NamedTuple):
    """The driver's pass.

    Attributes:
        batch: The pickled batch.
        values: The results.
        tolerances: The differences that rounding may explain.
        random_numbers: A sample of torch's random numbers, which differ between some processors.
        has_gpu: Whether the driver has a GPU.
    """

    batch: bytes
    values: Values
    tolerances: Values
    random_numbers: list[float]
    has_gpu: bool

    def difference(self, found: Values, wanted: Values) -> str | None:
        """Describe a value that differs by more than rounding, or return None."""
        relative = 0.0 if has_gpu() == self.has_gpu else OTHER_DEVICE_TOLERANCE
        for name, value in found.items():
            if abs(value - wanted[name]) > self.tolerances[name] + relative * abs(value):
                return f"the {name} on a trial batch ({value:.6g} instead of {wanted[name]:.6g})"
        return None


def has_gpu() -> bool:
    """Return whether this process sees a GPU."""
    return torch.cuda.device_count() > 0


def trial_loss(experiment: Experiment) -> TrialLoss | None:
    """Run the driver's pass. Return None if no comparison is needed or possible."""
    task, config = experiment.task, experiment.config
    parameters = sum(parameter.numel() for parameter in task.model.parameters())
    if ":" not in config.task.name or task.check_data is False or parameters > MAX_PARAMETERS:
        return None
    on_gpus = config.has_gpu_actors or config.sim.device == "cuda"
    with trials.optional(task, experiment.unread_data):
        batch = pickle.dumps(trial_batch(experiment, experiment.is_large or on_gpus))
        if len(batch) > MAX_BATCH_BYTES:
            return None
        model = _cpu_model(experiment)
        with trials.bounded(MAX_ACTIVATION_BYTES if on_gpus else math.inf, trials.MAX_FORWARD_S):
            values = _run_pass(experiment, model, batch)
        # The same copy is used again, so that the results also differ if it has its own generator.
        for weight in _weights(model):
            weight.mul_(torch.empty_like(weight).uniform_(1 - PERTURBATION, 1 + PERTURBATION))
        again = _run_pass(experiment, model, batch)
        tolerances = {name: _tolerance(values[name], again[name]) for name in values}
        return TrialLoss(batch, values, tolerances, _random_numbers(), has_gpu())
    return None


def trial_batch(experiment: Experiment, is_small: bool) -> Batch:
    """Return the first samples of the first worker, read with fixed random numbers."""
    seed_generators(0)
    samples = trials.MIN_SAMPLES if is_small else MAX_SAMPLES
    return fetch(experiment.task.train, experiment.data.sampler([0]).indices(0)[0, :samples])


def differing_values(expected: TrialLoss | None, experiment: Experiment) -> Values:
    """Repeat the driver's pass. Return its results if they differ repeatably, or else nothing."""
    if expected is None or not experiment.has_common_data:
        return {}
    trial = trials.optional(experiment.task, experiment.unread_data)
    with trial, single_process(), checking_collectives():
        if _random_numbers() != expected.random_numbers:
            return {}
        run = partial(_run_pass, experiment, _cpu_model(experiment), expected.batch)
        values = run()
        differs = expected.difference(values, expected.values)
        if differs and all(run()["loss"] == values["loss"] for _ in range(REPEATS)):
            return values
    return {}


def _cpu_model(experiment: Experiment) -> FlatModel:
    model = trials.cpu_copy(experiment.task.model, accumulation_dtype(experiment.dtype))
    seed_generators(0)
    for weight in _weights(model):
        bound = max(1, weight.shape[1:].numel()) ** -0.5
        weight.uniform_(-bound if weight.ndim > 1 else 0, bound)  # a scale may have to be positive
    return model


def _weights(model: FlatModel) -> list[Tensor]:
    return [p.detach() for p in model.module.parameters() if p.is_floating_point()]


def _run_pass(experiment: Experiment, model: FlatModel, pickled_batch: bytes) -> Values:
    read = partial(pickle.loads, pickled_batch)  # a new batch, because a model may change its input
    result = trials.run_pass(model, lambda: trials.seeded_loss(experiment.task, model, read))
    return {"loss": result.loss.item(), "gradient norm": math.hypot(*result.norms.values())}


def _tolerance(value: float, again: float) -> float:
    """Return how much `value` may differ elsewhere, given its value in the perturbed pass."""
    is_exact = torch.backends.mkldnn.matmul.fp32_precision in ("none", "ieee")  # pyright: ignore
    relative = MIN_TOLERANCE if is_exact else MIN_TOLERANCE_IF_INEXACT
    return relative * abs(value) + SAFETY_FACTOR * abs(again - value) + PERTURBATION


def _random_numbers() -> list[float]:
    seed_generators(0)
    dropout = torch.empty(64).bernoulli_(0.5)
    return [*dropout.tolist(), *torch.randn(32).sign().tolist()]
