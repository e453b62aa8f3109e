"""The loss, metrics and hooks that a copy of a model holds. own_functions.py chooses them."""

import copy
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from torch import nn

from decentral.tasks.task import Metric, own_functions


class UserObjects(NamedTuple):
    """The user's functions, of which each copy of the model gets its own copies.

    Attributes:
        functions: The functions, by name.
        shared: The parts of the functions that are never copied.
        moved: The names of the functions whose copies move to the GPU with the model.
    """

    functions: Mapping[str, Metric]
    shared: Sequence[Any]
    moved: Sequence[str] = ()

    def share_in(self, memo: dict[int, Any]) -> None:
        """Make a `copy.deepcopy` with this `memo` keep the shared parts."""
        memo.update({id(part): part for part in self.shared})


class OwnFunctions(dict[str, Metric]):
    """One model's copies of the functions in `originals`, by name."""

    def __init__(self, originals: UserObjects):
        super().__init__()
        self.originals = originals

    def __deepcopy__(self, memo: dict[int, Any]) -> OwnFunctions:
        self.originals.share_in(memo)
        copied = memo[id(self)] = OwnFunctions(self.originals)
        copied.update({name: copy.deepcopy(function, memo) for name, function in self.items()})
        return copied

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (), None, None, iter(self.items())  # another process lacks the originals


def functions_of(module: nn.Module) -> OwnFunctions | None:
    """Return the functions that belong to this copy of a model, or None if it has none."""
    functions = own_functions(module)
    return functions if isinstance(functions, OwnFunctions) else None
