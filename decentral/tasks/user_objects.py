"""The loss, metrics and hooks that a copy of a model holds. own_functions.py chooses them."""

import copy
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from decentral.inspection.outer_state import Place, exchange

VARIABLES = "<outer>"  # the entry with a copy's values of global and closure variables, by name


class UserObjects(NamedTuple):
    """The user's functions, of which each copy of the model gets its own copies.

    Attributes:
        functions: The functions, by name.
        shared: The parts of the functions that are never copied.
        places: The global and closure variables of which each copy has its own values, by name.
        moved: The names of the functions whose copies move to the GPU with the model.
    """

    functions: Mapping[str, Any]
    shared: Sequence[Any]
    places: Mapping[str, Place]
    moved: Sequence[str] = ()

    def share_in(self, memo: dict[int, Any]) -> None:
        """Make a `copy.deepcopy` with this `memo` keep the shared parts."""
        memo.update({id(part): part for part in self.shared})


class OwnFunctions(dict[str, Any]):
    """One model's copies of the functions in `originals` by name, and its `VARIABLES`."""

    def __init__(self, originals: UserObjects):
        super().__init__()
        self.originals = originals
        self._is_in_use = False

    @contextmanager
    def using_variables(self) -> Iterator[None]:
        """Give the user's variables this copy's values within the context, and keep any new ones.

        All code that names such a variable then sees the same object, even if it cannot be copied,
        like a class or a backward pass. Contexts may be nested.
        """
        if self._is_in_use or VARIABLES not in self:
            yield
            return
        users = exchange(self.originals.places, self[VARIABLES])
        self._is_in_use = True
        try:
            yield
        finally:
            self._is_in_use = False
            self[VARIABLES].update(exchange(self.originals.places, users))

    def __deepcopy__(self, memo: dict[int, Any]) -> OwnFunctions:
        self.originals.share_in(memo)
        copied = memo[id(self)] = OwnFunctions(self.originals)
        copied.update({name: copy.deepcopy(function, memo) for name, function in self.items()})
        return copied

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (), None, None, iter(self.items())  # another process lacks the originals
