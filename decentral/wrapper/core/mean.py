"""Temporarily replaces a worker's model by the mean of all workers.

Besides the trained parameters, the mean covers what the loop itself changes: frozen parameters,
such as those of a momentum teacher, buffers that it has added, and copies outside the model, such
as a moving average of the weights.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from decentral.errors import UserError
from decentral.tasks.compiled import plain_name
from decentral.training.model.flat_model import copy_tensors, local
from decentral.wrapper.core.model import UserModel, fingerprints, float_buffers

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
        """Return the mean of all workers' models, as flat tensors.

        Args:
            local: This worker's model, from `copy_model`.
            with_copies: Whether the caller will also average copies of the model, such as an EMA.
        """
        ...

    def means_of_different(self, tensors: Sequence[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
        """Average those of `tensors` that differ between workers, without modifying them.

        Returns:
            The tensors that differ, and the local shard of the mean of each.
        """
        ...


class Mean:
    """Sets the model to the mean of all workers until `undo`. All workers must create one.

    `strategy` computes the mean. `copies` are further modules or tensors to average, such as an
    EMA.
    """

    @torch.no_grad()
    def __init__(self, strategy: ModelAverager, copies: Sequence[Copy] = ()):
        self.strategy = strategy
        self._copies = copies
        self._reshard()
        outside = [tensor for copy in copies for tensor in _tensors_of(copy)]
        self._local = strategy.copy_model()
        flat = strategy.mean_model(self._local, with_copies=bool(copies))
        added = self._added_buffers()
        trained = {*map(id, strategy.model.named.values())}
        outside += [*added.values(), *_pruned_weights(strategy.model.module)]
        others = {id(t): t for t in (*strategy.model.frozen, *outside) if id(t) not in trained}
        self._others, means = strategy.means_of_different([*others.values()])
        self._check_pruning_masks(added)
        self._local_others = self._copy_others()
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
        """Replace the mean in the model by the values that this worker had before averaging.

        Args:
            keep_modified: If True, tensors that were modified after averaging keep their values.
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
        """Put this worker's own values back into the model for a block, then restore the mean.

        If `keep_modified` is True, tensors that were modified after averaging keep their values.
        """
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

    def _added_buffers(self) -> dict[str, Tensor]:
        """Return the floating-point buffers that were added after `wrap`, sorted by name.

        Raises:
            UserError: If their names, shapes or dtypes differ between workers.
        """
        model = self.strategy.model
        known = {*map(id, model.buffer_tensors())}
        buffers = sorted(float_buffers(model.module).items())
        added = {name: buffer for name, buffer in buffers if id(buffer) not in known}
        listed = ", ".join(f"{plain_name(n)} {[*b.shape]} {b.dtype}" for n, b in added.items())
        digest = [*hashlib.sha256(listed.encode()).digest()]
        signature = torch.tensor(digest, dtype=torch.float32, device=model.parameters.device)
        different, _ = self.strategy.means_of_different([signature])
        if different:
            raise UserError(
                "all workers must have the same buffers, but they have added different ones after"
                f" wrap; this worker has added {listed or 'none'}. Add them on all workers, or"
                " register a worker's own buffer with persistent=False"
            )
        return added

    def _check_pruning_masks(self, added: dict[str, Tensor]) -> None:
        """Raise UserError if a mask of `torch.nn.utils.prune` in `added` differs on a worker."""
        different = {*map(id, self._others)}
        parameters = dict(self.strategy.model.module.named_parameters(remove_duplicate=False))
        for name, buffer in added.items():
            if id(buffer) in different and name.removesuffix("_mask") + "_orig" in parameters:
                raise UserError(
                    f"all workers must prune the same weights, but {name} differs between them;"
                    " prune the mean model: inside averaged(), or in a trainer's hook for the end"
                    " of an epoch"
                )

    def _copy_others(self) -> list[Tensor]:
        """Clone the local shards of the extra averaged tensors, such as those of an EMA."""
        return [local(tensor).detach().clone() for tensor in self._others]

    @torch.no_grad()
    def _set(self, flat: Sequence[Tensor], others: Sequence[Tensor]) -> None:
        """Write `flat` into the model, and `others` into the extra tensors, such as an EMA."""
        self._reshard()
        self.strategy.set_model(flat)
        copy_tensors(others, self._others)
        torch.clear_autocast_cache()  # it holds casts of the previous weights

    def _reshard(self) -> None:
        """Call FSDP's `reshard` on the user's copies of the model, such as an EMA."""
        for copy in self._copies:
            for module in copy.modules() if isinstance(copy, nn.Module) else ():
                if isinstance(module, FSDPModule):
                    module.reshard()


def _pruned_weights(model: nn.Module) -> list[Tensor]:
    """Return the masked weights that `torch.nn.utils.prune` has cached in the last forward pass.

    They need averaging too, because further pruning reads them instead of the parameters.
    """
    cached = [
        vars(module).get(name.removesuffix("_mask"))
        for module in model.modules()
        for name, _ in module.named_buffers(recurse=False)
        if name.endswith("_mask")
    ]
    return [each for each in cached if isinstance(each, Tensor) and not each.is_inference()]


def _tensors_of(copy: Copy) -> list[Tensor]:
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
