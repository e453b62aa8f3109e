"""The baseline of the simulator's speed: one plain torch model on the samples of all workers."""

import copy
from collections.abc import Callable, Mapping
from typing import Any

import torch

from decentral.engines.experiment import Experiment
from decentral.tasks import fetch


def single_model(
    experiment: Experiment,
    steps: int,
    sgd_options: Mapping[str, Any],
    *,
    device: str = "cpu",
) -> Callable[[], None]:
    """Return a function that trains one model on the batches of all workers.

    Args:
        experiment: Provides the model, the loss and the same sampler as the simulator uses.
        steps: The number of steps in each call.
        sgd_options: The arguments of `torch.optim.SGD`.
        device: The device of the model. The task's data must be there too.
    """
    task = experiment.task
    model = copy.deepcopy(task.model).to(device)
    optimizer = torch.optim.SGD(model.parameters(), **sgd_options)
    sampler = experiment.data.sampler(list(range(experiment.config.workers)))
    step = 0

    def train() -> None:
        nonlocal step
        for _ in range(steps):
            batch = fetch(task.train, sampler.indices(step))
            inputs, target = (part.flatten(0, 1) for part in batch)
            optimizer.zero_grad()
            task.loss(model(inputs), target).backward()
            optimizer.step()
            step += 1

    return train
