"""What happens to replicas when workers leave or join."""

from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from decentral.network.comm import Comm
from decentral.training.replica import Replica


def change_workers(replica: Replica, comm: Comm, new: Tensor | None) -> None:
    """Continue over `comm`, which connects other workers than before.

    `new`, bool [...], says which workers have just joined; None if nobody has. They start from the
    mean of the others: of their models, and of the state of their optimizers and step rules. If the
    method keeps all models equal, every worker takes this mean, because a failure may have moved
    some of them apart.
    """
    comm.continue_from(replica.comm.bytes_sent)
    replica.comm = comm
    replica.in_flight.clear()
    for name in replica.rule.of_place:
        replica.state.pop(name, None)
    nobody = torch.zeros(replica.x.shape[:-1], dtype=torch.bool, device=replica.x.device)
    is_new = nobody if new is None else new
    for name in replica.rule.common:
        if (tensor := replica.state.get(name)) is not None:
            tensor.copy_(comm.mean_of_others(tensor, is_new.to(tensor.device)))
    if replica.rule.starts_anew:
        replica.state.clear()
    if new is not None or replica.rule.one_model:
        replica.take_mean_of_others(is_new)


def blank_state(replica: Replica) -> dict[str, Any]:
    """The state that a joining worker loads before it takes the mean of the others.

    Its tensors have a shape and a dtype, but no values: they are on the device "meta". Only single
    numbers have their values, and buffers: no mean gives those of integers, nor constants exactly.
    """
    state = replica.state_dict() | {"bytes_sent": 0}
    blank = tree_map_only(Tensor, lambda t: t.to("meta") if t.dim() else t, state)
    return blank | {name: state[name] for name in ("buffers", "counters")}


def with_zeros(blank: dict[str, Any]) -> dict[str, Any]:
    """A `blank_state` with zeros where it has no values."""
    return tree_map_only(
        Tensor, lambda t: torch.zeros_like(t, device="cpu") if t.is_meta else t, blank
    )


def rows_of(state: dict[str, Any], rows: Tensor, n: int) -> dict[str, Any]:
    """The state of some of n stacked workers; `rows`, int64 [m], are their numbers."""
    return tree_map_only(Tensor, lambda t: t[rows] if t.dim() and len(t) == n else t, state)
