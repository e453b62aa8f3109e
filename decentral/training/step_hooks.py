"""Calls a task's `before_step` and `after_step` with the model of each worker.

Outside of hooks and passes, every parameter that ever trains has `requires_grad`, so that it is
part of the flat vector. Those that are frozen for a while are named in `FlatModel.paused`.
"""

import copy
import itertools
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn

from decentral.config.user_code import error_with_frames
from decentral.core.extensions import Extension
from decentral.core.replica import Replica
from decentral.core.segment import Segment
from decentral.errors import RunError, UserError
from decentral.inspection.data_edits import DataEdits
from decentral.inspection.outer_state import OuterState
from decentral.inspection.snapshot import BoundSnapshot, Snapshot
from decentral.tasks.hooks import AFTER_STEP, BEFORE_STEP, Now
from decentral.tasks.task import (
    Task,
    WithLoss,
    functions_of,
    model_and_loss,
    own_functions,
    using_variables,
)
from decentral.training.model import trials
from decentral.training.model.flat_model import FlatModel, dense_buffers
from decentral.training.model.modes import mark_frozen_parts
from decentral.training.model.module_copies import cast_module, copy_module
from decentral.utils.counter_random import hash64
from decentral.utils.generators import seed_generators

_STREAM = int.from_bytes(b"hooks", "little")  # separates this from other uses of the run's seed

Edit = Callable[[FlatModel], None]


