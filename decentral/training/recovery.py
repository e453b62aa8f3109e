"""Provides a state for a worker that joins a run, or whose model is no longer finite.

In both cases the worker takes the mean of the other workers. The state of an optimizer that needs
shapes is copied from one of them instead, because a mean of preconditioners need not be one. So are
the tensors of changed_tensors.py, which may be queues or counters.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_map_only, tree_unflatten

from decentral.core.averaging.checksums import checksum_bits, is_unanimous
from decentral.core.comm import Comm
from decentral.core.synchronous import SynchronousReplica
from decentral.network.peer import PeerComm
from decentral.training.ema import Ema
from decentral.training.model.changed_tensors import WorkerTensors
from decentral.training.model.flat_model import local
from decentral.training.shaped_optimizer import WORKERS, ShapedOptimizer, with_workers
from decentral.training.worker_optimizer import steps_of
from decentral.utils.messages import warn


class Repair:
    """Recovers workers that were excluded from an average because their model was not finite.

    After a global average, all workers know who was excluded, and the excluded workers continue
    from the mean of the others, as new workers do. After an average with neighbours, they already
    have a finite model again, and the non-finite values in their optimizer state are reset to 0.

    Args:
        workers: The indices of the replica's workers, for warnings.
        name_at: Returns the name of the parameter at an index of x, for warnings.
    """

    def __init__(
        self,
        workers: Sequence[int] = (),
        name_at: Callable[[int], str] = "number {} of the model".format,
    ):
        self._workers = workers
        self._name_at = name_at
        self._warned: set[int] = set()  # rows that have already caused a warning

    def __call__(self, replica: SynchronousReplica) -> None:
        """Restore the workers that the last step's averages excluded as non-finite.

        Call this after each step.
        """
        comm = replica.comm
        if comm.left_out is None and comm.masked is None:
            return
        left_out, masked, locations = comm.take_not_finite()
        for row in locations.keys() - self._warned:
            self._warned.add(row)
            place, size = locations[row]
            worker = self._workers[row if replica.x.dim() > 1 else 0] if self._workers else row
            where = f", first in {self._name_at(place)}" if size == replica.x.shape[-1] else ""
            warn(
                "Worker %d is not finite after step %d%s. Averages exclude it, and it continues"
                " from the average of the other workers. Check its data, GPU and learning rate.",
                worker,
                replica.step + 1,
                where,
            )
        if comm.failure is not None:
            return
        if left_out is not None:
            if replica.rule.keeps.starts_anew:
                replica.state.clear()
            take_mean_of_others(replica, left_out)
        if masked is not None:
            forget_not_finite(replica)


def change_workers(replica: SynchronousReplica, comm: Comm, new: Tensor | None) -> None:
    """Switch the replica to a new set of workers.

    New workers start from the mean of the others' models, optimizer states and rule states. If the
    method keeps all models equal, every worker takes this mean, because a failure may have made the
    models diverge.

    Args:
        replica: The replica to update.
        comm: The connection between the new set of workers.
        new: Which workers have just joined, bool [...], or None if no worker has.
    """
    comm.continue_from(replica.comm.bytes_sent)
    replica.comm = comm
    replica.forget_exchanges()
    for name in replica.rule.keeps.of_place:
        replica.state.pop(name, None)
    nobody = torch.zeros(replica.x.shape[:-1], dtype=torch.bool, device=replica.x.device)
    is_new = nobody if new is None else new
    for name in replica.rule.keeps.common:
        if (tensor := replica.state.get(name)) is not None:
            _make_others_equal_(tensor, comm, is_new)
    if replica.rule.keeps.starts_anew:
        replica.state.clear()
    if new is not None or replica.rule.one_model:
        take_mean_of_others(replica, is_new)
    if replica.rule.one_model and isinstance(comm, PeerComm):
        _equalize_parameter_steps(replica, comm, is_new)


def _equalize_parameter_steps(replica: SynchronousReplica, comm: PeerComm, new: Tensor) -> None:
    """Give all workers equal step counts, since disconnected ones may skip different steps."""
    if not replica.passes.gradient.reduction.finds_unused:
        return
    steps = steps_of(replica)
    is_common = torch.tensor([not steps.is_separate], dtype=torch.float32, device=new.device)
    if not comm.minimum(is_common, 0, counted=False):
        steps.separate()
        received = _state_of_first(comm, new, steps.state_dict, takes=True)
        if received is not None:
            steps.load_state_dict(received)


def take_mean_of_others(replica: SynchronousReplica, new: Tensor) -> None:
    """Give the `new` workers, bool [...], the mean of the other workers' models and states.

    The states are those of the optimizer, the step rule and the moving average. If the method keeps
    all models equal, every worker takes the mean.
    """
    comm = replica.comm
    one_model = replica.rule.one_model
    ema = replica.extension(Ema)
    all_buffers = [replica.buffers]
    tensors = [replica.x, replica.anchor]
    if ema is not None and replica.weighting is not None:
        _take_weighted_ema(replica, ema, new)
    elif ema is not None:
        all_buffers.append(ema.buffers)
        tensors += [ema.x, ema.weight]
    for buffers in filter(Tensor.numel, all_buffers):
        mean = replica.buffer_averages.mean(buffers, partial(comm.mean_of_others, new=new), comm.n)
        buffers.copy_(torch.where((new | one_model).unsqueeze(-1), mean, buffers))
    tensors = [t for t in tensors if t is not None and t.numel()]
    tensors += _state_tensors(replica)
    flats = [t.flatten(replica.x.dim() - 1) for t in tensors]  # an optimizer may keep matrices
    comm.give_mean_(
        [t for t in flats if not (one_model and _make_others_equal_(t, comm, new))], new
    )
    for tensor, flat in zip(tensors, flats, strict=True):
        if not tensor.is_contiguous():
            tensor.copy_(flat.view_as(tensor).clone())
    if isinstance(replica.optimizer, ShapedOptimizer):
        _copy_optimizer_state(replica.optimizer, comm, new, to_all=one_model)
    if (changed := replica.extension(WorkerTensors)) is not None:
        _copy_changed_tensors(changed, comm, new)


def _take_weighted_ema(replica: SynchronousReplica, ema: Ema, new: Tensor) -> None:
    """Give the `new` workers the weighted mean of the other EMAs, which that mean then keeps."""
    comm = replica.comm
    weight = comm.mean_of_others(ema.weight, new)
    factor = (ema.weight / weight).nan_to_num_(1.0).to(ema.x.dtype)

    def mean(v: Tensor) -> Tensor:
        return comm.mean_of_others(v * factor, new)

    means = [(ema.weight, weight)]
    if ema.x.numel():
        means.append((ema.x, mean(ema.x)))
    if ema.buffers.numel():
        means.append((ema.buffers, replica.buffer_averages.mean(ema.buffers, mean, comm.n)))
    if comm.failure is None:
        for tensor, value in means:
            tensor.copy_(torch.where(new.unsqueeze(-1), value, tensor))


def _copy_optimizer_state(
    optimizer: ShapedOptimizer, comm: Comm, new: Tensor, to_all: bool
) -> None:
    """Give the `new` workers, or all, the optimizer state of the first worker that is not new."""
    state = optimizer.state_dict()
    if isinstance(comm, PeerComm):
        received = _state_of_first(comm, new, lambda: state[WORKERS], takes=to_all or bool(new))
        if received is not None:
            optimizer.load_state_dict(state | {WORKERS: received})
    elif not all(is_new := new.flatten().tolist()):
        first = is_new.index(False)
        rows = [first if takes or to_all else row for row, takes in enumerate(is_new)]
        optimizer.load_state_dict(with_workers(state, rows))


def _copy_changed_tensors(tensors: WorkerTensors, comm: Comm, new: Tensor) -> None:
    """Give the `new` workers the changed tensors of the first worker that is not new."""
    if isinstance(comm, PeerComm):
        received = _state_of_first(comm, new, partial(tensors.read, 0), takes=bool(new))
        if received is not None:
            tensors.load(0, received)
    elif new.any() and not new.all():
        state = tensors.read(new.tolist().index(False))
        for row in new.nonzero().flatten().tolist():
            tensors.load(row, state)


def _state_of_first(comm: PeerComm, new: Tensor, read: Callable[[], Any], takes: bool) -> Any:
    """Broadcast the state `read()` of the first worker that is not `new`, tensor by tensor.

    Returns:
        The state if this worker `takes` it. None for all others, for the sender, and on failure.
    """
    rank = torch.tensor([comm.n if new else comm.rank], dtype=torch.float32, device=new.device)
    root = int(comm.minimum(rank, 0, counted=False))
    if comm.failure is not None or root == comm.n:
        return None
    is_root = comm.rank == root
    takes = takes and not is_root
    state = read() if is_root else None
    own = tree_flatten(state)[0]
    # The structure comes first, because the other workers do not know it.
    leaves, structure = tree_flatten(comm.share(_without_values(state), root, 0))
    for index, leaf in enumerate(leaves):
        if isinstance(leaf, Tensor) and leaf.is_meta and comm.failure is None:
            sent = own[index] if is_root else torch.empty_like(leaf, device="cpu")
            received = comm.copy_of(sent.detach(), root, 0)
            leaves[index] = received if takes else None
    return tree_unflatten(leaves, structure) if takes and comm.failure is None else None


def _make_others_equal_(v: Tensor, comm: Comm, new: Tensor) -> bool:
    """If `v` differs among the workers that are not `new`, give all their mean and return True."""
    new = new.to(v.device)
    bits = checksum_bits(v.reshape(*new.shape, -1))
    differs = not is_unanimous(comm.mean_of_others(bits, new), comm.n)
    if differs:
        v.copy_(comm.mean_of_others(v, new))
    return differs


def forget_not_finite(replica: SynchronousReplica) -> None:
    """Reset the non-finite values in the state of the optimizer and the step rule to 0."""
    if isinstance(replica.optimizer, ShapedOptimizer):
        replica.optimizer.restart_not_finite()
    for tensor in _state_tensors(replica):
        tensor.nan_to_num_(0.0, 0.0, 0.0)


def _state_tensors(replica: SynchronousReplica) -> list[Tensor]:
    """Return the per-worker float tensors, [..., *], of the step rule and the optimizer."""
    is_shaped = isinstance(replica.optimizer, ShapedOptimizer)  # it copies its scalars itself
    tensors = []
    for parameter, values in (replica.x, replica.state), *replica.optimizer.state.items():
        is_scalar = isinstance(parameter, Tensor) and not parameter.dim()  # in a user's loop
        dims = 0 if is_scalar and not is_shaped else replica.x.dim()
        # Workers may have created their state in a different order.
        state = [values[name] for name in sorted(values)]
        tensors += [local(t) for t in state if isinstance(t, Tensor) and t.dim() >= dims]
    return [tensor for tensor in tensors if tensor.is_floating_point() and tensor.numel()]


def blank_state(replica: SynchronousReplica) -> dict[str, Any]:
    """Return a placeholder state_dict for a joining worker, which then takes the others' mean.

    Its tensors are on the "meta" device, so they have a shape and a dtype but no values. Only
    scalars, step counts and buffers keep their values, because a mean cannot restore integers, and
    does not reproduce constants exactly.
    """
    state = replica.state_dict() | {"bytes_sent": 0, "overlap": {}, "errors": {}}
    kept = state.keys() & {"buffers", "ema_buffers", "counters", "parameter_steps"}
    return _without_values(state) | {name: state[name] for name in kept}


def _without_values(state: Any) -> Any:
    """Return `state` with all tensors except scalars on the "meta" device."""
    return tree_map_only(Tensor, lambda t: t.to("meta") if t.dim() else t, state)


def with_zeros(blank: dict[str, Any]) -> dict[str, Any]:
    """Return the state_dict `blank` with its meta tensors replaced by zeros on the CPU."""
    return tree_map_only(
        Tensor, lambda t: torch.zeros_like(t, device="cpu") if t.is_meta else t, blank
    )


def rows_of(state: dict[str, Any], rows: Tensor, n: int) -> dict[str, Any]:
    """Return the state_dict of the workers `rows`, int64 [m], out of `n` simulated workers."""
    shaped = {}
    if WORKERS in state.get("optimizer", {}):  # its tensors have no axis for the workers
        shaped = {"optimizer": with_workers(state["optimizer"], rows.tolist())}
    stacked = {name: value for name, value in state.items() if name not in shaped}
    return shaped | tree_map_only(
        Tensor, lambda t: t[rows] if t.dim() and len(t) == n else t, stacked
    )
