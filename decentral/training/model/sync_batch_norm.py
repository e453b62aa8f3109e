"""Lets a model with SyncBatchNorm train on workers, each of which normalizes its own batch.

torch's layer acts as BatchNorm without a process group, as in the simulator. On Ray it spans the
GPUs of one worker. But it refuses CPU tensors as soon as a process group exists.
"""

from torch import nn


class _OnCpu(nn.SyncBatchNorm):
    forward = nn.BatchNorm1d.forward  # pyright: ignore[reportAssignmentType]


def trains_sync_batch_norm(model: nn.Module) -> bool:
    return any(isinstance(layer, nn.SyncBatchNorm) and layer.training for layer in model.modules())


def allow_on_cpu_(model: nn.Module) -> None:
    """Make each SyncBatchNorm of `model` compute what BatchNorm does."""
    for layer in model.modules():
        if type(layer) is nn.SyncBatchNorm:
            layer.__class__ = _OnCpu
