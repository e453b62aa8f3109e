"""Lets a loss or a metric that refers to the model be copied together with it.

A loss may read what a hook of the model has stored, for example. Such functions move into an
attribute of the model, so that each copy of the model has its own. `Task.compute` finds them there.
So do a task's hooks, together with the loss that they may change. shared_parts.py finds what the
copies share.
"""

import copy
from collections.abc import Mapping, Sequence
from types import MethodType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from decentral.config.schema import Config
from decentral.tasks import fetch
from decentral.tasks.compiled import original
from decentral.tasks.snapshot import Snapshot
from decentral.tasks.task import OWN_FUNCTIONS, Metric, Task, is_stateful
from decentral.training.model import trials
from decentral.training.model.changed_tensors import MAX_BYTES
from decentral.training.model.closures import Rebinder
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.function_devices import has_tensors_to_move, moves_on_worker
from decentral.training.model.module_copies import copy_with_memo
from decentral.training.model.shared_parts import (
    data_parts,
    is_equal,
    large_parts,
    uncopyable_parts,
)
from decentral.training.model.user_objects import OwnFunctions, UserObjects, functions_of
from decentral.utils.object_walk import walk

STEP = 0.01  # added to the trained parameters in a trial, in place of a step of the optimizer


def with_own_functions(task: Task, shard: Tensor, config: Config) -> Task:
    """Return `task` with a model that holds the hooks, and the functions that depend on it.

    That model shares its tensors with the user's. A pass may read samples of `shard`.
    """
    model = original(task.model)
    memo: dict[int, Any] = {id(t): t for t in (*model.parameters(), *model.buffers())}
    copied = memo[id(task.model)] = copy_with_memo(model, memo)  # `task.model` may be compiled
    rebinder = Rebinder(memo)
    functions = _affected_by_hooks(task)
    for name, function in {"loss": task.loss, **task.all_metrics}.items():
        parts = [] if is_stateful(function) else rebinder.parts_reached_by(function)
        has_weights = any(isinstance(part, nn.Module | nn.Parameter) for part in parts)
        if has_weights or (parts and _pass_changes_parts(task, function, shard, config)):
            functions[name] = function
    moved = {name: f for name, f in functions.items() if moves_on_worker(task, name)}
    for name, hook in task.hooks.items():
        functions[name] = hook
        if isinstance(hook, MethodType):  # so that checkpoints find the state of that object
            functions[f"owner of {name}"] = hook.__self__
    if config.simulates_on_gpu:  # it must not move the user's own objects
        moved = _failing_on_gpu(task, functions, memo, shard, config)
        functions |= moved
    if not functions:
        return task
    shared = _uncopied_parts(task, functions, memo)
    large = large_parts(functions.values(), {*memo, *map(id, shared)})
    # Nothing notices a write to a shared array.
    large = [part for part in large if isinstance(part, Tensor) or not part.flags.writeable]
    if sum(part.nbytes for part in large) > MAX_BYTES and not _may_train_loss(task):
        shared += _constant_parts(task, UserObjects(functions, shared), large, shard, config)
    if isinstance(task.loss, nn.Module):  # it may hold a large teacher
        memo |= {id(p): p for p in task.loss.parameters() if not p.requires_grad}
    _add_functions(copied, UserObjects(functions, shared, [*moved]), memo)
    task = copy.copy(task)
    task.model = copied
    task.loss = task.loss_for(copied)
    return task


def copy_with_functions(given: nn.Module, trained: nn.Module) -> nn.Module:
    """Copy the user's model `given` as it is now, and the functions that `trained` holds."""
    functions = functions_of(trained)
    roots = [original(given), *(functions.originals.functions.values() if functions else ())]

    def copied(shared: Sequence[Any]) -> nn.Module:
        memo = {id(part): part for part in shared}
        module = memo[id(given)] = copy_with_memo(original(given), memo)
        if functions is not None:
            _add_functions(module, functions.originals, memo)
        return module

    try:
        return copied([])
    except Exception:  # a callback may have added an open file, say
        known = {id(part): part for part in functions.originals.shared} if functions else {}
        return copied(uncopyable_parts(roots, known))


def _affected_by_hooks(task: Task) -> dict[str, Any]:
    """Return the loss of a task with hooks, and the metrics that share an object with these."""
    if not task.hooks:
        return {}
    rebinder = Rebinder({id(part): part for part in walk([task.loss, *task.hooks.values()])})
    metrics = {name: metric for name, metric in task.all_metrics.items() if not is_stateful(metric)}
    sharing = {
        name: metric for name, metric in metrics.items() if rebinder.parts_reached_by(metric)
    }
    return {"loss": task.loss, **sharing}


def _uncopied_parts(task: Task, functions: Mapping[str, Metric], memo: dict[int, Any]) -> list[Any]:
    """Return the parts of `functions` that are data, or that cannot be copied."""
    shared = data_parts(task, functions.values(), memo)
    return shared + uncopyable_parts(functions.values(), memo | {id(part): part for part in shared})


def _failing_on_gpu(
    task: Task, own: Mapping[str, Metric], memo: dict[int, Any], shard: Tensor, config: Config
) -> dict[str, Metric]:
    """Return the functions with tensors on the CPU that fail with a model on the GPU.

    The others may need their tensors where they are. `own` has those that depend on the model.
    """
    functions = {
        name: function
        for name, function in {"loss": task.loss, **task.all_metrics}.items()
        if (name == "loss" or name in task.take_model or name in own)
        and has_tensors_to_move(function)
    }
    if not functions:
        return {}
    originals = UserObjects(own, _uncopied_parts(task, own, memo))
    samples = torch.arange(config.task.batch_size)
    samples = shard[samples % len(shard)] if len(shard) else samples
    for name in [*functions]:
        with trials.optional(task):
            model = _trial_model(task, originals, config, config.sim.device)[0]
            with model.precision():
                task.compute(model.module, model.cast(fetch(task.train, samples)), [name])
            del functions[name]
    return functions


def _trial_model(
    task: Task, originals: UserObjects, config: Config, device: str = "cpu"
) -> tuple[FlatModel, dict[int, Any]]:
    """Return a copy of the task's model that holds its functions, and the memo of that copy."""
    memo: dict[int, Any] = {}
    module = memo[id(task.model)] = copy_with_memo(original(task.model), memo)
    _add_functions(module, originals, memo)
    dtype = getattr(torch, config.dtype)
    return FlatModel(module, dtype, device, config.gradient.autocast, with_x=False), memo


def _add_functions(model: nn.Module, originals: UserObjects, memo: dict[int, Any]) -> None:
    """Give `model`, which was copied with `memo`, its own copies of the functions."""
    holder = nn.Module()
    vars(holder)[OWN_FUNCTIONS] = dict(originals.functions)
    originals.share_in(memo)
    own = vars(model)[OWN_FUNCTIONS] = OwnFunctions(originals)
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
        model, memo = _trial_model(task, originals, config)
        module = model.module
        for parameter in module.parameters():
            if parameter.requires_grad:  # or a moving average of the weights would stay unchanged
                parameter.detach().add_(STEP)
        # Unlike a user's counter, the running statistics of a norm trigger no later change.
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

    Other shared objects, such as settings, need no copies.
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
