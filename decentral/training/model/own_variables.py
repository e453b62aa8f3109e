"""Finds the global and closure variables of which each worker needs its own values."""

from collections import deque
from typing import Any

import numpy as np
from torch import Tensor

from decentral.inspection.closures import Rebinder
from decentral.inspection.data_edits import reached_by_data
from decentral.inspection.object_walk import MAX_ITEMS
from decentral.inspection.outer_state import OuterState, Place, assigned_variables
from decentral.inspection.snapshot import RANDOM_STATES, Snapshot
from decentral.tasks import Stream, Task
from decentral.tasks.sampling.prepared import sets_with_epochs
from decentral.training.model.shared_parts import is_holder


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
    held = filter(callable, Snapshot(task.model.parameters(), model=task.model).values())
    outer = OuterState([task.model, *held, *code])
    variables = {
        name: value
        for name, value in outer.variables.items()
        if id(value) in named or name.partition(":")[0] in assigned
    }
    return outer.places, variables


def _is_mutable(value: Any) -> bool:
    """Return whether `value` may hold state. Long containers and libraries' objects do not."""
    if isinstance(value, dict | list | tuple | set | deque):
        return len(value) <= MAX_ITEMS
    return is_holder(value) or isinstance(value, (Tensor, np.ndarray, *RANDOM_STATES))
