"""Trains the parameters of a loss module, such as ArcFace's class centers, with the model."""

import copy

from torch import Tensor, nn

from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.tasks.task import Task, WithLoss, model_and_loss, top1
from decentral.training.model import trials
from decentral.training.model.module_copies import copy_module


def with_trained_loss(task: Task, shard: Tensor, config: Config) -> Task:
    """Return a task whose model also holds the loss, if the loss has parameters to train.

    A loss may also hold a fixed network, such as a teacher. So a parameter is trained only if its
    module is in training mode, and a batch of the samples in `shard` gives it a gradient.
    """
    loss = task.loss
    if not isinstance(loss, nn.Module):
        return task
    names = {
        name
        for name, parameter in loss.named_parameters()
        if parameter.requires_grad and loss.get_submodule(name.rpartition(".")[0]).training
    }
    if not names:
        return task
    both = WithLoss(task.model, loss)
    unused: set[str] = set()
    with trials.optional(task):
        trial = trials.cpu_copy(both, config.gradient.autocast)
        left = names
        for forward in trials.first_losses(task, trial, shard, config.task.batch_size, config):
            if left:
                reached = trials.run_pass(trial, forward).norms
                left = {n for n in left if trial.module.get_parameter(f"loss.{n}") not in reached}
        unused = left
    task = copy.copy(task)
    if unused:
        warning = (
            f"the loss's parameter {min(unused)} gets no gradient from the first batch, so it is"
            " not trained; freeze it, or make it a part of the model"
        )
        task.warnings = [*task.warnings, warning]
    if names := names - unused:
        of_model = {*task.model.parameters()}
        task.model = copy_module(both, [*of_model, *task.model.buffers()])
        for name, parameter in task.model.get_submodule("loss").named_parameters():
            if parameter not in of_model:
                parameter.requires_grad_(name in names)
                if name in names and parameter.ndim > 1 and task.accuracy is top1:
                    task.accuracy = None  # the loss holds the classifier, so outputs are no scores
    return task


def check_loss_layers(task: Task, config: Config) -> None:
    """Raise UserError if a layer inside the loss would train, and `config` has not asked for that.

    Such a layer may be a classifier, or a pretrained network whose training collapses the loss.
    """
    model, loss = model_and_loss(task.model)
    if loss is None or config.optimizer.train_loss_module is not None:
        return
    of_model = {*model.parameters()}
    for name, parameter in loss.named_parameters():
        if "." in name and parameter.requires_grad and parameter not in of_model:
            raise UserError(
                f"must be set if the loss contains a layer with parameters; got {name}. Set false"
                " for a fixed network, as in a perceptual loss, or true to train it with the model",
                "optimizer.train_loss_module",
            )
