"""Saves the state of optimizers nested inside a user's optimizer, which its `state` omits.

ZeroRedundancyOptimizer has such an optimizer for each process's parameters.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from torch.optim import Optimizer

from decentral.errors import UserError
from decentral.wrapper.core.model import parameters_in

KEY = "decentral_nested"  # in a state dict


def state_of_nested(optimizers: Sequence[Optimizer]) -> dict[str, Any]:
    """Return extra state dict entries for the inner optimizers of `optimizers`, or {} if none.

    ZeroRedundancyOptimizer, for example, keeps its state in an inner optimizer.
    """
    states = {
        name: {"parameters": places, "state": inner.state_dict()["state"]}
        for name, (inner, places) in find_nested(optimizers).items()
        if inner.state
    }
    return {KEY: states} if states else {}


def load_nested(optimizers: Sequence[Optimizer], state_dict: Mapping[str, Any]) -> None:
    """Restore the inner optimizers of `optimizers` from the entries of `state_of_nested`."""
    nested = find_nested(optimizers)
    for name, saved in state_dict.get(KEY, {}).items():
        inner, places = nested.get(name, (None, None))
        if inner is None or places != saved["parameters"]:
            raise UserError(
                "an optimizer that has another inside, as ZeroRedundancyOptimizer does, needs the"
                " state of the same process, but this state is for other parameters; resume with"
                " the same optimizer and as many processes, by decentral.save and decentral.load"
            )
        groups = inner.param_groups  # the outer optimizer may share them
        inner.load_state_dict(inner.state_dict() | {"state": saved["state"]})
        inner.param_groups = groups


def find_nested(optimizers: Sequence[Optimizer]) -> dict[str, tuple[Optimizer, list[int]]]:
    """Find the optimizers that are attributes of `optimizers`, as in ZeroRedundancyOptimizer.

    Returns:
        By name, each inner optimizer and the indices of its parameters in the outer optimizer.
    """
    found = {}
    for number, outer in enumerate(optimizers):
        for name, inner in vars(outer).items():
            if isinstance(inner, Optimizer) and inner.state is not outer.state:
                place = {id(p): n for n, p in enumerate(parameters_in(outer.param_groups))}
                places = [place.get(id(p), -1) for p in parameters_in(inner.param_groups)]
                found[f"{number}.{name}"] = inner, places
    return found
