"""Checks that `wrap` runs during training, for mistakes that would silently give wrong results."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from decentral.algorithms import Algorithm
from decentral.errors import UserError
from decentral.network.peer import PeerComm
from decentral.training.model.flat_model import local
from decentral.wrapper.core.model import UserModel, fingerprints
from decentral.wrapper.core.replica_groups import ReplicaGroups
from decentral.wrapper.core.user_optimizers import scaler_of


def check_not_replaced(model: UserModel) -> None:
    """Check, after the first `backward`, that the model still has the optimizer's parameters."""
    for name, parameter in model.named.items():
        if parameter.grad is None and model.module.get_parameter(name) is not parameter:
            raise UserError(
                f"the parameter {name} was replaced after wrap, so the optimizer would train"
                " nothing; call fully_shard and the like first, then create the optimizer, then"
                " call wrap"
            )


def have_same_gradients(model: UserModel, comm: PeerComm) -> bool:
    """Return whether all workers have the same gradients. All workers must call this function."""
    gradients = [parameter.grad for parameter in model.named.values()]
    return bool(same_on_all(model.whole_fingerprints(gradients), comm).all())


def check_first_step(model: UserModel, comm: PeerComm, may_be_equal: bool) -> None:
    """Check that the workers start from equal weights and compute different gradients.

    All workers must call this function, with the gradients of their first step. `may_be_equal`
    says that equal gradients are no mistake, for example because `wrap` has averaged them.
    """
    check_not_replaced(model)
    same_gradients = not may_be_equal and have_same_gradients(model, comm)
    same_weights = same_on_all(model.whole_fingerprints([*model.named.values()]), comm).all()
    if comm.failure is not None:  # the comparison did not complete
        return
    gradients = model.gradients()
    # Infinite gradients, for which a GradScaler skips the step, can be equal on all workers.
    is_finite = all(g.sum().isfinite() for g in gradients)
    if comm.n > 1 and same_gradients and is_finite and any(g.to_dense().any() for g in gradients):
        raise UserError(
            "all workers have the same gradient. Either gradients are already averaged, for example"
            " by DistributedDataParallel in a trainer (use the callback in docs/trainers.md),"
            " or all workers train on the same batches (give each worker its own data)"
        )
    if not same_weights:
        _average_first_weights(model, comm)


@torch.no_grad()
def _average_first_weights(model: UserModel, comm: PeerComm) -> None:
    """Average the weights that the first pass has changed, since methods need a common start.

    An embedding with `max_norm` rescales the rows of its batch, and SAM leaves rounding errors.

    Raises:
        UserError: If the workers' weights differ in any other way.
    """
    renormed = {
        layer.weight
        for layer in model.module.modules()
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm is not None
    }
    mean_of_workers = partial(comm.mean, step=0, counted=False)
    mismatches, means = torch.zeros((), device=model.parameters.device), []
    for parameter in find_different([*model.named.values()], comm, model, 0):
        shards = model.replica_groups.shards([parameter])
        own = shards.collect([parameter], shards.empty())
        means.append((shards, mean := mean_of_workers(own.clone()), parameter))
        if parameter not in renormed:
            mismatches += ~(own.dist(mean) <= torch.finfo(parameter.dtype).eps ** 0.5 * own.norm())
    mismatches = model.replica_groups.mean_of_all(mismatches, mean_of_workers)
    if comm.failure is not None:
        return
    if mismatches > 0:
        raise UserError(
            "the workers start from different weights; load the same weights on all workers, or"
            " load them before wrap, which broadcasts the first worker's weights"
        )
    for shards, mean, parameter in means:
        shards.distribute(mean, [parameter])


def lacks_gradient_sync(model: UserModel, replica_groups: ReplicaGroups) -> bool:
    """Return whether this worker's processes hold equal weights but do not average gradients.

    All processes of the worker must call this function. The result is False for a sharded model,
    whose processes always train together.
    """
    parameters, device = [*model.module.parameters()], model.parameters.device
    if len(replica_groups.local_ranks) == 1 or any(isinstance(p, DTensor) for p in parameters):
        return False
    gradients = [p.grad if p.grad is None or p.grad.to_dense().any() else None for p in parameters]
    hashes = torch.stack([fingerprints(parameters, device), fingerprints(gradients, device)])
    minima = torch.stack([hashes, ~hashes])
    dist.all_reduce(minima, dist.ReduceOp.MIN, group=replica_groups.local_group)
    same_weights, same_gradients = minima[0] == ~minima[1]
    # Zero gradients are equal even without averaging, so they do not count.
    is_averaged = (same_gradients & (hashes[1] != 0)).any()
    return bool(same_weights.all() and not same_gradients.all() and not is_averaged)


def check_no_master_weights(states: Mapping[Tensor, Mapping[str, Any]]) -> None:
    """Raise UserError if the optimizer state holds a higher-precision copy of a parameter.

    The optimizer's next step would overwrite the averaged parameter with that copy.
    """
    for parameter, state in states.items():
        shard = local(parameter)
        for name, value in state.items():
            is_more_precise = isinstance(value, Tensor) and value.itemsize > shard.itemsize
            is_copy = is_more_precise and local(value).to(shard).equal(shard)
            if is_copy and shard.count_nonzero() > 1:
                raise UserError(
                    f"the optimizer keeps master weights, as {name}, and would write them over each"
                    " average; keep the parameters in float32 with a plain optimizer, and compute"
                    " under torch.autocast"
                )


