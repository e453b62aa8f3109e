"""Measure a local step on this machine, for the simulated clock."""

import statistics
import time

import torch

from decentral.experiment import Experiment
from decentral.tasks.generators import forked_generators
from decentral.training.flat_model import FlatModel
from decentral.training.module_gradient import ModuleGradient

WARM_UP = 2
REPEATS = 5
MAX_S = 1.0  # a slow model gets fewer steps, but at least one to warm up and one to measure


def step_seconds(experiment: Experiment, model: FlatModel, gradient: ModuleGradient) -> float:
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
            # The processes of a sharded model must take the same number of steps.
            if step and model.sum_shards(torch.tensor(sum(seconds[1:]))) > MAX_S:
                break
    return statistics.median(seconds[WARM_UP:] or seconds[-1:])
