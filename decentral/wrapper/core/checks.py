"""What `wrap` checks while a loop runs: mistakes that would train wrongly without an error."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from decentral.algorithms import Algorithm
from decentral.errors import UserError
from decentral.network.peer import PeerComm
from decentral.training.flat_model import local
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


def check_first_step(model: UserModel, comm: PeerComm) -> None:
    """Check that each worker trains its own model, on its own data, from the same weights.

    All workers must call it, with the gradients of their first step.
    """
    check_not_replaced(model)
    parameters = [*model.named.values()]
    of_gradients = model.whole_fingerprints([parameter.grad for parameter in parameters])
    both = torch.stack([of_gradients, model.whole_fingerprints(parameters)])
    same_gradients, same_weights = same_on_all(both, comm).all(dim=1).tolist()
    if comm.failure is not None:  # it has compared nothing
        return
    gradients = model.gradients()
    # An infinity, at which a GradScaler skips the step, is the same on all workers.
    is_finite = all(g.sum().isfinite() for g in gradients)
    if comm.n > 1 and same_gradients and is_finite and any(g.any() for g in gradients):
        raise UserError(
            "all workers have the same gradient. Either something averages gradients already, such"
            " as DistributedDataParallel in a trainer: see docs/wrapper.md for how to turn that"
            " off. Or all workers train on the same batches: give each its own"
        )
    if not same_weights:
        raise UserError(
            "the workers start from different weights; load the same on all of them, or load them"
            " before wrap, which gives all workers the weights of the first"
        )


def trains_apart(model: UserModel, replica_groups: ReplicaGroups) -> bool:
    """Whether the processes of this worker have the same whole model, but share no gradient.

    All of them must call it. Sharded models are not compared: their processes train together.
    """
    parameters, device = [*model.module.parameters()], model.parameters.device
    if len(replica_groups.own) == 1 or any(isinstance(p, DTensor) for p in parameters):
        return False
    gradients = [p.grad if p.grad is None or p.grad.to_dense().any() else None for p in parameters]
    own = torch.stack([fingerprints(parameters, device), fingerprints(gradients, device)])
    least = torch.stack([own, ~own])
    dist.all_reduce(least, dist.ReduceOp.MIN, group=replica_groups.own_group)
    same_weights, same_gradients = least[0] == ~least[1]
    shares = (same_gradients & (own[1] != 0)).any()  # zeros are the same without an average
    return bool(same_weights.all() and not same_gradients.all() and not shares)


def check_no_master_weights(states: Mapping[Tensor, Mapping[str, Any]]) -> None:
    """Raise UserError if an optimizer has a more precise copy of a parameter after a step.

    It would write that copy over the average in its next step.
    """
    for parameter, state in states.items():
        own = local(parameter)
        for name, kept in state.items():
            is_finer = isinstance(kept, Tensor) and kept.itemsize > own.itemsize
            if is_finer and local(kept).to(own).equal(own) and own.count_nonzero() > 1:
                raise UserError(
                    f"the optimizer keeps master weights, as {name}, and would write them over each"
                    " average; keep the parameters in float32 with a plain optimizer, and compute"
                    " under torch.autocast"
                )


def check_scale(module: nn.Module) -> None:
    """Check that no GradScaler has scaled the gradient of a step that no GradScaler calls."""
    if scaler_of(module) is not None:
        raise UserError(
            "Lightning Fabric has scaled this gradient, and only its own optimizers undo that; give"
            " what wrap returns to fabric.setup_optimizers, and use the optimizer that you get"
        )


def only_creates_state(model: UserModel, groups: Sequence[dict[str, Any]]) -> bool:
    """Whether torch.distributed.checkpoint calls `step`, to create the optimizer's state.

    It does so before it saves or loads a new optimizer, with a learning rate and gradients of zero.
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
            "the period of this method follows the loss, and there is none; call"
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
    """For each integer in `values`, whether all workers have the same. All must call this."""
    least = comm.minimum(values, step, counted=False)
    return least == ~comm.minimum(~values, step, counted=False)  # the most: ~x is -x - 1


def find_different(
    tensors: Sequence[Tensor], comm: PeerComm, model: UserModel, step: int
) -> list[Tensor]:
    """The tensors that are not the same on all workers. All must call this."""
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
    """Replace the tensors that are not the same on all workers. All must call this.

    exchange: gets what this process exchanges of a tensor, and returns the new values.
    """
    for tensor in find_different(tensors, comm, model, step):
        shards = model.replica_groups.shards([tensor])
        shards.distribute(exchange(shards.collect([tensor], shards.empty())), [tensor])


class LoadedWeights:
    """Notices when weights are loaded into a model, after which a method may remember old ones."""

    def __init__(self, model: UserModel):
        self._model = model
        self._before: Tensor | None = None  # fingerprints, before somebody loaded weights
        self._is_expected = False
        model.module.register_load_state_dict_pre_hook(_Hook(self._look))

    def _look(self) -> None:
        if self._before is None:
            self._before = self._model.fingerprints()

    def forget(self) -> None:
        """The method knows the present weights."""
        self._before = None

    def expect(self) -> None:
        """The weights that belong to the method's state may still come, until the next `check`."""
        self._is_expected = True

    def check(self) -> None:
        """Raise UserError if there are other weights than before. The old ones may be back."""
        if self._is_expected:
            self._before, self._is_expected = None, False
        if self._before is not None and not torch.equal(self._before, self._model.fingerprints()):
            raise UserError(
                "other weights were loaded into the model, but the method still remembers the old"
                " ones; load the optimizer's state too, or call optimizer.restart()"
            )
        self._before = None


class _Hook:
    """Calls `function` when weights are loaded into a model, but not into a copy of that model."""

    def __init__(self, function: Callable[[], None] = lambda: None):
        self._function = function

    def __call__(self, *_: Any) -> None:
        self._function()

    def __reduce__(self) -> tuple[Any, ...]:  # what copies and saves a model calls this
        return _Hook, ()
