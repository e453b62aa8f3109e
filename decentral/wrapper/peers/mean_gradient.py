"""Replaces the gradients in the user's model by their mean over all workers, as DDP does."""

from functools import partial
from itertools import compress
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from decentral.core.comm import all_finite
from decentral.core.measurements import sketch
from decentral.core.synchronous import SynchronousReplica
from decentral.errors import UserError
from decentral.network.averaging.error_feedback import check_scale
from decentral.training.model.flat_model import copy_tensors, local
from decentral.training.unused_by_all import UnusedByAll
from decentral.utils.messages import warn
from decentral.wrapper.core.model import UserModel
from decentral.wrapper.core.user_optimizers import UserOptimizers
from decentral.wrapper.peers.pruned_weights import masked_on_all
from decentral.wrapper.peers.replaced_weights import ReplacedWeights


class MeanGradient:
    """Averages the gradients of the parameters that `model` currently averages.

    `is_quantized` says whether the method sends gradients with `bits`.

    Attributes:
        averages: The number of averages since `forget`.
    """

    def __init__(self, model: UserModel, optimizers: UserOptimizers, is_quantized: bool):
        self.averages = 0
        self._model = model
        self._optimizers = optimizers
        self._is_quantized = is_quantized
        self._unused_by_all = UnusedByAll(model)
        self._sample = ReplacedWeights(model)
        self._is_sharded = any(isinstance(p, DTensor) for p in model.named.values())
        self._written: dict[int, tuple[Tensor, int]] = {}  # each mean and its version, by its id
        self._last_mean: Tensor | None = None  # to which a further backward pass may add
        # The mean of the finite workers, while the model's gradients show that one is not finite.
        self._finite_mean: list[Tensor] | None = None
        self._not_finite: Any = None  # which worker that was, from `take_not_finite`
        self._has_overflowed = False  # in this or an earlier backward pass of the step

    def average(self, replica: SynchronousReplica, in_place: bool) -> None:
        """Set each gradient to its mean. A gradient that is None on all workers stays None.

        Args:
            replica: Its rule averages the gradient.
            in_place: Whether to overwrite the tensors in `.grad`, which autograd has allocated.
        """
        masked = self._masked_zeros(replica) if self._is_quantized else {}
        mean = self._flat_mean(replica)
        unused = self._find_unused(mean, replica)
        sparse = self._optimizers.sparse_parameters()
        shards, gradients = [], []
        parameters = self._model.named.values()
        for p, shard, is_unused in zip(parameters, self._model.shards(mean), unused, strict=True):
            if is_unused:
                continue
            if p in sparse:
                p.grad = shard.to(p.dtype).to_sparse(1)
                continue
            if p.grad is None or p.grad.is_sparse or not in_place:
                p.grad = torch.empty_like(p)
            shards.append(shard)
            gradients.append(p.grad)
        copy_tensors(shards, gradients)
        for parameter, zeros in masked.items():
            if parameter.grad is not None and not parameter.grad.is_sparse:
                local(parameter.grad).masked_fill_(zeros, 0)
        replica.has_mean_gradient = True
        self.averages += 1
        self._note_gradients()

    def _masked_zeros(self, replica: SynchronousReplica) -> dict[Tensor, Tensor]:
        """Return the pruned weights whose gradients all workers mask, by parameter."""
        groups = self._model.replica_groups
        mean = partial(replica.comm.mean, step=replica.step, counted=False)
        is_pruned = self._sample.pruned()  # equal on all workers that have the same shards
        if not groups.have_same_shards:
            mean = partial(groups.mean_of_all, mean_over_workers=mean)
            is_pruned = mean(torch.tensor(is_pruned, device=replica.x.device).float()).tolist()
        return masked_on_all([*compress(self._model.named.values(), is_pruned)], mean)

    def _note_gradients(self) -> None:
        self._written = {id(g): (g, g._version) for g in self._gradients()}

    def _gradients(self) -> list[Tensor]:
        return [p.grad for p in self._model.named.values() if p.grad is not None]

    def release(self) -> None:
        """Drop the references to the averaged gradients, which a backward pass now changes."""
        self._written = {}

    def are_replaced(self) -> bool:
        """Return whether the loop has assigned another tensor to a `.grad` since the average."""
        return any(id(g) not in self._written for g in self._gradients())

    def are_changed(self) -> bool:
        """Return whether the loop has replaced or modified a gradient since the average."""
        return self.are_replaced() or any(g._version != v for g, v in self._written.values())

    def _flat_mean(self, replica: SynchronousReplica) -> Tensor:
        """Return the mean of the workers' flat gradients, [D]."""
        last = None if self._last_mean is None else self._last_mean.clone()
        self._model.begin_step()
        gradient = self._model.value
        # Quantizing an accumulated mean again would multiply its error.
        common = None if last is None else self._common_part(gradient, last, replica)
        replica.clip_(gradient if common is None else gradient.sub_(common))
        check_scale(replica.errors, gradient)
        replica.rule.average_gradient_(replica, gradient)
        if common is not None:
            gradient += common
        self._last_mean = gradient if self._is_quantized else None
        return gradient

    def _common_part(self, gradient: Tensor, last: Tensor, replica: SynchronousReplica) -> Tensor:
        """Scale each parameter's part of the `last` mean to fit the workers' `gradient` best.

        The result is equal on all workers. The factor is about 1 if the loop accumulates, and
        follows any reset, clipping or unscaling since that mean.
        """
        parts = [*self._model.views(last.nan_to_num_(0.0, 0.0, 0.0))]
        pairs = zip(self._model.views(gradient), parts, strict=True)
        factors = torch.stack(
            [(g.float() * part).sum() / part.float().square().sum() for g, part in pairs]
        )
        factors = replica.comm.mean(factors.nan_to_num_(0.0, 0.0, 0.0), replica.step, counted=False)
        for part, factor in zip(parts, factors, strict=True):
            part *= factor
        return last

    def _find_unused(self, mean: Tensor, replica: SynchronousReplica) -> np.ndarray:
        """Return which parameters have no gradient on any worker, bool [P]."""
        model, reduction = self._model, self._model.reduction
        unused = np.array([p.grad is None for p in model.named.values()])
        if model.replica_groups.sizes:  # of unequal workers; idle processes do not see the mean
            flags = torch.tensor(unused, dtype=torch.float32, device=mean.device)
            return replica.comm.minimum(flags, replica.step, counted=False).cpu().numpy() > 0
        reduction.unused = unused if unused.any() else None
        reduction.sum_shards = model.replica_groups.sum if self._is_sharded else None
        try:
            self._unused_by_all(mean, replica.comm, replica.step)
        finally:
            reduction.unused = reduction.sum_shards = None
        return unused

    def show_overflow(self, replica: SynchronousReplica) -> None:
        """Fill the gradients with NaN if the mean has left out a worker that was not finite.

        A GradScaler, or a loop that skips bad batches, then decides alike on all workers.
        """
        found = replica.comm.left_out is not None
        if self._model.replica_groups.local_ranks[1:]:
            found = self._model.on_any_process(found)
        self._finite_mean = None
        if found:
            self._has_overflowed = True
            self._not_finite = replica.comm.take_not_finite()
            self._finite_mean = [values.clone() for values in self._values()]
            for values in self._values():
                values.fill_(torch.nan)
            self._note_gradients()

    def hide_overflow(self, replica: SynchronousReplica) -> None:
        """Undo `show_overflow`, unless the loop has changed the gradients since then."""
        if self._finite_mean is not None and not self.are_changed():
            copy_tensors(self._finite_mean, self._values())
            self._note_gradients()
            comm = replica.comm
            comm.left_out, comm.masked, comm.not_finite = self._not_finite  # for `Repair`
            self._has_overflowed = False
        self._finite_mean = None

    def before_step(self, replica: SynchronousReplica) -> None:
        """Keep the NaN of `show_overflow` from reaching the model, if the loop steps anyway."""
        self.hide_overflow(replica)
        if not self._has_overflowed or all(map(all_finite, self._values())):
            return
        # The mean of the finite workers would lack the loop's clipping, or its later passes.
        for parameter in self._model.named.values():
            parameter.grad = None
        if self._model.replica_groups.is_first_process:
            warn(
                "A worker's gradient is not finite in step %d, so all workers skip this update."
                " Check the data, the GPUs and the learning rate.",
                replica.step + 1,
            )

    def forget(self) -> None:
        """Forget the earlier means, because the loop has stepped or has reset the gradients."""
        self._last_mean = self._finite_mean = None
        self._has_overflowed = False
        self.averages = 0
        self.release()

    def check_equal(self, replica: SynchronousReplica) -> None:
        """Raise UserError if the loop has made the averaged gradients differ between workers."""
        model, comm = self._model, replica.comm
        model.begin_step()
        own = sketch(model.value, replica.shared_key())
        mean = comm.mean(own.clone(), replica.step, counted=False)
        rounding = max(torch.finfo(p.dtype).eps for p in model.named.values()) ** 0.5
        differs = (own.dist(mean) > rounding * mean.norm()).float()
        differs = model.replica_groups.mean_of_all(
            differs, lambda flag: comm.mean(flag, replica.step, counted=False)
        )
        if comm.failure is None and differs > 0:
            raise UserError(
                "gradients are averaged when backward() returns, and must then stay equal on all"
                " workers, but the loop changes them differently, or has different loss scales."
                " Load the same GradScaler state on all workers. To average gradients in step(),"
                " call backward() inside `with optimizer.no_sync():`"
            )

    def _values(self) -> list[Tensor]:
        """Return the numbers of each gradient, for changes in place."""
        return [g.values() if g.is_sparse else g for g in self._model.gradients()]
