"""Trains the parameters of a loss module, such as ArcFace's class centers, with the model."""

import copy
from functools import partial

import torch
from torch import Tensor, nn

from decentral.config.schema import Config
from decentral.tasks import Task
from decentral.tasks.task import WithLoss, top1
from decentral.training.model import trials
from decentral.training.model.module_copies import copy_module


def with_trained_loss(task: Task, shard: Tensor, config: Config) -> Task:
    """Return a task whose model also holds the loss, if the loss has parameters to train.

    A loss may also hold a fixed network, such as a teacher. So a parameter is trained only if its
    module is in training mode, and a batch of the samples in `shard` gives it a gradient.
    """
    loss = task.loss
    if not isinstance(loss, nn.Module) or not any(p.requires_grad for p in loss.parameters()):
        return task
    both = WithLoss(task.model, loss)
    names = {
        name
        for name, parameter in loss.named_parameters()
        if parameter.requires_grad and loss.get_submodule(name.rpartition(".")[0]).training
    }

    def without_gradient(samples: int) -> set[str] | None:
        with trials.optional(task):
            trial = trials.cpu_copy(both, torch.float32, config.gradient.autocast)
            read = partial(trials.first_samples, task, shard, samples)
            reached = trials.run_pass(trial, lambda: trials.seeded_loss(task, trial, read)).norms
            return {n for n in names if trial.module.get_parameter(f"loss.{n}") not in reached}
        return None

    # The driver needs the answer to build the model, but a GPU's batch may not fit into its memory.
    is_settled = config.has_gpu_actors and (not names or without_gradient(2) == set())
    unused = set() if is_settled else without_gradient(config.task.batch_size) or set()
    task = copy.copy(task)
    if unused:
        task.warnings = [
            *task.warnings,
            f"the loss's parameter {min(unused)} gets no gradient from the first batch, so it is"
            " not trained; freeze it, or make it a part of the model",
        ]
    if names := names - unused:
        of_model = {*task.model.parameters()}
        task.model = copy_module(both, [*of_model, *task.model.buffers()])
        for name, parameter in task.model.get_submodule("loss").named_parameters():
            if parameter not in of_model:
                parameter.requires_grad_(name in names)
                if name in names and parameter.ndim > 1 and task.accuracy is top1:
                    task.accuracy = None  # the loss holds the classifier, so outputs are no scores
    return task
