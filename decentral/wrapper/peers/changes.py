"""Handles a training loop that freezes, unfreezes or adds parameters.

`Peers` calls these functions at the next step, on all workers at once.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from decentral.core.synchronous import SynchronousReplica
from decentral.wrapper.core.model import UserModel


def parts_by_parameter(
    replica: SynchronousReplica, model: UserModel
) -> dict[str, dict[Tensor, Tensor]]:
    """Split each of the method's model-sized state tensors into one view per parameter.

    The result maps the name of the state tensor, and then the parameter, to the view.
    """
    return {
        name: dict(zip(model.named.values(), model.views(tensor), strict=True))
        for name, tensor in replica.state.items()
        if tensor.shape == replica.x.shape
    }


def carry_over(
    parts: Mapping[str, Mapping[Tensor, Tensor]],
    old: SynchronousReplica,
    new: SynchronousReplica,
    model: UserModel,
) -> None:
    """Copy the method's state from the `old` replica to the `new` one for their common parameters.

    `parts` is the old state, from `parts_by_parameter`. Added parameters keep their initial state.
    State that is not model-sized is copied only if `new` already has an entry of that name.
    """
    for name, tensor in old.state.items():
        if name not in parts:
            if name in new.state:  # such as the number of outer steps
                new.state[name] = tensor
            continue
        initial = new.x if name in new.rule.keeps.model_copies else torch.zeros_like(new.x)
        whole = new.state.setdefault(name, initial.to(tensor.device, copy=True))
        for parameter, place in zip(model.named.values(), model.views(whole), strict=True):
            if parameter in parts[name]:
                place.copy_(parts[name][parameter])
