"""What happens when a training loop freezes, unfreezes or adds parameters.

`Peers` calls this at the next step, on all workers at once.
"""

from collections.abc import Mapping, Sequence
from functools import partial

import torch
from torch import Tensor

from decentral.network.peer import PeerComm
from decentral.training.synchronous import SynchronousReplica
from decentral.wrapper.core.checks import replace_different
from decentral.wrapper.core.model import UserModel


def make_equal(
    trained: Sequence[Tensor],
    new: Sequence[Tensor],
    comm: PeerComm,
    model: UserModel,
    step: int,
) -> None:
    """Give all workers the same parameters, where these differ. All workers must call it.

    trained: until now. All workers take their mean.
    new: not trained until now. All workers take those of the first, as in `wrap`.
    """
    replace_different(trained, partial(comm.mean, step=step, counted=False), comm, model, step)
    replace_different(new, partial(comm.copy_of, root=0, step=step), comm, model, step)


def parts_by_parameter(
    replica: SynchronousReplica, model: UserModel
) -> dict[str, dict[Tensor, Tensor]]:
    """What the method remembers of each parameter, by the name in `replica.state`."""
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
    """Let the `new` replica remember what the `old` one did of the parameters that both have.

    For the others it remembers as much as for an untrained model. What belongs to messages of the
    old parameters is forgotten.
    """
    for name, tensor in old.state.items():
        if name not in parts:
            if name in new.state:  # such as the number of outer steps
                new.state[name] = tensor
            continue
        zeros = torch.zeros_like(new.x, device=tensor.device)
        whole = new.state.setdefault(name, zeros)
        for parameter, place in zip(model.named.values(), model.views(whole), strict=True):
            if parameter in parts[name]:
                place.copy_(parts[name][parameter])
