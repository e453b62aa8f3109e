"""A model that is sharded with FSDP over the processes of one worker."""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.tensor import DTensor

from decentral.training.model.flat_model import FlatModel, copy_tensors, distinct_values, local
from decentral.training.model.module_copies import cast_module, frozen_base


class ShardedModel(FlatModel):
    """A `FlatModel` sharded over the default process group; `x` holds this process's shard.

    All processes must call the methods in the same order.

    Attributes:
        after_gather: Functions to call in each pass, once a block's parameters are gathered.
    """

    has_collective_passes = True

    def __init__(
        self,
        module: nn.Module,
        dtype: torch.dtype,
        device: str = "cpu",
        autocast: str | None = None,
    ):
        # The whole model may not fit on the device. `fully_shard` moves one block at a time.
        cast_module(module, dtype, frozen_base(module, autocast))
        mesh = init_device_mesh(device, (dist.get_world_size(),))
        # Shard the blocks of a deep model separately, so that only one is gathered at a time.
        for part in reversed([*module.modules()]):
            if isinstance(part, nn.ModuleList):
                for block in part:
                    if _can_shard_separately(block, module):
                        fully_shard(block, mesh=mesh)
        self._root = fully_shard(module, mesh=mesh)
        super().__init__(module, dtype, device, autocast)
        self.takes_vmap = False
        self.after_gather: list[Callable[[], None]] = []
        uncompiled: Any = torch.compiler.disable
        for unit in module.modules():
            if isinstance(unit, FSDPModule):
                unit.register_forward_pre_hook(uncompiled(partial(_call_all, self.after_gather)))
                _keep_changes_of_frozen(unit)

    def __call__[T](
        self,
        parameters: dict[str, Tensor],
        buffers: dict[str, Tensor],
        function: Callable[[nn.Module], T],
    ) -> T:
        self._fill(parameters, buffers)
        try:
            with self._forgetting_caches():
                return function(self.module)
        finally:
            self._root.reshard()  # otherwise the next forward pass would reuse these parameters

    def state_entries(
        self, x: Tensor, buffers: Tensor, counters: dict[str, Tensor]
    ) -> Iterator[tuple[list[str], Any]]:
        """Yield each value of the full state_dict with its names, gathering one tensor at a time.

        `x` and `buffers` are this process's flat parameter shard and buffers. The result has the
        module's own counters. Only the first process yields the values that are not sharded. These
        come last, because their sizes may differ between processes, which must gather together.
        """
        self._fill(self.parameters.views(x), self.buffers.views(buffers))
        unsharded = []
        for names, value in distinct_values(self.module.state_dict(keep_vars=True)):
            if isinstance(value, DTensor):
                if given := counters.keys() & {*names}:  # a shard of the mean teacher
                    value = cast(DTensor, value.clone())
                    local(value).copy_(counters[given.pop()])
                yield names, value.full_tensor()
            else:
                unsharded.append((names, value))
        if dist.get_rank() == 0:
            yield from unsharded
            yield from distinct_values(self._unsaved(self.buffers.views(buffers)))

    def sum_shards(self, values: Tensor) -> Tensor:
        """Sum `values` in place over the processes that share the model, and return it."""
        dist.all_reduce(values)
        return values

    def _fill(self, parameters: dict[str, Tensor], buffers: dict[str, Tensor]) -> None:
        module = self.module
        self._root.reshard()  # a direct call of the module leaves its parameters gathered
        buffers = {name: value for name, value in buffers.items() if name not in self.caches}
        targets = [module.get_parameter(name) for name in parameters]
        copy_tensors(
            [*parameters.values(), *buffers.values()],
            [*targets, *(module.get_buffer(name) for name in buffers)],
        )


def _call_all(functions: Sequence[Callable[[], None]], *_: object) -> None:
    for function in functions:
        function()


def _keep_changes_of_frozen(unit: nn.Module) -> None:
    """Copy the frozen parameters back to their shards after each training pass of an FSDP `unit`.

    The pass works on gathered copies, so FSDP would discard the update of a momentum teacher.
    """
    shards = {name: p for name, p in unit.named_parameters() if not p.requires_grad}
    gathered: list[tuple[Tensor, Tensor, Tensor]] = []  # a shard, its copy, and the copy's memory

    def before_pass(*_: object) -> None:
        gathered.clear()
        for name, shard in shards.items() if unit.training else ():
            if (parameter := unit.get_parameter(name)) is not shard:
                gathered.append((shard, parameter, parameter.data))

    def after_pass(*_: object) -> None:
        for shard, parameter, memory in gathered:
            if parameter.data_ptr() != memory.data_ptr():  # FSDP gathers into the old memory
                parameter.data = memory.copy_(parameter)
            rows = math.ceil(len(memory) / dist.get_world_size())  # as `torch.chunk` divides them
            local(shard).data.copy_(memory[dist.get_rank() * rows :][:rows])
        gathered.clear()

    if shards:
        uncompiled: Any = torch.compiler.disable
        unit.register_forward_pre_hook(uncompiled(before_pass))
        unit.register_forward_hook(uncompiled(after_pass), prepend=True)


def _can_shard_separately(block: nn.Module, root: nn.Module) -> bool:
    """Return whether `block` can be its own FSDP unit and is not one yet.

    The block must define a forward pass, and share no parameter with the rest of `root`.
    """
    if isinstance(block, FSDPModule) or type(block).forward is nn.Module.forward:
        return False
    return _parameters_outside(block, root).isdisjoint(block.parameters())


def _parameters_outside(block: nn.Module, root: nn.Module) -> set[nn.Parameter]:
    if root is block:
        return set()
    return {*root.parameters(recurse=False)}.union(
        *(_parameters_outside(block, part) for part in root.children())
    )
