"""Lets a loss or a metric that refers to the model be copied together with it.

A loss may read what a hook of the model has stored, for example. Such functions move into an
attribute of the model, so that each copy of the model has its own. `Task.compute` finds them there.
"""

import copy
from typing import Any

import torch
from torch import Tensor, nn

from decentral.config.schema import Config
from decentral.tasks.compiled import original
from decentral.tasks.snapshot import Snapshot
from decentral.tasks.task import OWN_FUNCTIONS, Metric, Task, is_stateful
from decentral.training.model import trials
from decentral.training.model.closures import Rebinder
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.module_copies import copy_with_memo


def with_own_functions(task: Task, shard: Tensor, config: Config) -> Task:
    """Return `task` with a model that holds the loss and the metrics that depend on it.

    That model shares its tensors with the user's. A pass may read samples of `shard`.
    """
    model = original(task.model)
    memo: dict[int, Any] = {id(t): t for t in (*model.parameters(), *model.buffers())}
    copied = memo[id(task.model)] = copy_with_memo(model, memo)  # `task.model` may be compiled
    rebinder = Rebinder(memo)
    functions = {}
    for name, function in {"loss": task.loss, **task.all_metrics}.items():
        parts = [] if is_stateful(function) else rebinder.parts_reached_by(function)
        has_weights = any(isinstance(part, nn.Module | nn.Parameter) for part in parts)
        if has_weights or (parts and _pass_changes_parts(task, function, shard, config)):
            functions[name] = function
    if not functions:
        return task
    holder = nn.Module()
    vars(holder)[OWN_FUNCTIONS] = functions
    if isinstance(task.loss, nn.Module):  # it may hold a large teacher
        memo |= {id(p): p for p in task.loss.parameters() if not p.requires_grad}
    own = vars(copied)[OWN_FUNCTIONS] = vars(copy_with_memo(holder, memo))[OWN_FUNCTIONS]
    task = copy.copy(task)
    task.model = copied
    task.loss = own.get("loss", task.loss)
    return task


def _pass_changes_parts(task: Task, function: Metric, shard: Tensor, config: Config) -> bool:
    """Return whether a pass changes an object that `function` shares with the model.

    Other shared objects, such as settings, stay the user's, so that a callback can change them.
    """
    with trials.optional(task):
        memo: dict[int, Any] = {}
        module = copy_with_memo(original(task.model), memo)
        model = FlatModel(module, torch.float32, autocast=config.gradient.autocast, with_x=False)
        parts = Rebinder(memo).parts_reached_by(function)
        before = Snapshot(parts=[(part, getattr(part, "__dict__", None)) for part in parts])
        trials.first_losses(task, model, shard, config.task.batch_size, config)[0]()
        return bool(before.changes())
    return True
