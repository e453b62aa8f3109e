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
        """Return a copy of `buffers` to send, with masks (constants such as -inf) replaced by 0."""
        return torch.where(self._masks(buffers), 0, buffers)

    def result(self, buffers: Tensor, averaged: Tensor, n: int) -> Tensor:
        """Return the new value of `buffers`, given `averaged`, the mean of `n` workers' messages.

        Masks (constants such as -inf) and values that are equal on all workers stay unchanged.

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
        """Return the average of `buffers` over `n` workers, using the collective `mean`."""
        if not buffers.numel():
            return buffers
        return self.result(buffers, mean(self.message(buffers)), n)

    def apply_late_(self, buffers: Tensor, sent: Tensor, averaged: Tensor, n: int) -> None:
        """Add the effect of an average to `buffers`, which have changed since they were `sent`.

        An element that only the delay would make negative keeps its value: it may be a variance.
        """
        average = self.result(sent, averaged.to(sent.dtype), n)
        new = with_change(average, sent, buffers)
        overshoots = (new < 0) & (average >= 0) & (buffers >= 0)
        buffers.copy_(torch.where(overshoots, buffers, new))

    def mean(self, buffers: Tensor, mean: Mean, n: int) -> Tensor:
        """Return the mean of `buffers` over `n` workers, ignoring masks (constants such as -inf).

        Each element is averaged over the workers on which it is not a mask. This can take two calls
        of the collective `mean`, so use it only where traffic is not counted.
        """
        if self._initial is None:
            return self.average(buffers, mean, n)
        share = mean((~self._masks(buffers)).to(buffers.dtype))
        averaged = mean(self.message(buffers)) / share
        return torch.where(
            (share == 0) | _equal_on_all_workers(buffers, averaged, n), buffers, averaged
        )

    def _masks(self, buffers: Tensor) -> Tensor:
        """Return which elements still hold a non-finite or huge initial value, such as -inf.

        The result is a bool tensor that broadcasts against `buffers`.
        """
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
    """Return which elements of `buffers` are equal on all `n` workers, as a bool tensor.

    The simulator compares the workers directly. A single worker infers equality if the mean,
    `averaged`, differs from its local value by no more than the rounding error of the sum.
    """
    if buffers.dim() > 1:
        return (buffers == buffers[:1]).all(dim=0)
    sum_eps = torch.finfo(torch.promote_types(buffers.dtype, torch.float32)).eps
    rounding = n * sum_eps + 2 * torch.finfo(buffers.dtype).eps
    return buffers.isfinite() & ((averaged - buffers).abs() <= rounding * buffers.abs())
