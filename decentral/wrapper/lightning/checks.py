"""Rejects settings of Lightning's Trainer with which the workers would train incorrectly."""

from collections.abc import Sequence
from typing import Any

import torch.distributed as dist
from torch import nn

from decentral.errors import UserError, require_attribute
from decentral.wrapper.optimizer import AveragingOptimizer
from decentral.wrapper.peers.skipped_steps import only_averages_models


def is_a(obj: Any, name: str) -> bool:
    """Return whether `obj` is an instance of a class called `name`.

    Comparing names works for both `lightning.pytorch` and `pytorch_lightning`.
    """
    return any(kind.__name__ == name for kind in type(obj).__mro__)


def check_trainer(trainer: Any, is_site: bool) -> None:
    """Raise UserError if the Trainer's strategy, callbacks or validation are unsupported.

    `is_site` says whether the trainer is a site, which exchanges models through a bucket.
    """
    strategy = trainer.strategy
    name = type(strategy).__name__
    if is_a(strategy, "SingleDeviceStrategy") and not is_a(strategy, "SingleDeviceXLAStrategy"):
        if not is_site:
            raise UserError(
                'Average needs the processes of strategy="ddp", but this Trainer has one device;'
                ' set strategy="ddp", devices and num_nodes, or leave the callback out'
            )
    elif not is_a(strategy, "DDPStrategy") or any(
        is_a(strategy, other) for other in ("DeepSpeedStrategy", "XLAStrategy")
    ):
        raise UserError(
            f'Average needs strategy="ddp", but the Trainer has {name}; for a model that needs'
            " several GPUs, use decentral.wrap with fully_shard in a custom training loop"
        )
    hook_settings = ("_ddp_comm_state", "_ddp_comm_hook") if is_a(strategy, "DDPStrategy") else ()
    if any(require_attribute(strategy, setting) for setting in hook_settings):
        raise UserError(
            "workers do not average gradients by DDP, so it can have no communication hook; remove"
            " ddp_comm_hook and ddp_comm_state from DDPStrategy"
        )
    has_timed_validation = require_attribute(trainer, "_val_check_time_interval") is not None
    if has_timed_validation and not is_site:
        raise UserError(
            "all workers must validate after the same step, but each would follow its own clock;"
            " give a number of batches",
            "val_check_interval",
        )
    if sum(is_a(callback, "Average") for callback in trainer.callbacks) > 1:
        raise UserError("the Trainer has several Average callbacks; keep only one")
    if any(is_a(callback, "StochasticWeightAveraging") for callback in trainer.callbacks):
        raise UserError(
            "StochasticWeightAveraging would end with the average of one worker; use the callback"
            " WeightAveraging, whose model gets the mean of all"
        )
    if is_site and any(is_a(callback, "ModelPruning") for callback in trainer.callbacks):
        raise UserError(
            "sites cannot agree on which weights ModelPruning removes; prune the model before the"
            " run, or after it"
        )


def check_optimizers(trainer: Any, module: Any) -> None:
    """Raise UserError if the user has already called `wrap` on an optimizer.

    Also raise it if `module` combines manual optimization with DDP's `static_graph`.
    """
    if any(isinstance(optimizer, AveragingOptimizer) for optimizer in trainer.optimizers):
        raise UserError("Average wraps the optimizer itself; remove wrap from configure_optimizers")
    if not module.automatic_optimization and getattr(trainer.model, "static_graph", False):
        raise UserError(
            "with manual optimization and static_graph, Lightning itself starts an all-reduce of"
            " the gradients; remove static_graph from DDPStrategy"
        )


def check_wrapped(optimizer: AveragingOptimizer, module: nn.Module, optimizers: int) -> None:
    """Raise UserError if a SyncBatchNorm spans workers, or the method needs a single optimizer.

    Several `optimizers` require a method that averages only models, not gradients.
    """
    check_batch_norms(module, optimizer.strategy.replica_groups.local_ranks)
    peers = optimizer.peers
    if optimizers > 1 and peers is not None and not only_averages_models(peers.algorithm):
        raise UserError(
            "with several optimizers, workers can only average models after the steps of a batch,"
            " but this method needs their gradients; use diloco, local_sgd or gossip_pga"
        )


def check_batch_norms(module: nn.Module, worker_ranks: Sequence[int]) -> None:
    """Raise UserError if a SyncBatchNorm communicates beyond the ranks of this worker."""
    for layer in module.modules():
        if isinstance(layer, nn.SyncBatchNorm):
            ranks = dist.get_process_group_ranks(layer.process_group or dist.group.WORLD)
            if not {*ranks} <= {*worker_ranks}:
                raise UserError(
                    f"SyncBatchNorm would connect the ranks {ranks} in every step, which are"
                    " several workers; remove sync_batchnorm. The method averages the statistics"
                )
