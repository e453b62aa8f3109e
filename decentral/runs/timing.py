"""Measure a local step on this machine, for the simulated clock."""

import statistics
import time

import torch

from decentral.experiment import Experiment
from decentral.tasks.generators import forked_generators
from decentral.training.module_gradient import ModuleGradient

WARM_UP = 2
REPEATS = 5


def step_seconds(experiment: Experiment, gradient: ModuleGradient) -> float:
    """Measure the median seconds per local step. This modifies `gradient` and its module."""
    evaluations = experiment.algorithm.rule.evaluations
    x = gradient.parameters
    stepper = experiment.make_optimizer([x])
    x.grad = gradient.value.zero_()
    seconds = []
    with forked_generators():
        for step in range(WARM_UP + REPEATS):
            start = time.perf_counter()
            for _ in range(evaluations):
                gradient.losses(step)
            if not evaluations:
                gradient(step)
            stepper.step()
            if x.is_cuda:
                torch.cuda.synchronize()
            seconds.append(time.perf_counter() - start)
    return statistics.median(seconds[WARM_UP:])
