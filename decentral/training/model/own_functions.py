"""Lets a loss or a metric that refers to the model be copied together with it.

A loss may read what a hook of the model has stored, for example. Such functions move into an
attribute of the model, so that each copy of the model has its own. `Task.compute` finds them there.
shared_parts.py finds what the copies share, and user_objects.py passes the user's changes on.
"""

import copy
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from decentral.config.schema import Config
from decentral.tasks.compiled import original
from decentral.tasks.snapshot import Snapshot
from decentral.tasks.task import OWN_FUNCTIONS, Metric, Task, is_stateful
from decentral.training.model import trials
from decentral.training.model.changed_tensors import MAX_BYTES
from decentral.training.model.closures import Rebinder
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.function_devices import has_tensors_to_move
from decentral.training.model.module_copies import copy_with_memo
from decentral.training.model.shared_parts import (
    data_parts,
    is_equal,
    large_parts,
    uncopyable_parts,
)
from decentral.training.model.user_objects import OwnFunctions, UserObjects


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
        # The simulator must not move the user's own object to its GPU.
        moves = config.simulates_on_gpu and name in task.on_device and has_tensors_to_move(function)
        if has_weights or moves or (parts and _pass_changes_parts(task, function, shard, config)):
            functions[name] = function
    if not functions:
        return task
    shared = data_parts(task, functions.values(), memo)
    shared += uncopyable_parts(functions.values(), memo | {id(part): part for part in shared})
    large = large_parts(functions.values(), {*memo, *map(id, shared)})
    if large and not _may_train_loss(task):
        shared += _constant_parts(task, UserObjects(model, functions, shared), large, shard, config)
    if isinstance(task.loss, nn.Module):  # it may hold a large teacher
        memo |= {id(p): p for p in task.loss.parameters() if not p.requires_grad}
    _add_functions(copied, UserObjects(model, functions, shared), memo)
    task = copy.copy(task)
    task.model = copied
    task.loss = task.loss_for(copied)
    return task


def _add_functions(model: nn.Module, originals: UserObjects, memo: dict[int, Any]) -> None:
    """Give `model`, which was copied with `memo`, its own copies of the functions."""
    holder = nn.Module()
    vars(holder)[OWN_FUNCTIONS] = dict(originals.functions)
    originals.share_in(memo)
    own = vars(model)[OWN_FUNCTIONS] = OwnFunctions(model, originals)
    own.update(vars(copy_with_memo(holder, memo))[OWN_FUNCTIONS])


def _may_train_loss(task: Task) -> bool:
    """Return whether the loss may become a part of the model, whose copies are cast in place."""
    if not isinstance(task.loss, nn.Module):
        return False
    return any(p.requires_grad for p in {*task.loss.parameters()} - {*task.model.parameters()})


def _constant_parts(
    task: Task,
    originals: UserObjects,
    large: Sequence[Tensor | np.ndarray],
    shard: Tensor,
    config: Config,
) -> list[Tensor | np.ndarray]:
    """Return those of the `large` parts of the functions that a pass leaves unchanged.

    A pass that changes anything else, such as a counter, may change a part in a later step. Then
    only the parts that are too large to copy are returned.
    """
    with trials.optional(task):
        memo: dict[int, Any] = {}
        module = memo[id(task.model)] = copy_with_memo(original(task.model), memo)
        _add_functions(module, originals, memo)
        dtype = getattr(torch, config.dtype)
        model = FlatModel(module, dtype, autocast=config.gradient.autocast, with_x=False)
        # The statistics of a norm, unlike the user's counters, do not start anything later.
        norms = [layer for layer in module.modules() if hasattr(layer, "running_mean")]
        statistics = [buffer for layer in norms for buffer in layer.buffers()]
        before = Snapshot(
            [*module.parameters(), *statistics], model=module, loss=task.loss_for(module)
        )
        trials.first_losses(task, model, shard, config.task.batch_size, config)[0]()
        min_bytes = MAX_BYTES if before.changes() else 0
        large = [part for part in large if part.nbytes > min_bytes and id(part) in memo]
        return [part for part in large if is_equal(part, memo[id(part)])]
    return []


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
