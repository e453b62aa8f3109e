"""Saves the closure and global variables of a user's functions, which no copy of a model has."""

from collections.abc import Collection, Hashable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import CellType, FunctionType, MethodType
from typing import Any

from decentral.tasks.snapshot import Snapshot, is_library_class
from decentral.utils.object_walk import global_names, is_users

Place = CellType | tuple[dict[str, Any], str]  # a cell, or global variables and a name


class OuterState:
    """A `Snapshot` of the outer variables of `functions`, and of the functions that they call.

    Names begin with `outer.`. Changes in place are not tracked for the `ignored` objects.

    Attributes:
        values: The variables by name, as they were last read.
    """

    def __init__(self, functions: Iterable[Any], ignored: Iterable[object] = ()):
        self._places = _places_of(functions)
        self.values: dict[str, Any] = {}
        self._read()
        self._snapshot = Snapshot(ignored, outer=self.values)

    def changes(self) -> list[str]:
        """Return the names of the values that have changed."""
        self._read()
        return self._snapshot.changes()

    def created(self) -> list[str]:
        """Return those of the `changes` whose value was missing or None."""
        self._read()
        return self._snapshot.created()

    def changed_scalars(self) -> dict[str, Any]:
        """Return the new value of each changed entry that is now a number, a string or None."""
        self._read()
        return self._snapshot.changed_scalars()

    def marks(self) -> dict[tuple[str, Any], Hashable]:
        """Return the `Snapshot.marks` of the current values."""
        self._read()
        return self._snapshot.marks()

    def has_iterator(self) -> bool:
        """Return whether a value is an iterator, whose position cannot be restored."""
        return self._snapshot.has_iterator()

    def restore(self, only: Collection[str] | None = None) -> None:
        """Undo all changes, or those named in `only`."""
        self._read()
        current = dict(self.values)
        self._snapshot.restore(only)
        for name, value in self.values.items():
            if name in current and current[name] is not value:
                if isinstance(place := self._places[name], CellType):
                    place.cell_contents = value
                else:
                    place[0][place[1]] = value

    def _read(self) -> None:
        for name, place in self._places.items():
            with suppress(ValueError, KeyError):  # the variable has no value
                self.values[name] = _value_at(place)


@contextmanager
def restoring_outer(
    functions: Iterable[Any], ignored: Iterable[object] = ()
) -> Iterator[OuterState]:
    """Yield the `OuterState` of `functions`, and restore it on exit."""
    state = OuterState(functions, ignored)
    try:
        yield state
    finally:
        state.restore()


def _value_at(place: Place) -> Any:
    return place.cell_contents if isinstance(place, CellType) else place[0][place[1]]


def _places_of(functions: Iterable[Any]) -> dict[str, Place]:
    """Return the variables that the user's code in `functions` names, each under a unique name."""
    places: dict[str, Place] = {}
    pending, seen = [*functions], {}
    while pending:
        if id(value := pending.pop()) in seen:
            continue
        seen[id(value)] = value
        if isinstance(value, MethodType):
            pending += [value.__func__, value.__self__]
        elif isinstance(value, partial):
            pending.append(value.func)
        elif not isinstance(value, FunctionType):
            kinds = [kind for kind in type(value).__mro__ if not is_library_class(kind)]
            pending += [f for k in kinds for f in vars(k).values() if isinstance(f, FunctionType)]
        elif is_users(value):
            found = dict[str, Place](
                zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
            )
            read, assigned = global_names(value.__code__)
            names = sorted((read | assigned) & value.__globals__.keys() - found.keys())
            for name, place in (found | {n: (value.__globals__, n) for n in names}).items():
                places[f"{name}{len(places)}" if name in places else name] = place
                with suppress(ValueError, KeyError):
                    pending.append(_value_at(place))
    return places
