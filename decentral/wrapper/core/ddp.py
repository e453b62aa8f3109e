"""Restricts DistributedDataParallel (DDP) to one worker, because the method averages across them.

A DDP module that spans several workers is turned off if each worker is one process. Otherwise it is
restricted to the processes of its worker. A DDP module within one worker is left unchanged.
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
    """The DDP modules that average the gradients of `model` over several workers.

    A DDP module may be the model itself, a submodule, a wrapper around the model, or the result of
    `replicate`. Nothing is modified until `confine` is called.

    Raises:
        UserError: If a DDP or FSDP module cannot be restricted to one worker.
    """

    def __init__(self, model: nn.Module, replica_groups: ReplicaGroups):
        self._model = model
        self._replica_groups = replica_groups
        self._all: list[DistributedDataParallel] = []  # including those within one worker
        self._ddp_modules: list[DistributedDataParallel] = []
        if len(replica_groups.local_ranks) == dist.get_world_size():
            return
        for module in model.modules():
            if isinstance(module, FullyShardedDataParallel) and self._spans_workers(module):
                raise UserError(
                    f"FullyShardedDataParallel shards the model over the ranks {_ranks(module)},"
                    " which are several workers; use fully_shard, with the processes of one worker"
                )
        self._all = _find_ddp_modules(model)
        self._ddp_modules = [ddp for ddp in self._all if self._spans_workers(ddp)]
        self.check()

    def is_in_no_sync(self) -> bool:
        """Return whether the loop is inside the `no_sync` context of a DDP module."""
        return not all(ddp.require_backward_grad_sync for ddp in self._all)

    def confine(self, averages_gradients: bool) -> None:
        """Stop all DDP modules from averaging across workers. All processes must call this.

        Args:
            averages_gradients: Whether the method averages gradients in some steps. If so, DDP's
                flag stays on, so that `no_sync` can be detected. Otherwise it is turned off, which
                saves work in each forward pass.
        """
        for module in self._model.modules():
            if isinstance(module, Replicated):
                state: Any = replicate.state(module)
                if not state.has_initialized:  # `replicate` creates its DDP on the first forward
                    state.lazy_init()
                    self._all.append(state._ddp)
                    self._ddp_modules += [state._ddp] if self._spans_workers(state._ddp) else []
        self.check()
        for ddp in self._ddp_modules:
            if (
                self._replica_groups.local_group is None
                or len(self._replica_groups.local_ranks) == 1
            ):
                turn_off(ddp)
                set_existing(ddp, require_backward_grad_sync=averages_gradients)
            else:
                ddp._update_process_group(self._replica_groups.local_group)

    def check(self) -> None:
        """Raise UserError if a DDP module uses a feature that cannot be restricted to one worker.

        A training loop can enable such features after `wrap`, so every step calls this method.
        """
        worker_ranks = self._replica_groups.local_ranks
        for ddp in self._ddp_modules:
            if not {*worker_ranks} <= {*_ranks(ddp)}:
                raise UserError(
                    f"DistributedDataParallel averages over the ranks {_ranks(ddp)}, which are"
                    " several workers; give it the processes of one worker alone"
                )
            if ddp._delay_all_reduce_params:
                raise UserError(
                    "workers do not average gradients by DistributedDataParallel, but with"
                    " delay_all_reduce_named_params it would still do so; remove that argument"
                )
            if hook := ddp._get_ddp_logging_data().get("comm_hook"):  # built-in ones too
                remedy = "remove it. To send fewer bits, use a method with bits or a wire format"
                if len(worker_ranks) > 1:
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

    def _spans_workers(self, module: DistributedDataParallel | FullyShardedDataParallel) -> bool:
        """Return whether the module's process group includes a rank outside this worker."""
        return not {*_ranks(module)} <= {*self._replica_groups.local_ranks}


def turn_off(model: DistributedDataParallel) -> None:
    """Permanently stop a DDP module from synchronizing gradients and buffers.

    Training loops and trainers set DDP's flags themselves, so this removes the hooks through which
    `backward` starts the all-reduce. The module keeps its class, for code that checks
    `type(model)`.
    """
    set_existing(model, require_forward_param_sync=False)
    set_existing(model, modules_buffers=[])  # the buffers that a forward pass would broadcast
    model._remove_autograd_hooks()
    for hook in model._accum_grad_hooks:  # of the reducer for compiled autograd
        hook.remove()
    if model.static_graph:  # its first backward pass has an all-reduce that needs no hook
        set_existing(model, _static_graph_delay_allreduce_enqueued=True)


def _find_ddp_modules(model: nn.Module) -> list[DistributedDataParallel]:
    """Find all DDP modules that hold parameters of the model.

    A module has no reference to its wrapper, so this searches the garbage collector's objects.
    """
    parameters = {id(parameter) for parameter in model.parameters()}
    # Use `type`, because isinstance raises for a proxy of a dead weak reference.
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
