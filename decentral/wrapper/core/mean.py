"""Temporarily replaces a worker's model by the mean of all workers.

Besides the trained parameters, the mean covers what the loop itself changes: frozen parameters,
such as those of a momentum teacher, and copies outside the model, such as a moving average of the
weights.
"""

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from decentral.errors import UserError
from decentral.training.flat_model import copy_tensors, local
from decentral.wrapper.core.model import UserModel, fingerprints, float_buffers

log = logging.getLogger(__name__)

Copy = nn.Module | Iterable[Tensor]


class ModelAverager(Protocol):
    """The part of a strategy that averages models outside a training step."""

    model: UserModel

    def copy_model(self) -> list[Tensor]:
        """Return flat copies of the tensors that the method averages."""
        ...

    def set_model(self, copies: Sequence[Tensor]) -> None:
        """Write the result of `copy_model` or `mean_model` into the model."""
        ...

    def mean_model(self, local: Sequence[Tensor], with_copies: bool) -> list[Tensor]:
        """Return the common model of all workers.

        Args:
            local: The result of `copy_model`.
            with_copies: Whether the user's copies of the model are averaged afterwards.
        """
        ...

    def means_of_different(self, tensors: Sequence[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
        """Return the tensors that differ between workers, and this process's shard of each mean."""
        ...


class Mean:
    """Sets the model and its `copies` to the mean of all workers. All workers must create one."""

    @torch.no_grad()
    def __init__(self, strategy: ModelAverager, copies: Sequence[Copy] = ()):
        self.strategy = strategy
        self._copies = copies
        self._reshard()
        trained = {*map(id, strategy.model.named.values())}
        outside = [tensor for copy in copies for tensor in _tensors_of(copy)]
        outside += _pruned_weights(strategy.model.module)
        others = {id(t): t for t in (*strategy.model.frozen, *outside) if id(t) not in trained}
        self._local = strategy.copy_model()
        flat = strategy.mean_model(self._local, with_copies=bool(copies))
        self._others, means = strategy.means_of_different([*others.values()])
        self._local_others = self._copy_others()
        self._warn_of_added_buffers()
        self._set(flat, means)
        self._fingerprints = self._take_fingerprints()

    def has_modified_parameters(self) -> bool:
        """Return whether trained parameters were modified since they were set to the mean.

        All processes of this worker must call it.
        """
        modified = self._take_fingerprints() != self._fingerprints
        count = modified[: len(self.strategy.model.named)].sum()
        return bool(self.strategy.model.replica_groups.sum(count) > 0)

    @torch.no_grad()
    def undo(self, keep_modified: bool = False) -> None:
        """Restore the worker's local values.

        Args:
            keep_modified: Whether tensors that were modified since they were set to the mean keep
                their current values.
        """
        kept = {}
        if keep_modified:
            modified = (self._take_fingerprints() != self._fingerprints).tolist()
            tensors = enumerate(self._tensors())
            kept = {index: local(t).detach().clone() for index, t in tensors if modified[index]}
        self._set(self._local, self._local_others)
        tensors = self._tensors()
        for index, values in kept.items():
            local(tensors[index]).copy_(values)

    @contextmanager
    def undone(self, keep_modified: bool = False) -> Iterator[None]:
        """Restore the worker's local values, as `undo` does, for the duration of a block."""
        present = self.strategy.copy_model(), self._copy_others()
        self.undo(keep_modified)
        try:
            yield
        finally:
            self._set(*present)

    def _tensors(self) -> list[Tensor]:
        """List the tensors that hold a mean, starting with the trained parameters."""
        model = self.strategy.model
        return [*model.named.values(), *model.buffer_tensors(), *self._others]

    def _take_fingerprints(self) -> Tensor:
        return fingerprints(self._tensors(), self.strategy.model.parameters.device)

    def _warn_of_added_buffers(self) -> None:
        """Warn if buffers that were registered after `wrap`, such as pruning masks, differ."""
        model = self.strategy.model
        known = {*map(id, model.buffer_tensors())}
        added = {name: b for name, b in float_buffers(model.module).items() if id(b) not in known}
        different, _ = self.strategy.means_of_different([*added.values()])
        if different:
            log.warning(
                "The buffer %s was added during training and differs between workers. It is not"
                " averaged, so the workers do not share one model. Compute such buffers from the"
                " mean: inside averaged(), or in a trainer's hook for the end of an epoch.",
                next(name for name, buffer in added.items() if buffer is different[0]),
            )

    def _copy_others(self) -> list[Tensor]:
        return [local(tensor).detach().clone() for tensor in self._others]

    @torch.no_grad()
    def _set(self, flat: Sequence[Tensor], others: Sequence[Tensor]) -> None:
        self._reshard()
        self.strategy.set_model(flat)
        copy_tensors(others, self._others)

    def _reshard(self) -> None:
        """Reshard FSDP copies, which may expose gathered parameters after a forward pass."""
        for copy in self._copies:
            for module in copy.modules() if isinstance(copy, nn.Module) else ():
                if isinstance(module, FSDPModule):
                    module.reshard()


def _pruned_weights(model: nn.Module) -> list[Tensor]:
    """Return the masked weights that `torch.nn.utils.prune` has cached in the last forward pass.

    Further pruning ranks these rather than the parameters, so they must hold the mean too.
    """
    cached = [
        vars(module).get(name.removesuffix("_mask"))
        for module in model.modules()
        for name, _ in module.named_buffers(recurse=False)
        if name.endswith("_mask")
    ]
    return [each for each in cached if isinstance(each, Tensor) and not each.is_inference()]


def _tensors_of(copy: Copy) -> list[Tensor]:
    """List the floating-point tensors of a module or an iterable of tensors."""
    if isinstance(copy, nn.Module):
        tensors = [*copy.parameters(), *float_buffers(copy).values()]
    else:
        tensors = [copy] if isinstance(copy, Tensor) or not isinstance(copy, Iterable) else [*copy]
    for tensor in tensors:
        if not isinstance(tensor, Tensor):
            raise UserError(
                "a copy of the model must be a module or a list of tensors, such as"
                f" ema.shadow_params; got {type(tensor).__name__}"
            )
    return [tensor for tensor in tensors if tensor.is_floating_point()]
