"""The exponential moving average (EMA) of a worker's model, for the config key `ema`.

    ema <- ema + (1 - decay) (x - ema)

This is linear, so the mean of the workers' EMAs is the EMA of their mean model. Workers therefore
exchange their EMAs only for an evaluation, and when a worker joins or is repaired. A resume
with fewer workers requires the checkpoint files of the workers that leave.
"""

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor

from decentral.core.comm import BLOCK_BYTES, accumulation_dtype
from decentral.core.extensions import Extension
from decentral.core.replica import Replica
from decentral.core.segment import Segment

MIN_BLOCK_SIZE = 2**10  # per worker; many stacked workers would otherwise get very short rows
STATE_KEYS = "ema", "ema_buffers", "ema_weight"


class Ema(Extension):
    """The moving average of parameters `x`, [..., D], and float `buffers`, [..., B].

    As in torch's `AveragedModel`, the first update is a copy.

    Args:
        x: The parameters, which the caller trains in place.
        buffers: The float buffers, likewise.
        decay: The share of the average that an update keeps.
        warmup: Whether the decay at step k is min(decay, (1 + k) / (10 + k)).

    Attributes:
        x: The average of the parameters, in float32 at least.
        buffers: The average of the buffers, likewise.
        weight: The moving average of the worker's weight in the mean model, float64 [..., 1]. The
            workers' EMAs have these weights in their mean.
    """

    def __init__(self, x: Tensor, buffers: Tensor, decay: float, warmup: bool = False):
        self._model = x, buffers
        self._decay = decay
        self._warmup = warmup
        dtype = accumulation_dtype(x.dtype)
        self.x = x.to(dtype, copy=True)
        self.buffers = buffers.to(dtype, copy=True)
        self.weight = x.new_ones(*x.shape[:-1], 1, dtype=torch.float64)

    def after_step(self, replica: Replica, segment: Segment, step: int) -> None:
        self.update(step, None if replica.weighting is None else replica.weighting.shares(step))

    def update(self, step: int, weight: Tensor | None = None) -> None:
        """Add the model after the step with index `step`. Values that are not finite are skipped.

        `weight`, [...], is the worker's weight in this step's mean model. The default is 1.
        """
        decay = min(self._decay, (1 + step) / (10 + step)) if self._warmup else self._decay
        share = 1.0 if step == 0 else 1 - decay
        rate: Tensor | float = share
        if weight is not None:
            weight = weight.unsqueeze(-1)
            self.weight.lerp_(weight, share)
            rate = (share * weight / self.weight).nan_to_num_().to(self.x.dtype)
        x, buffers = self._model
        _move_(self.x, x, rate)
        if buffers.numel():
            # A buffer such as a running minimum may begin as an infinity.
            self.buffers.copy_(torch.where(self.buffers.isfinite(), self.buffers, buffers))
            _move_(self.buffers, buffers, rate)

    def state_dict(self) -> dict[str, Tensor]:
        """Return the entries for the replica's state. The tensors are not copied."""
        return dict(zip(STATE_KEYS, (self.x, self.buffers, self.weight), strict=True))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, tensor in self.state_dict().items():
            tensor.copy_(state[name])


def plan_merges(
    source: int, sources: Collection[int], stored: Collection[int]
) -> list[tuple[int, float]]:
    """Return the EMAs to merge into that of `source`, if only `sources` of the `stored` resume.

    The workers that leave are divided evenly among those that resume, so one of them may be split.
    Each resulting EMA then stands for the same number of stored workers, which preserves the mean.

    Returns:
        The id of each stored worker to merge, in order, with its `share` for `merged_state`.
    """
    leaving = sorted({*stored} - {*sources})
    # Each stored worker consists of `parts` parts, and each source takes len(leaving) further ones.
    parts = len(sources)
    start = sorted(sources).index(source) * len(leaving)
    stop = start + len(leaving)
    total = parts
    merges = []
    for index, worker in enumerate(leaving):
        taken = min(stop, (index + 1) * parts) - max(start, index * parts)
        if taken > 0:
            total += taken
            merges.append((worker, taken / total))
    return merges


def merged_state(
    own: Mapping[str, Any], other: Mapping[str, Any], share: float
) -> dict[str, Tensor]:
    """Return the `Ema.state_dict` of the mean of two workers' EMAs, where `other` has `share`."""
    weight = own["ema_weight"].lerp(other["ema_weight"], share)
    rate = (share * other["ema_weight"] / weight).nan_to_num_().to(own["ema"].dtype)
    merged = {"ema_weight": weight}
    for name in "ema", "ema_buffers":
        merged[name] = own[name].clone()
        _move_(merged[name], other[name], rate)
    return merged


def _move_(average: Tensor, values: Tensor, rate: Tensor | float) -> None:
    """Move `average` towards the finite `values`, in blocks, so that it needs little memory."""
    workers = average.shape[:-1].numel()
    size = max(MIN_BLOCK_SIZE, BLOCK_BYTES[average.device.type] // average.itemsize // workers)
    for block, target in zip(average.split(size, -1), values.split(size, -1), strict=True):
        block += (target - block).nan_to_num_(0.0, 0.0, 0.0).mul_(rate)
