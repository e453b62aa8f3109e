"""Gives each copy of the model its own loss and hooks, so that training changes no user's object.

These functions move into an attribute of the model, where `Task.compute` finds them. So do the
metrics that refer to the model, the loss or a hook, and the values of their global and closure
variables. shared_parts.py finds what the copies share.
"""

import copy
from collections.abc import Mapping
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn

from decentral.config.schema import Config
from decentral.inspection.closures import Rebinder
from decentral.inspection.object_walk import walk
from decentral.tasks import fetch
from decentral.tasks.compiled import original
from decentral.tasks.task import OWN_FUNCTIONS, Metric, Task, is_stateful
from decentral.tasks.user_objects import VARIABLES, OwnFunctions, UserObjects
from decentral.training.model import trials
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.function_devices import has_tensors_to_move, moves_on_worker
from decentral.training.model.module_copies import copy_module, copy_with_memo, hooks_of
from decentral.training.model.own_variables import own_variables
from decentral.training.model.shared_parts import data_parts, uncopyable_parts


def with_own_functions(task: Task, shard: Tensor, config: Config) -> Task:
    """Return `task` with a model that holds copies of the loss and the hooks.

    That model shares its tensors, and the functions' frozen parameters, with the user's objects.
    A simulator on a GPU tries the functions on samples of `shard`.
    """
    model = original(task.model)
    memo: dict[int, Any] = {id(t): t for t in (*model.parameters(), *model.buffers())}
    for parameter in model.parameters():
        if any(hooks_of(parameter)):  # a new object, so that its hooks refer to the copied model
            memo[id(parameter)] = nn.Parameter(parameter.data, parameter.requires_grad)
    copied = memo[id(task.model)] = copy_with_memo(model, memo)  # `task.model` may be compiled
    places, variables = own_variables(task, Rebinder(memo))
    functions = _functions_to_copy(task, memo, bool(variables))
    roots = [*functions.values(), variables]
    shared = data_parts(task, roots, memo)
    shared += uncopyable_parts(roots, memo | {id(part): part for part in shared})
    parts = [*walk(roots, {*memo, *map(id, shared)})]
    memo |= {id(p): p for p in parts if isinstance(p, nn.Parameter) and not p.requires_grad}
    own = _add_functions(copied, UserObjects(functions, shared, places), variables, memo)
    are_same = not variables and all(own[name] is functions[name] for name in own)
    if are_same and not (task.hooks or any(map(Rebinder(memo).parts_reached_by, own.values()))):
        return task  # plain functions without references to the model need no copies
    task = copy.copy(task)
    task.model, task.loss = copied, own["loss"]
    if config.simulates_on_gpu:
        moved = _failing_on_gpu(task, own, shard, config)
    else:
        moved = [name for name in functions if moves_on_worker(task, name)]
    own.originals = own.originals._replace(moved=moved)
    return task


def _functions_to_copy(task: Task, memo: dict[int, Any], has_variables: bool) -> dict[str, Any]:
    """Return the user's functions by name. `memo` is that of a copy of the model."""
    functions: dict[str, Any] = {"loss": task.loss}
    rebinder = Rebinder({id(part): part for part in walk([task.loss, *task.hooks.values()])} | memo)
    for name, metric in task.all_metrics.items():
        may_refer = has_variables or name in task.take_model
        if not is_stateful(metric) and (may_refer or rebinder.parts_reached_by(metric)):
            functions[name] = metric
    for name, hook in task.hooks.items():
        functions[name] = hook
        if isinstance(hook, MethodType):  # so that checkpoints find the state of that object
            functions[f"owner of {name}"] = hook.__self__
    return functions


def _add_functions(
    model: nn.Module, originals: UserObjects, variables: dict[str, Any], memo: dict[int, Any]
) -> OwnFunctions:
    """Give `model`, which was copied with `memo`, its copies of the functions and `variables`."""
    holder = nn.Module()
    vars(holder)[OWN_FUNCTIONS] = dict(originals.functions)
    # `Rebinder` would make its own copy of a container with parts of the model.
    vars(holder)[VARIABLES] = [*filter(Rebinder(memo).parts_reached_by, variables.values())]
    originals.share_in(memo)
    own = vars(model)[OWN_FUNCTIONS] = OwnFunctions(originals)
    own.update(vars(copy_with_memo(holder, memo))[OWN_FUNCTIONS])
    if variables:  # last, so that the functions still name the user's variables
        own[VARIABLES] = copy.deepcopy(variables, memo)
    return own


def _failing_on_gpu(
    task: Task, own: Mapping[str, Metric], shard: Tensor, config: Config
) -> list[str]:
    """Return the names of the `own` functions with tensors on the CPU that fail on the GPU.

    The others may need their tensors where they are.
    """
    names = [n for n in ("loss", *task.all_metrics) if n in own and has_tensors_to_move(own[n])]
    samples = torch.arange(config.task.batch_size)
    samples = shard[samples % len(shard)] if len(shard) else samples
    dtype, autocast = getattr(torch, config.dtype), config.gradient.autocast
    for name in [*names]:
        with trials.optional(task):
            module = copy_module(task.model)
            model = FlatModel(module, dtype, config.sim.device, autocast, with_x=False)
            with model.precision():
                task.compute(module, model.cast(fetch(task.train, samples)), [name])
            names.remove(name)
    return names
