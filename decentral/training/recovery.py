"""Gives a worker a state to go on from: when it joins, and when its model is not finite.

Both take the mean of the other workers.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from decentral.network.comm import Comm
from decentral.training.flat_model import local
from decentral.training.synchronous import SynchronousReplica

log = logging.getLogger(__name__)


class Repair:
    """Lets workers train on whose model was not finite, and so was left out of an average.

    After an average of all, everyone knows it, and they go on from the mean of the others, as new
    workers do. After one of neighbours, they have a model again, and what is not finite in the
    state of their optimizer starts from 0.

    workers: their numbers, for warnings. `name_at`: the parameter that has a place in x.
    """

    def __init__(
        self,
        workers: Sequence[int] = (),
        name_at: Callable[[int], str] = "number {} of the model".format,
    ):
        self._workers, self._name_at = workers, name_at
        self._named: set[int] = set()  # workers that a warning has named

    def __call__(self, replica: SynchronousReplica) -> None:
        """Call this after each step."""
        comm = replica.comm
        if comm.left_out is None and comm.masked is None:
            return
        left_out, masked, found = comm.take_not_finite()
        for row in found.keys() - self._named:
            self._named.add(row)
            place, size = found[row]
            worker = self._workers[row if replica.x.dim() > 1 else 0] if self._workers else row
            where = f", first in {self._name_at(place)}" if size == replica.x.shape[-1] else ""
            log.warning(
                "Worker %d is not finite after step %d%s. Averages are taken without it, and it"
                " goes on from that of the others. Look at its data, GPU and learning rate.",
                worker,
                replica.step + 1,
                where,
            )
        if comm.failure is not None:
            return
        if left_out is not None:
            if replica.rule.starts_anew:
                replica.state.clear()
            take_mean_of_others(replica, left_out)
        if masked is not None:
            forget_not_finite(replica)


def change_workers(replica: SynchronousReplica, comm: Comm, new: Tensor | None) -> None:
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
        take_mean_of_others(replica, is_new)


def take_mean_of_others(replica: SynchronousReplica, new: Tensor) -> None:
    """Give `new` workers, bool [...], the mean of the others: of their models, and of the state of
    their optimizers and step rules. If the method keeps all models equal, all take it."""
    comm, takes_mean = replica.comm, (new | replica.rule.one_model).unsqueeze(-1)
    own = [t for t in (replica.x, replica.buffers, replica.anchor) if t is not None and t.numel()]
    for tensor in [*own, *_remembered(replica)]:
        flat = tensor.flatten(replica.x.dim() - 1)  # an optimizer may remember whole matrices
        of_others = partial(comm.mean_of_others, new=new.to(flat.device))
        if tensor is replica.buffers:
            mean = replica.buffer_averages.mean(flat, of_others, comm.n)
        else:
            mean = of_others(flat)
        tensor.copy_(torch.where(takes_mean.to(flat.device), mean, flat).view_as(tensor))


def forget_not_finite(replica: SynchronousReplica) -> None:
    """Let what is not finite in the state of the optimizer and the method start from 0."""
    for tensor in _remembered(replica):
        tensor.nan_to_num_(0.0, 0.0, 0.0)


def _remembered(replica: SynchronousReplica) -> list[Tensor]:
    """The floats that the method and the optimizer keep for each worker, [..., *]."""
    remembered = [replica.state, *replica.optimizer.state.values()]
    # Workers may have created their state in a different order.
    state = [values[name] for values in remembered for name in sorted(values)]
    tensors = [local(tensor) for tensor in state if isinstance(tensor, Tensor)]
    return [
        tensor
        for tensor in tensors
        if tensor.dim() >= replica.x.dim() and tensor.is_floating_point() and tensor.numel()
    ]


def blank_state(replica: SynchronousReplica) -> dict[str, Any]:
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
