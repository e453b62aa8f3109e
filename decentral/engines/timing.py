"""Measure a local step on this machine, for the simulated clock."""

import statistics
import time
from collections.abc import Callable

import torch

from decentral.engines.experiment import Experiment
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.module_gradient import ModuleGradient
from decentral.utils.generators import forked_generators

WARM_UP = 2
REPEATS = 5
MAX_S = 1.0  # a slow model gets fewer steps, but at least one to warm up and one to measure


def step_seconds(experiment: Experiment, model: FlatModel, gradient: ModuleGradient) -> float:
    """Measure the median seconds per local step. This modifies the module, but not `model.x`.

    The passes and the optimizer are timed separately. A built-in optimizer steps the gradient in
    place of x, so that no copy of x exists beside its state.
    """
    evaluations = experiment.algorithm.rule.evaluations
    is_custom = any(each.is_own for each in experiment.config.optimizer.each.values())
    gradient.value.zero_()

    def run_passes(step: int) -> None:
        for _ in range(evaluations):
            gradient.losses(step)
        if not evaluations:
            gradient(step)

    try:
        with forked_generators():
            with gradient.restoring_parameters():
                passes_s = _median_seconds(run_passes, model)
            stepped = gradient.parameters.clone() if is_custom else gradient.value.detach()
            stepped.grad = gradient.value
            optimizer = experiment.make_optimizer([stepped])
            optimizer_s = _median_seconds(lambda step: optimizer.step(), model)
        optimizer.state.clear()  # an optimizer with hooks is freed only by the garbage collector
    finally:
        gradient.free()
    return passes_s + optimizer_s


def _median_seconds(run: Callable[[int], object], model: FlatModel) -> float:
    """Call `run` with the numbers of a few steps, and return its median duration."""
    seconds = []
    for step in range(WARM_UP + REPEATS):
        start = time.perf_counter()
        run(step)
        if model.x.is_cuda:
            torch.cuda.synchronize()
        seconds.append(time.perf_counter() - start)
        # The processes of a sharded model must take the same number of steps.
        if step and model.sum_shards(torch.tensor(sum(seconds[1:]))) > MAX_S:
            break
    return statistics.median(seconds[WARM_UP:] or seconds[-1:])
