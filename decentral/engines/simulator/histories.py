"""Finds the containers in which a loss keeps a history, for worker_modules.py.

Saving and restoring a history around each pass would take quadratic time. Instead, each worker
gets its own container, and the attributes of the loss refer to that of the current worker.
"""

import gc
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection
from types import FunctionType, ModuleType
from typing import Any

from torch import Tensor

from decentral.tasks.checks.outer_state import OuterState
from decentral.tasks.snapshot import Content, Snapshot
from decentral.utils.object_walk import PLAIN, TORCH_ATTRIBUTES

_CONTAINERS = (list, deque, set, dict, defaultdict, OrderedDict, Counter)


class Histories:
    """The growing containers of `loss`. `tensors` names the untrained tensors of that loss.

    Attributes:
        owned: The containers that belong to one worker, by id.
    """

    def __init__(self, loss: Any, tensors: Collection[str]):
        self._loss = loss
        self._tensors = tensors
        self._may_own: dict[str, bool] = {}  # by the name of a container
        self.owned: dict[int, Any] = {}

    def add_grown(self, before: Snapshot) -> set[str]:
        """Give the current worker the containers that have grown, and return their names."""
        names = set()
        for grown in before.grown():
            if grown.name not in self._may_own:
                self._may_own[grown.name] = self._is_history(grown, before)
            if self._may_own[grown.name]:
                self.owned[id(grown.obj)] = grown.obj
                names.update(before.names_of(grown.obj))
        return names

    def _is_history(self, grown: Content, before: Snapshot) -> bool:
        """Return whether a container can be replaced without changing the loss's results."""
        if type(grown.obj) not in _CONTAINERS:
            return False
        names = before.names_of(grown.obj)
        if not names or any(name.rpartition(".")[2] in TORCH_ATTRIBUTES for name in names):
            return False
        if any(name.startswith(f"{grown.name}.") for name in self._tensors):
            return False
        items = grown.saved
        if isinstance(items, dict):
            if any(isinstance(key, str) for key in items):  # settings, which a stream may change
                return False
            items = items.values()
        # Workers share the items with which the container has begun.
        is_flat = all(isinstance(item, (*PLAIN, Tensor)) for item in items)
        return is_flat and not _has_other_reference(self._loss, grown.obj, before.dictionaries())


def _has_other_reference(loss: Any, container: Any, tracked: Collection[int]) -> bool:
    """Return whether `loss` reaches `container` through more than the dicts `tracked`, by id.

    An example is `self.log = self.history.append`.
    """
    pending = [loss, OuterState([loss]).variables]
    seen = {id(container): container}
    while pending:
        obj = pending.pop()
        if id(obj) in seen or isinstance(obj, (*PLAIN, type, ModuleType)):
            continue
        seen[id(obj)] = obj
        if isinstance(obj, FunctionType):  # not all of its global variables
            parts = [*OuterState([obj]).variables.values(), obj.__defaults__]
        else:
            parts = gc.get_referents(obj)
        is_tracked = id(obj) in tracked or id(getattr(obj, "__dict__", None)) in tracked
        if not is_tracked and any(part is container for part in parts):
            return True
        pending += parts
    return False
