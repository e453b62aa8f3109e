"""A model that the processes of one worker share by FSDP."""

from collections.abc import Callable
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.tensor import DTensor

from decentral.states import copy_to_host
from decentral.training.flat_model import FlatModel, copy_tensors
from decentral.training.module_copies import cast_module

T = TypeVar("T")


class ShardedModel(FlatModel):
    """A FlatModel of which `x` is the shard of this process. The default process group shares it.

    All its processes must call the methods, in the same order.
    """

    def __init__(self, module: nn.Module, dtype: torch.dtype, device: str = "cpu"):
        cast_module(module, dtype).to(device)
        mesh = init_device_mesh(device, (dist.get_world_size(),))
        # The blocks of a deep model one by one, so that only one of them is complete at a time.
        for part in reversed([*module.modules()]):
            if isinstance(part, nn.ModuleList):
                for block in part:
                    if _is_closed(block, module):
                        fully_shard(block, mesh=mesh)
        self._whole = fully_shard(module, mesh=mesh)
        super().__init__(module, dtype, device)
        self.takes_vmap = False

    def __call__(
        self,
        parameters: dict[str, Tensor],
        buffers: dict[str, Tensor],
        function: Callable[[nn.Module], T],
    ) -> T:
        self._fill(parameters, buffers)
        try:
            return function(self.module)
        finally:
            self._whole.reshard()  # or the next forward pass would use these parameters

    def state_dict(self, x: Tensor, buffers: Tensor, counters: dict[str, Tensor]) -> dict[str, Any]:
        """The whole module's state_dict on the first process; nothing on the others."""
        self._fill(self.parameters.views(x), self.buffers.views(buffers))
        state = {}
        for name, value in self.module.state_dict().items():
            whole = value.full_tensor() if isinstance(value, DTensor) else value
            if dist.get_rank() == 0:
                state[name] = copy_to_host(whole)
        return state

    def sum_shards(self, values: Tensor) -> Tensor:
        dist.all_reduce(values)
        return values

    def _fill(self, parameters: dict[str, Tensor], buffers: dict[str, Tensor]) -> None:
        module = self.module
        own = [module.get_parameter(name) for name in parameters]
        copy_tensors(
            [*parameters.values(), *buffers.values()],
            [*own, *(module.get_buffer(name) for name in buffers)],
        )


def _is_closed(block: nn.Module, whole: nn.Module) -> bool:
    """Whether FSDP can complete a block by itself, and has not been told so yet.

    The block needs a forward pass, and parameters that nothing outside of it uses.
    """
    if isinstance(block, FSDPModule) or type(block).forward is nn.Module.forward:
        return False
    return _used_beside(block, whole).isdisjoint(block.parameters())


def _used_beside(block: nn.Module, whole: nn.Module) -> set[nn.Parameter]:
    """The parameters that `whole` has outside of `block`."""
    if whole is block:
        return set()
    return {*whole.parameters(recurse=False)}.union(
        *(_used_beside(block, part) for part in whole.children())
    )
