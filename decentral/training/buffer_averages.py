"""Averages float buffers so that what all workers have alike keeps its bits.

A mean of ten ones is not 1 in floating point, and a mask with -inf has no mean or difference at
all. Every average of buffers goes through `BufferAverages`, in both engines and in `wrap`.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from decentral.errors import UserError

Mean = Callable[[Tensor], Tensor]  # a message to its average, which broadcasts against it


class BufferAverages:
    """For the buffers of one worker, [B], or of all simulated workers, [n, B].

    initial: the buffers before training. Those of their values that are infinite, or so large that
        a sum overflows, are masks. As long as they stay so, they are sent as 0.
    """

    def __init__(self, initial: Tensor):
        first = initial if initial.dim() == 1 else initial[0]
        self._is_mask = ~(first.abs() < torch.finfo(first.dtype).max / 2)
        self._initial = first.clone() if self._is_mask.any() else None

    def message(self, buffers: Tensor) -> Tensor:
        """What a worker sends of its buffers, as a new tensor."""
        return torch.where(self._masks(buffers), 0, buffers)

    def result(self, buffers: Tensor, averaged: Tensor, n: int) -> Tensor:
        """The new value of `buffers`, if `averaged` is the average of the messages of n workers.

        Raises UserError if a value is still a mask here, and no longer on another worker.
        """
        masks = self._masks(buffers)
        if self._initial is not None and (masks & (averaged != 0)).any():
            raise UserError(
                "a buffer has no average, because it is infinite on some workers and not on others;"
                " let it start with a finite value, or set local",
                "buffers",
            )
        return torch.where(masks | _are_alike(buffers, averaged, n), buffers, averaged)

    def average(self, buffers: Tensor, mean: Mean, n: int) -> Tensor:
        """The new value of `buffers` after an exchange with n workers."""
        if not buffers.numel():
            return buffers
        return self.result(buffers, mean(self.message(buffers)), n)

    def mean(self, buffers: Tensor, mean: Mean, n: int) -> Tensor:
        """As `average`, for a mean of all workers whose bytes do not count.

        It can afford a second message, so workers that still have a mask are left out there.
        """
        if self._initial is None:
            return self.average(buffers, mean, n)
        share = mean((~self._masks(buffers)).to(buffers.dtype))
        averaged = mean(self.message(buffers)) / share
        return torch.where((share == 0) | _are_alike(buffers, averaged, n), buffers, averaged)

    def _masks(self, buffers: Tensor) -> Tensor:
        """Which values are masks, as a tensor that broadcasts against `buffers`."""
        if self._initial is None:
            return buffers.new_zeros((), dtype=torch.bool)
        return self._is_mask & (
            (buffers == self._initial) | self._initial.isnan() & buffers.isnan()
        )


def with_change(now: Tensor, before: Tensor, after: Tensor) -> Tensor:
    """`now` plus the change from `before` to `after`, also where these are not finite.

    A value that was infinite takes the one after. Of a value that was NaN, no change is kept.
    """
    changed = torch.where(before.isinf(), after, now + (after - before))
    return torch.where((after == before) | before.isnan(), now, changed)


def _are_alike(buffers: Tensor, averaged: Tensor, n: int) -> Tensor:
    """Which values all workers have alike.

    The simulator can compare them. A single worker knows it from an average that differs from its
    own value by no more than the rounding of n terms.
    """
    if buffers.dim() > 1:
        return (buffers == buffers[:1]).all(dim=0)
    of_sum = torch.finfo(torch.promote_types(buffers.dtype, torch.float32)).eps
    rounding = n * of_sum + 2 * torch.finfo(buffers.dtype).eps
    return buffers.isfinite() & ((averaged - buffers).abs() <= rounding * buffers.abs())