def check_scale(module: nn.Module) -> None:
    """Raise UserError if Lightning Fabric scales the module's gradients with a GradScaler.

    Call this in steps that do not go through a GradScaler, where the gradients would stay scaled.
    """
    if scaler_of(module) is not None:
        raise UserError(
            "Lightning Fabric has scaled this gradient, and only its own optimizers unscale it;"
            " pass the result of wrap to fabric.setup_optimizers, and use what that returns"
        )


def only_creates_state(model: UserModel, groups: Sequence[dict[str, Any]]) -> bool:
    """Return whether torch.distributed.checkpoint is calling `step` only to create optimizer state.

    It makes such a call, with zero learning rate and zero gradients, before it saves or loads an
    optimizer that has no state yet.
    """
    return all(float(group.get("lr", 1)) == 0 for group in groups) and not any(
        gradient.any() for gradient in model.gradients()
    )


def check_arguments(
    algorithm: Algorithm, loss: float | Tensor | None, groups: Sequence[dict[str, Any]]
) -> None:
    """Check that a step has the loss and the learning rates that the method needs."""
    if algorithm.schedule.needs_loss and loss is None:
        raise UserError(
            "this method adapts its period to the loss, but step received no loss; call"
            " optimizer.step(loss=loss)",
            "loss",
        )
    lrs = {float(group["lr"]) for group in groups if "lr" in group}
    if algorithm.needs_one_lr and len(lrs) > 1:
        raise UserError(
            f"this method needs one learning rate for all parameters; the groups have"
            f" {sorted(lrs)}",
            "optimizer.lr",
        )


def same_on_all(values: Tensor, comm: PeerComm, step: int = 0) -> Tensor:
    """Return a mask of the integers in `values` that are equal on all workers.

    All workers must call this function.
    """
    minimum = comm.minimum(values, step, counted=False)
    maximum = ~comm.minimum(~values, step, counted=False)  # ~x is -x - 1, which reverses the order
    return minimum == maximum


def find_different(
    tensors: Sequence[Tensor], comm: PeerComm, model: UserModel, step: int
) -> list[Tensor]:
    """Return the tensors that differ between workers. All workers must call this function."""
    if not tensors:
        return []
    same = same_on_all(model.whole_fingerprints(tensors), comm, step).tolist()
    return [tensor for tensor, is_same in zip(tensors, same, strict=True) if not is_same]


def replace_different(
    tensors: Sequence[Tensor],
    exchange: Callable[[Tensor], Tensor],
    comm: PeerComm,
    model: UserModel,
    step: int = 0,
) -> None:
    """Overwrite the tensors that differ between workers with the result of `exchange`.

    All workers must call this function. `exchange` receives this process's flat shard of one tensor
    and returns its new values.
    """
    for tensor in find_different(tensors, comm, model, step):
        shards = model.replica_groups.shards([tensor])
        shards.distribute(exchange(shards.collect([tensor], shards.empty())), [tensor])


class LoadedWeights:
    """Detects weights loaded into the model, which make the method's state stale."""

    def __init__(self, model: UserModel):
        self._model = model
        self._before: Tensor | None = None  # fingerprints of the weights before the first load
        self._is_expected = False
        module = model.module
        while isinstance(module, nn.Module):  # also inside DDP and torch.compile
            module.register_load_state_dict_pre_hook(_Hook(self._record_fingerprints))
            children = dict(module.named_children())
            module = children.get("module", children.get("_orig_mod"))

    def _record_fingerprints(self) -> None:
        """Hash the weights before `load_state_dict` changes them, unless already hashed."""
        if self._before is None:
            self._before = self._model.fingerprints()

    def forget(self) -> None:
        """Forget any earlier `load_state_dict` on the model, so that `check` does not report it."""
        self._before = None

    def expect(self) -> None:
        """Allow the model to load weights until the next `check`, as it does when a run resumes."""
        self._is_expected = True

    def have_changed(self) -> bool:
        """Return whether `load_state_dict` has changed the weights since they were accepted."""
        if self._is_expected:
            self._before, self._is_expected = None, False
        return self._before is not None and not self._before.equal(self._model.fingerprints())

    def check(self) -> None:
        """Raise UserError if the weights `have_changed`."""
        if self.have_changed():
            raise UserError(
                "other weights were loaded into the model, but the method's state belongs to the"
                " old ones; load the optimizer's state too, or call optimizer.restart()"
            )
        self._before = None


class _Hook:
    """A module's hook that calls `function`, and does nothing in copies of the model.

    Pickled models refer to this class by its module and name.
    """

    def __init__(self, function: Callable[[], None] = lambda: None):
        self._function = function

    def __call__(self, *_: Any) -> None:
        self._function()

    def __reduce__(self) -> tuple[Any, ...]:  # called when the model is deep-copied or pickled
        return _Hook, ()
