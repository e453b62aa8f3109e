"""Averages float buffers, so that values that are equal on all workers stay bitwise unchanged.

In floating point, the mean of ten ones is not 1, and a mask that contains -inf has no defined mean
or difference. Every average of buffers goes through `BufferAverages`, in both engines and in
`wrap`.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from decentral.errors import UserError

Mean = Callable[[Tensor], Tensor]  # maps a message to its average, which broadcasts against it


class BufferAverages:
    """Averages the buffers of one worker, [B], or of all simulated workers, [n, B].

    Args:
        initial: The buffers before training. Values that are not finite, or so large that a sum
            would overflow, are treated as masks. They are sent as 0 as long as they are unchanged.
    """

    def __init__(self, initial: Tensor):
        first = initial if initial.dim() == 1 else initial[0]
        self._is_mask = ~(first.abs() < torch.finfo(first.dtype).max / 2)
        self._initial = first.clone() if self._is_mask.any() else None

    def message(self, buffers: Tensor) -> Tensor:
        """Return the message for `buffers`: a new tensor in which masks are replaced by 0."""
        return torch.where(self._masks(buffers), 0, buffers)

    def result(self, buffers: Tensor, averaged: Tensor, n: int) -> Tensor:
        """Return the new value of `buffers`, given the average of the messages of `n` workers.

        Raises:
            UserError: If a value is still a mask on this worker, but no longer on another one.
        """
        masks = self._masks(buffers)
        if self._initial is not None and (masks & (averaged != 0)).any():
            raise UserError(
                "a buffer has no average, because it is infinite on some workers and not on others;"
                " let it start with a finite value, or set buffers=local",
                "buffers",
            )
        return torch.where(masks | _equal_on_all_workers(buffers, averaged, n), buffers, averaged)

    def average(self, buffers: Tensor, mean: Mean, n: int) -> Tensor:
        """Return the new value of `buffers` after averaging with `mean` over `n` workers."""
        if not buffers.numel():
            return buffers
        return self.result(buffers, mean(self.message(buffers)), n)

    def mean(self, buffers: Tensor, mean: Mean, n: int) -> Tensor:
        """Average like `average`, for a global mean whose traffic is not counted.

        Such a mean can afford a second message, which is used to exclude, for each value, the
        workers on which it is still a mask.
        """
        if self._initial is None:
            return self.average(buffers, mean, n)
        share = mean((~self._masks(buffers)).to(buffers.dtype))
        averaged = mean(self.message(buffers)) / share
        return torch.where(
            (share == 0) | _equal_on_all_workers(buffers, averaged, n), buffers, averaged
        )

    def _masks(self, buffers: Tensor) -> Tensor:
        """Return which values are masks, as a bool tensor that broadcasts against `buffers`."""
        if self._initial is None:
            return buffers.new_zeros((), dtype=torch.bool)
        return self._is_mask & (
            (buffers == self._initial) | self._initial.isnan() & buffers.isnan()
        )


def with_change(now: Tensor, before: Tensor, after: Tensor) -> Tensor:
    """Return `now + (after - before)`, with special cases for non-finite values.

    Where `before` is infinite and has changed, the result is `after`. Where `before` is NaN, the
    result is `now`.
    """
    changed = torch.where(before.isinf(), after, now + (after - before))
    return torch.where((after == before) | before.isnan(), now, changed)


def _equal_on_all_workers(buffers: Tensor, averaged: Tensor, n: int) -> Tensor:
    """Return which values are equal on all workers.

    The simulator compares them directly. A single worker infers equality if the average differs
    from its local value by no more than the rounding error of a sum of `n` terms.
    """
    if buffers.dim() > 1:
        return (buffers == buffers[:1]).all(dim=0)
    sum_eps = torch.finfo(torch.promote_types(buffers.dtype, torch.float32)).eps
    rounding = n * sum_eps + 2 * torch.finfo(buffers.dtype).eps
    return buffers.isfinite() & ((averaged - buffers).abs() <= rounding * buffers.abs())
