"""Finds, saves and sets the *outer* variables of a user's functions: globals and closures."""

from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from numbers import Number
from types import CellType, FunctionType, MethodType
from typing import Any

from decentral.inspection.object_walk import global_names, instructions_of, is_users, pop_distinct
from decentral.inspection.snapshot import Snapshot, is_library_class

Place = CellType | tuple[dict[str, Any], str]  # a cell, or global variables and a name


class OuterState(Snapshot):
    """A `Snapshot` of the outer variables of `functions`, and of the functions that they call.

    Names begin with `outer.`. Changes in place are not tracked for the `ignored` objects.

    Attributes:
        places: The variables, by name.
        variables: The values by name, as they were last read.
    """

    def __init__(self, functions: Iterable[Any], ignored: Iterable[object] = ()):
        self.places = _places_of(functions)
        self.variables: dict[str, Any] = {}
        self._read()
        super().__init__(ignored, outer=self.variables)

    def marks(self) -> dict[tuple[str, Any], Hashable]:
        """Return the `Snapshot.marks` of the current values."""
        self._read()
        return super().marks()

    def changed_numbers(self) -> list[str]:
        """Return the names of the variables whose number has changed."""
        changes = [c for c in self.differences() if isinstance(c.old, Number)]
        names = [change.name.removeprefix("outer.") for change in changes]
        return [name for name in names if name in self.places]

    def restore(self, only: Collection[str] | None = None) -> None:
        """Undo all changes, or those named in `only`."""
        super().restore(only)
        exchange(self.places, self.variables)

    def _assigned(self) -> Iterator[tuple[str, Any, Any, Any]]:
        self._read()
        return super()._assigned()

    def _read(self) -> None:
        for name, place in self.places.items():
            with suppress(ValueError, KeyError):  # the variable has no value
                self.variables[name] = _value_at(place)


def exchange(places: Mapping[str, Place], values: Mapping[str, Any]) -> dict[str, Any]:
    """Give some of the variables in `places` new `values`, and return their previous values."""
    previous = {}
    for name in places.keys() & values.keys():
        place = places[name]
        previous[name] = _value_at(place)
        if isinstance(place, CellType):
            place.cell_contents = values[name]
        else:
            place[0][place[1]] = values[name]
    return previous


def _value_at(place: Place) -> Any:
    return place.cell_contents if isinstance(place, CellType) else place[0][place[1]]


def _places_of(functions: Iterable[Any]) -> dict[str, Place]:
    """Return the variables that the user's code in `functions` names, each under a unique name."""
    places: dict[str, Place] = {}
    seen = set()
    for function in users_functions(functions):
        for name, place in _own_places(function).items():
            if (key := (name, id(place if isinstance(place, CellType) else place[0]))) not in seen:
                seen.add(key)
                places[f"{name}:{len(places)}" if name in places else name] = place
    return places


def _own_places(function: FunctionType) -> dict[str, Place]:
    code = function.__code__
    cells = dict[str, Place](zip(code.co_freevars, function.__closure__ or (), strict=True))
    read, assigned = global_names(code)
    names = sorted((read | assigned) & function.__globals__.keys() - cells.keys())
    return cells | {name: (function.__globals__, name) for name in names}


def assigned_variables(functions: Iterable[Any]) -> set[str]:
    """Return the names of the outer variables that the user's code in `functions` assigns."""
    return {
        each.argval
        for function in users_functions(functions)
        for each in instructions_of(function.__code__)
        if each.opname in ("STORE_GLOBAL", "STORE_DEREF")
    }


def users_functions(functions: Iterable[Any]) -> Iterator[FunctionType]:
    """Yield the user's functions and methods among `functions`, and those that they name."""
    pending = [*functions]
    for value in pop_distinct(pending):
        if isinstance(value, MethodType):
            pending += [value.__func__, value.__self__]
        elif isinstance(value, partial):
            pending.append(value.func)
        elif not isinstance(value, FunctionType):
            kinds = [kind for kind in type(value).__mro__ if not is_library_class(kind)]
            pending += [f for k in kinds for f in vars(k).values() if isinstance(f, FunctionType)]
        elif is_users(value):
            yield value
            for place in _own_places(value).values():
                with suppress(ValueError, KeyError):
                    pending.append(_value_at(place))
