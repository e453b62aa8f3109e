"""Calls a task's `evaluate`, the user's own validation loop, with a copy of the averaged model."""

from collections.abc import Mapping
from typing import Any

import torch

from decentral.engines.evaluation.single_process import single_process
from decentral.engines.experiment import Experiment
from decentral.errors import UserError
from decentral.tasks.metrics import is_scalar
from decentral.tasks.task import model_and_loss, using_variables
from decentral.training.model.flat_model import FlatModel, load_unsaved_buffers
from decentral.utils.generators import forked_generators, seed_generators


def call_evaluate(
    experiment: Experiment,
    worker: FlatModel,
    attributes: Mapping[str, Any],
    state: Mapping[str, Any],
) -> dict[str, float]:
    """Return the numbers of the task's `evaluate` by name.

    Args:
        experiment: The experiment, whose task has an untrained model.
        worker: The model of the worker whose device and outer variables the function gets.
        attributes: The changed values that the model's state_dict lacks.
        state: The state_dict of the averaged model.
    """
    assert experiment.task.evaluate is not None, "the caller has checked it"
    module = experiment.module_for_user(attributes)
    module.load_state_dict(load_unsaved_buffers(module, state))
    device = worker.device
    model = model_and_loss(module)[0].to(device).eval()
    with (
        forked_generators(device),
        single_process(),
        torch.no_grad(),
        using_variables(worker.module),
    ):
        seed_generators(0, device)  # so that all evaluations make the same random draws
        result = experiment.task.evaluate(model)
    if not isinstance(result, Mapping) or not all(map(is_scalar, result.values())):
        raise UserError(f"it must return a dict of numbers; got {result!r:.80}")
    return {str(name): float(value) for name, value in result.items()}
