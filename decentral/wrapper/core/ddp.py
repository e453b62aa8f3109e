"""Keeps DistributedDataParallel (DDP) inside a worker: between workers, the method averages.

A DDP over several workers is turned off if each worker is one process. If a worker has several
processes, it averages over these alone. A DDP that is inside one worker already stays as it is.
"""

import gc
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.distributed._composable.replicate import DDP as Replicated
from torch.distributed._composable.replicate import replicate
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.nn.parallel import DistributedDataParallel

from decentral.errors import UserError, set_existing
from decentral.wrapper.core.replica_groups import ReplicaGroups


class DataParallel:
    """Each DDP that averages the gradients of `model` over several workers.

    It may be the model, be inside it or around it, or come from `replicate`. Raises UserError if
    one cannot be kept inside a worker. Nothing changes before `confine`.
    """

    def __init__(self, model: nn.Module, replica_groups: ReplicaGroups):
        self._model, self._replica_groups = model, replica_groups
        self._found: list[DistributedDataParallel] = []
        if len(replica_groups.own) == dist.get_world_size():
            return
        for module in model.modules():
            if isinstance(module, FullyShardedDataParallel) and self._spans(module):
                raise UserError(
                    f"FullyShardedDataParallel shards the model over the ranks {_ranks(module)},"
                    " which are several workers; use fully_shard, with the processes of one worker"
                )
        self._found = [ddp for ddp in _all_of(model) if self._spans(ddp)]
        self.check()

    def confine(self) -> None:
        """Let no DDP average between workers from now on. All processes must call this."""
        for module in self._model.modules():
            if isinstance(module, Replicated):
                state: Any = replicate.state(module)
                if not state.has_initialized:  # it would make its DDP in the first forward pass
                    state.lazy_init()
                    self._found += [state._ddp] if self._spans(state._ddp) else []
        self.check()
        for ddp in self._found:
            if self._replica_groups.own_group is None or len(self._replica_groups.own) == 1:
                turn_off(ddp)
            else:
                ddp._update_process_group(self._replica_groups.own_group)

    def check(self) -> None:
        """Raise UserError if a DDP has what would be lost, or would still connect workers.

        A loop can add such things after `wrap`, so each step calls this.
        """
        own = self._replica_groups.own
        for ddp in self._found:
            if not {*own} <= {*_ranks(ddp)}:
                raise UserError(
                    f"DistributedDataParallel averages over the ranks {_ranks(ddp)}, which are"
                    " several workers; give it the processes of one worker alone"
                )
            if ddp._delay_all_reduce_params:
                raise UserError(
                    "workers do not average gradients by DistributedDataParallel, but with"
                    " delay_all_reduce_named_params it would go on doing so; remove that argument"
                )
            if hook := ddp._get_ddp_logging_data().get("comm_hook"):  # built-in ones too
                remedy = "remove it. To send fewer bits, use a method with bits or a wire format"
                if len(own) > 1:
                    remedy = "remove it, or give DDP and the hook the processes of one worker"
                raise UserError(
                    "workers do not average gradients by DistributedDataParallel, so it can have no"
                    f" communication hook between them, but it has {hook}; {remedy}"
                )
            if ddp._join_config.enable:
                raise UserError(
                    "the join of DistributedDataParallel would give all workers the model of one;"
                    " use `with optimizer.join():` in its place"
                )

    def _spans(self, module: DistributedDataParallel | FullyShardedDataParallel) -> bool:
        return not {*_ranks(module)} <= {*self._replica_groups.own}


def turn_off(model: DistributedDataParallel) -> None:
    """Let each process keep its own gradients and buffers, whatever sets DDP's flags later.

    Loops and trainers do set them. So this removes the hooks by which `backward` starts DDP's
    all-reduce. The object keeps its class, for code that asks for `type(model)`.
    """
    set_existing(model, require_backward_grad_sync=False, require_forward_param_sync=False)
    set_existing(model, modules_buffers=[])  # the buffers that a forward pass would broadcast
    model._remove_autograd_hooks()
    for hook in model._accum_grad_hooks:  # of the reducer for compiled autograd
        hook.remove()
    if model.static_graph:  # its first backward pass has an all-reduce that needs no hook
        set_existing(model, _static_graph_delay_allreduce_enqueued=True)


def _all_of(model: nn.Module) -> list[DistributedDataParallel]:
    """Each DDP that has parameters of the model. A model does not know what is around it."""
    parameters = {id(parameter) for parameter in model.parameters()}
    # By `type`, because isinstance fails for a weak reference to what is gone.
    alive = [each for each in gc.get_objects() if issubclass(type(each), DistributedDataParallel)]
    # gc.freeze() hides objects from that list.
    inside = [each for each in model.modules() if isinstance(each, DistributedDataParallel)]
    return [
        ddp
        for ddp in dict.fromkeys([*inside, *alive])
        if "_modules" in vars(ddp) and any(id(p) in parameters for p in ddp.parameters())
    ]


def _ranks(module: DistributedDataParallel | FullyShardedDataParallel) -> list[int]:
    group: Any = module.process_group
    return dist.get_process_group_ranks(group)
