"""Finds out whether the user's code changes global, closure or class variables during a pass.

A hook may hand an activation to the loss in such a variable, and the loss may remove it again. So
the variables are also checked whenever one of the user's functions returns.
"""

import operator
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain, islice
from types import CodeType, FrameType
from typing import Any

from torch import nn

from decentral.tasks.checks.outer_state import OuterState
from decentral.tasks.snapshot import Content, is_library_class
from decentral.utils.object_walk import MAX_ITEMS, global_names, is_users_code

# Maximum number of entries to check at each return of a function, except for its first return.
MAX_ENTRIES = 2**12


class OuterWrites:
    """Watches the variables that `code` can reach, other than the parts of `model`.

    Attributes:
        has_changed: Whether a variable has changed, even temporarily.
    """

    def __init__(self, code: Iterable[Any], model: nn.Module):
        ignored = [*model.modules(), *model.parameters(), *model.buffers()]
        self._variables = _Variables(code, ignored)
        self._called: set[CodeType] = set()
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
        self.has_changed = self.has_changed or bool(self._variables.changes())

    def _observe(self, frame: FrameType, event: str, _: Any) -> None:
        code = frame.f_code
        if self.has_changed or not is_users_code(code, str(frame.f_globals.get("__name__"))):
            return
        if event == "return":
            limit = MAX_ENTRIES if code in self._returned else None
            self._returned.add(code)
            self.has_changed = self._variables.has_changed_entry(limit)
        elif event == "call" and code not in self._called:
            self._called.add(code)
            self._variables.add_variables_of(frame)


class _Variables(OuterState):
    """An `OuterState` that also saves the attributes of the user's classes."""

    def __init__(self, functions: Iterable[Any], ignored: Iterable[object]):
        super().__init__(functions, ignored)
        self._select_entries()

    def add_variables_of(self, frame: FrameType) -> None:
        """Also save the global variables that a call names, and the classes of its arguments."""
        read, assigned = global_names(frame.f_code)
        if assigned:
            self._mappings.append(Content("globals", frame.f_globals, dict(frame.f_globals)))
        for name in read:
            self._visit(frame.f_globals.get(name), name)
        for argument in frame.f_locals.values():
            for kind in type(argument).__mro__:
                self._visit(kind, kind.__name__)
        self._select_entries()

    def has_changed_entry(self, limit: int | None) -> bool:
        """Return whether the first `limit` entries of the containers have been changed."""
        self._read()
        entries = [*islice(chain.from_iterable(self._selected), limit)]
        saved = self._saved[:limit]
        return len(entries) != len(saved) or any(map(operator.is_not, entries, saved))

    def _select_entries(self) -> None:
        """Select the small containers, least nested first. Large ones probably hold data."""
        containers = [
            each
            for each in (*self._mappings, *self._contents)
            if isinstance(each.saved, dict | list) and len(each.saved) <= MAX_ITEMS
        ]
        containers.sort(key=lambda each: (each.name.count("."), len(each.saved)))
        self._selected = [_entries_of(each.obj) for each in containers]
        self._saved = [entry for each in containers for entry in _entries_of(each.saved)]

    def _visit(self, obj: Any, name: str) -> None:
        if not isinstance(obj, type):
            super()._visit(obj, name)
        elif not is_library_class(obj) and id(obj) not in self._seen:
            self._seen.add(id(obj))
            self._mappings.append(Content(name, vars(obj), dict(vars(obj))))
            for key, value in vars(obj).items():
                self._visit(value, f"{name}.{key}")


def _entries_of(container: Iterable[Any]) -> Iterable[Any]:
    """Return a view of the values of `container`, which reflects later changes."""
    return container.values() if isinstance(container, Mapping) else container
