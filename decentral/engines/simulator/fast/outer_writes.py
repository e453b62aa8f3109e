"""Finds out whether the user's code changes global, closure or class variables during a pass.

A hook may hand an activation to the loss in such a variable, and the loss may remove it again. So
the variables are compared when each of the user's functions returns for the first time.
"""

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import CodeType, FrameType
from typing import Any

from torch import nn

from decentral.tasks.checks.outer_state import OuterState
from decentral.tasks.snapshot import Content, Snapshot, is_library_class
from decentral.utils.object_walk import global_names, is_users_code


class OuterWrites:
    """Watches the variables that `code` can reach, other than the parts of `model`.

    Attributes:
        has_changed: Whether a variable has changed, even temporarily.
    """

    def __init__(self, code: Iterable[Any], model: nn.Module):
        self._ignored = [*model.modules(), *model.parameters(), *model.buffers()]
        self._outer = OuterState(code, self._ignored)
        self._of_calls: dict[CodeType, Snapshot] = {}
        self._returned: set[CodeType] = set()
        self.has_changed = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Watch the calls of this thread. Under a profiler, assume that a variable changes."""
        if sys.getprofile() is not None:  # a running profiler could not be restored
            self.has_changed = True
            yield
            return
        sys.setprofile(self._observe)
        try:
            yield
        finally:
            sys.setprofile(None)
        self._compare()

    def _observe(self, frame: FrameType, event: str, _: Any) -> None:
        code = frame.f_code
        if self.has_changed or not is_users_code(code, str(frame.f_globals.get("__name__"))):
            return
        if event == "return" and code not in self._returned:
            self._returned.add(code)
            self._compare()
        elif event == "call" and code not in self._of_calls:
            named = [frame.f_globals.get(name) for name in global_names(code)[0]]
            classes = [kind for value in frame.f_locals.values() for kind in type(value).__mro__]
            self._of_calls[code] = _SnapshotWithClasses(self._ignored, named=(*named, *classes))

    def _compare(self) -> None:
        snapshots = self._outer, *self._of_calls.values()
        self.has_changed = self.has_changed or any(each.changes() for each in snapshots)


class _SnapshotWithClasses(Snapshot):
    """A `Snapshot` that also saves the attributes of the user's classes."""

    def _visit(self, obj: Any, name: str) -> None:
        if not isinstance(obj, type):
            super()._visit(obj, name)
        elif not is_library_class(obj) and id(obj) not in self._seen:
            self._seen.add(id(obj))
            self._mappings.append(Content(name, vars(obj), dict(vars(obj))))
            for key, value in vars(obj).items():
                self._visit(value, f"{name}.{key}")
