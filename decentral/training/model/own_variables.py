"""Finds the global and closure variables of which each worker needs its own values."""

from collections import deque
from collections.abc import Mapping
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decentral.inspection.closures import Rebinder
from decentral.inspection.data_edits import reached_by_data
from decentral.inspection.object_walk import MAX_ITEMS
from decentral.inspection.outer_state import OuterState, Place, assigned_variables, exchange
from decentral.inspection.snapshot import RANDOM_STATES, Snapshot
from decentral.tasks import Stream, Task
from decentral.tasks.sampling.prepared import sets_with_epochs
from decentral.tasks.task import OWN_FUNCTIONS, model_and_loss
from decentral.tasks.user_objects import VARIABLES
from decentral.training.model.changed_tensors import load_attributes
from decentral.training.model.shared_parts import is_holder

# An optimizer must follow the copy of the network that it trains.
_WITH_STATE = Tensor, np.ndarray, Optimizer, LRScheduler, *RANDOM_STATES


def own_variables(task: Task, rebinder: Rebinder) -> tuple[dict[str, Place], dict[str, Any]]:
    """Return the places and the values of the outer variables that the loss and hooks may change.

    The model's code may have further names for the same objects, which are included. `rebinder` is
    that of a copy of the model.
    """
    code = [task.loss, *task.hooks.values()]
    named = {id(value) for value in OuterState(code).variables.values() if _is_mutable(value)}
    assigned = assigned_variables(code)
    # Through such objects, a hook steers the data, or the data tell the loss their epoch.
    is_linked = task.hooks or isinstance(task.train, Stream) or sets_with_epochs(task.train)
    for part in reached_by_data(task.train) if named and is_linked else ():
        if id(part) in named and not rebinder.parts_reached_by(part):
            named.remove(id(part))
    outer = OuterState([*_code_of(task.model), *code])
    variables = {
        name: value
        for name, value in outer.variables.items()
        if id(value) in named or name.partition(":")[0] in assigned
    }
    return outer.places, variables


def update_variables_of(model: nn.Module, attributes: Mapping[str, Any]) -> None:
    """Give the user's variables that the code of `model` reads the values of a worker.

    A trained model needs them to compute what it has computed in training. `model` has no
    functions of its own, and `attributes` are the worker's changed attributes.
    """
    outer, entries = OuterState(_code_of(model)), vars(model_and_loss(model)[0])
    entries[OWN_FUNCTIONS] = {VARIABLES: outer.variables}
    load_attributes(model, attributes)
    del entries[OWN_FUNCTIONS]
    exchange(outer.places, outer.variables)


def _code_of(model: nn.Module) -> list[Any]:
    return [model, *filter(callable, Snapshot(model.parameters(), model=model).values())]


def _is_mutable(value: Any) -> bool:
    """Return whether `value` may hold state. Long containers and libraries' objects do not."""
    if isinstance(value, dict | list | tuple | set | deque):
        return len(value) <= MAX_ITEMS
    return is_holder(value) or isinstance(value, _WITH_STATE)
