"""The gradient of a model that FSDP shards, whose processes may use different parameters."""

from typing import cast

import torch
from torch import Tensor
from torch.distributed.fsdp import FSDPModule

from decentral.engines.cluster.sharded_model import ShardedModel
from decentral.training.model.module_gradient import ModuleGradient


class ShardedGradient(ModuleGradient):
    """Computes this process's shard of the mean gradient of a `ShardedModel`."""

    def _watch_parameters(self) -> None:
        """Watch the gathered copy of each parameter, which FSDP creates in its first pass."""
        module, watch = self._model.module, self._usage.watch
        shards = zip(self.layout.shapes, self._module.parameters, strict=True)
        pending = dict(enumerate(shards))

        def after_gather() -> None:
            for index, (name, shard) in [*pending.items()] if torch.is_grad_enabled() else ():
                gathered = module.get_parameter(name)
                if gathered is not shard and gathered.requires_grad:
                    watch(index, gathered)
                    del pending[index]

        assert isinstance(self._model, ShardedModel), "only FSDP gathers parameters"
        self._model.after_gather.append(after_gather)
        # Otherwise FSDP pairs the processes' gradients by their order.
        cast(FSDPModule, module).set_reduce_scatter_unused_params(True)

    def _gradient(self, step: int) -> Tensor:
        loss = super()._gradient(step)
        module = self._model.module
        if self._model.paused and isinstance(module, FSDPModule):
            module.reshard()  # a pass without any gradient leaves the parameters gathered
        return loss

    def _find_unused(self, bucket: slice) -> None:
        """Mark the parameters that none of the worker's processes has used."""
        super()._find_unused(bucket)
        unused = self.reduction.unused
        counts = self.value.new_ones(self._all.stop, dtype=torch.float32)
        if unused is not None:
            counts.copy_(torch.from_numpy(~unused))
        self._model.sum_shards(counts)
        if unused is not None:  # reading the counts waits for the GPU
            unused &= counts.cpu().numpy() == 0