@dataclass
class StepHooks(Extension):
    """The hooks of a replica's workers.

    Attributes:
        names: The hooks that the task has.
        edit: Calls a function with each worker's model, and keeps what it changes.
        watching: Returns a context manager that records which attributes a hook sets.
        steps: The number of steps in the config.
        epoch_steps: The number of steps of an epoch, or None if it is unknown.
        seed: The seed of the run.
        paused: The names of the trained parameters that are frozen now.
        data_edits: Notices if a hook changes the training data.
    """

    names: Collection[str]
    edit: Callable[[Edit], None]
    watching: Callable[[], AbstractContextManager[None]]
    steps: int
    epoch_steps: int | None
    seed: int
    paused: frozenset[str]
    data_edits: DataEdits

    def before_step(self, segment: Segment, step: int) -> None:
        self.call(BEFORE_STEP, segment, step)

    def after_step(self, replica: Replica, segment: Segment, step: int) -> None:
        self.call(AFTER_STEP, segment, step)

    def state_dict(self) -> dict[str, Any]:
        return {"paused": sorted(self.paused)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.paused = frozenset(state.get("paused", self.paused))  # a resume may add hooks

    def call(self, name: str, segment: Segment, step: int) -> None:
        """Call the hook `name` for `step`, if the task has it."""
        if name not in self.names:
            return
        steps = self.steps
        if segment.plan is not None and segment.order is not None:  # workers may have changed
            steps = segment.plan.step_at(segment.order, steps)
        position = segment.schedule_position(step)
        now = Now(step, steps, _epoch_at(position, self.epoch_steps), segment.values)
        # Equal random numbers keep equal models equal, also among the processes of a worker.
        seed = int(hash64(_STREAM, self.seed, step, name == AFTER_STEP)) % 2**63
        with self.watching(), self.data_edits.watching():
            self.edit(partial(self._call, name, now, seed, self.paused))

    def _call(
        self, name: str, now: Now, seed: int, paused: frozenset[str], model: FlatModel
    ) -> None:
        structure = _structure_of(model.module)
        trained = {key: structure[key] for key in model.parameters.shapes}
        for key in paused:
            trained[key].requires_grad = False
        seed_generators(seed, model.device)
        try:
            call_hook(name, model.module, now)
        finally:
            frozen = (key for key, parameter in trained.items() if not parameter.requires_grad)
            self.paused = model.paused = frozenset(frozen)
            for key in self.paused:
                trained[key].requires_grad = True
        _check_structure(name, structure, model.module)
        model.frozen.check_flags()


def _epoch_at(position: int, epoch_steps: int | None) -> int | None:
    return None if epoch_steps is None else position // epoch_steps


@torch.no_grad()
def call_hook(name: str, module: nn.Module, now: Now) -> None:
    """Call the copy of the hook `name` that belongs to `module`."""
    with using_variables(module):
        own_functions(module)[name](model_and_loss(module)[0], now)


def _structure_of(module: nn.Module) -> dict[str, Any]:
    """Return the parameters and layers of `module`, by name."""
    return dict(module.named_parameters()) | dict(module.named_modules(remove_duplicate=False))


def _check_structure(name: str, before: dict[str, Any], module: nn.Module) -> None:
    """Raise RunError unless `module` still has the structure `before`, after the hook `name`."""
    after = _structure_of(module)
    for key in before | after:
        if before.get(key) is not after.get(key):
            raise RunError(
                f"{name} must keep the model's layers and parameters, but it adds, removes or"
                f" replaces {key}; create them beforehand, change their values in place, and select"
                " a layer by a number or a flag"
            )


def with_hooks(
    task: Task, given: Task, steps: int, epoch_steps: int | None, dtype: torch.dtype
) -> tuple[Task, set[str]]:
    """Prepare the model of `task` for its hooks, by trying them for the first and the last step.

    The new model has the attributes that `before_step` creates, which the loss may need in trials.

    Args:
        task: The task, whose model holds the hooks.
        given: The task with the user's own objects.
        steps: The number of steps of the run.
        epoch_steps: The number of steps of an epoch, or None if it is unknown.
        dtype: The precision of the run.

    Returns:
        A task in which each parameter that ever trains has `requires_grad`, and the names of those
        that the user has frozen. The names begin with `model.` or `loss.`.

    Raises:
        UserError: If `before_step` fails, or if a hook changes objects that workers do not own.
    """
    first, last = (Now(step, steps, _epoch_at(step, epoch_steps), {}) for step in (0, steps - 1))
    variables = OuterState(given.hooks.values(), given.model.parameters())
    try:
        unfrozen = _try_hooks(task, given, (first, last), dtype)
    finally:
        variables.restore()
    if task.before_step is None:
        return task, set()
    module = copy_module(task.model)
    mark_frozen_parts(module)
    parameters = _parameters_of(task, module)
    with trials.isolated(given):
        own = Snapshot(parameters.values(), model=module, loss=task.loss_for(module))
        outer = OuterState([given.before_step], given.model.parameters())
        structure = _structure_of(module)
        try:
            call_hook(BEFORE_STEP, module, first)
            _check_structure(BEFORE_STEP, structure, module)
        except Exception as error:
            message = f"before_step fails in the first step: {error_with_frames(error)}"
            raise UserError(message, "task.name") from error
        for before in own, outer:
            before.restore({each.name for each in before.differences() if not each.is_created})
    paused = set()
    for key, original in _parameters_of(task, task.model).items():
        parameters[key].data = original.data  # frees the copy
        parameters[key].requires_grad = original.requires_grad or key in unfrozen
        if key in unfrozen and not original.requires_grad:
            paused.add(key)
    for key, original in dense_buffers(task.model).items():
        module.get_buffer(key).data = original.data
    task = copy.copy(task)
    task.model, task.loss = module, task.loss_for(module)
    return task, paused


def _parameters_of(task: Task, model: nn.Module) -> dict[str, nn.Parameter]:
    """Return the parameters of `model` and of its loss module, named as in `WithLoss`."""
    loss = task.loss_for(model)
    return dict(
        WithLoss(model, loss if isinstance(loss, nn.Module) else nn.Module()).named_parameters()
    )


def _try_hooks(task: Task, given: Task, moments: Sequence[Now], dtype: torch.dtype) -> set[str]:
    """Call the hooks with a copy of the model, and return the parameters that they leave trainable.

    Errors are ignored, because a hook may need what passes and callbacks have stored.
    """
    module = cast_module(copy_module(task.model), dtype)
    for parameter in module.parameters():
        if parameter.requires_grad:  # otherwise, a teacher that equals its student stays unchanged
            parameter.detach().add_(trials.STEP)
    flags = {key: (p, p.requires_grad) for key, p in _parameters_of(given, given.model).items()}
    in_passes = [given.loss, *given.model.modules()]
    functions = functions_of(task.model)
    shared = functions.originals.shared if functions else ()  # such as the data set
    unfrozen: set[str] = set()
    for now, name in itertools.product(moments, task.hooks):
        changes: list[str] = []
        with trials.optional(given):
            originals = BoundSnapshot(shared, model=given.model, loss=given.loss)
            # The results of `after_step` differ between workers, so they cannot share a variable.
            of_passes = OuterState(in_passes if name == AFTER_STEP else [])
            call_hook(name, module, now)
            changes = originals.changes() + of_passes.changes()
        for key, (parameter, flag) in flags.items():
            if parameter.requires_grad != flag:
                parameter.requires_grad = flag
                changes.append(key)
        if changes:
            raise UserError(
                f"each worker needs its own state, but {name} changes"
                f" {changes[0].removeprefix('outer.')} through an outer variable; keep that value"
                " in the model, and let the hook and the loss use only their argument `model`",
                "task.name",
            )
        unfrozen |= {key for key, p in _parameters_of(task, module).items() if p.requires_grad}
    return unfrozen
