"""The mean of all workers in place of a worker's model, and the way back.

Besides what trains, that is what the loop itself changes: frozen parameters, such as those of a
momentum teacher, and copies outside the model, such as a moving average of the weights.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from decentral.errors import UserError
from decentral.training.flat_model import copy_tensors, local
from decentral.wrapper.model import averaged_buffers

if TYPE_CHECKING:
    from decentral.wrapper.strategy import Strategy

Copy = nn.Module | Iterable[Tensor]


class Mean:
    """Replaces the model and its `copies` by the mean of all workers. All must make one."""

    @torch.no_grad()
    def __init__(self, strategy: "Strategy", copies: Sequence[Copy] = ()):
        if copies:
            strategy.require("copies")
        self.strategy, self._copies = strategy, copies
        self._reshard()
        trained = {*map(id, strategy.model.named.values())}
        outside = [tensor for copy in copies for tensor in _tensors_of(copy)]
        others = {id(t): t for t in (*strategy.model.frozen, *outside) if id(t) not in trained}
        self._own = strategy.copy_model()
        flat = strategy.means_of(self._own, "copies" if copies else "averaged")
        self._others, means = strategy.means_of_different([*others.values()])
        self._own_others = self._copy_others()
        self._set(flat, means)

    def undo(self) -> None:
        """Give the worker its own values back."""
        self._set(self._own, self._own_others)

    @contextmanager
    def undone(self) -> Iterator[None]:
        """Inside, the worker has its own values. Afterwards it has the present ones again."""
        present = self.strategy.copy_model(), self._copy_others()
        self.undo()
        try:
            yield
        finally:
            self._set(*present)

    def _copy_others(self) -> list[Tensor]:
        return [local(tensor).detach().clone() for tensor in self._others]

    @torch.no_grad()
    def _set(self, flat: Sequence[Tensor], others: Sequence[Tensor]) -> None:
        self._reshard()
        self.strategy.set_model(flat)
        copy_tensors(others, self._others)

    def _reshard(self) -> None:
        """After a forward pass, FSDP may show gathered parameters in place of the shards."""
        for copy in self._copies:
            for module in copy.modules() if isinstance(copy, nn.Module) else ():
                if isinstance(module, FSDPModule):
                    module.reshard()


def _tensors_of(copy: Copy) -> list[Tensor]:
    """The float tensors of a copy."""
    if isinstance(copy, nn.Module):
        buffers = [module.get_buffer(name) for module, name in averaged_buffers(copy)]
        tensors = [*copy.parameters(), *buffers]
    else:
        tensors = [copy] if isinstance(copy, Tensor) or not isinstance(copy, Iterable) else [*copy]
    for tensor in tensors:
        if not isinstance(tensor, Tensor):
            raise UserError(
                "a copy of the model must be a module or a list of tensors, such as"
                f" ema.shadow_params; got {type(tensor).__name__}"
            )
    return [tensor for tensor in tensors if tensor.is_floating_point()]
