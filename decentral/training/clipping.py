"""Scales down a worker's update if it is far larger than the updates of the other workers."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from decentral.core.comm import Comm
from decentral.core.layout import Layout
from decentral.core.norms import norm

BROKEN_RATIO = 1e3  # differences in the data alone do not cause this ratio to the median norm


class Clipping:
    """Clips a worker's update, tensor by tensor, if its norm exceeds `limit` times the median.

    The median is over all workers, and the update is scaled down to it. `layout` locates the
    tensors in the flat model. Clipping before an average keeps a worker with corrupted memory from
    spoiling the others' model. A change of more than BROKEN_RATIO times the median is treated as
    non-finite: the worker is excluded, and its optimizer restarts from the state of the others.
    """

    def __init__(self, limit: float, layout: Layout):
        self._limit = limit
        self._layout = layout

    def __call__(self, change: Tensor, start: int, comm: Comm, step: int) -> None:
        """Gather all workers' update norms, and scale down the outliers in `change`, in place.

        `change`, [..., M], is an update of the flat model that begins at index `start`.
        """
        norms = self._norms(change, start)
        self._scale(change, start, norms, comm.start_gather(norms, step)())

    def together(self, changes: Sequence[Tensor], start: int) -> None:
        """Clip the updates of all workers in place, without communication.

        `changes` has one tensor [M] per worker, which begins at index `start` of the flat model.
        """
        norms = torch.stack([self._norms(change, start) for change in changes])
        for change, local_norms in zip(changes, norms, strict=True):
            self._scale(change, start, local_norms, norms)

    def _parts(self, change: Tensor, start: int) -> Sequence[Tensor]:
        """Split `change`, which begins at index `start` of the flat model, at tensor boundaries."""
        return change.split(self._layout.sizes(start, start + change.shape[-1]), dim=-1)

    def _norms(self, change: Tensor, start: int) -> Tensor:
        """Return the norm of `change` within each model tensor that it covers, [..., T].

        `change` begins at index `start` of the flat model.
        """
        parts = self._parts(change, start)
        return torch.stack([norm(part) for part in parts], dim=-1).to(change.dtype)

    def _scale(self, change: Tensor, start: int, norms: Tensor, all_norms: Tensor) -> None:
        """Multiply each tensor's part of `change` by its clipping factor, in place.

        `change` begins at index `start` of the flat model. The factors follow from the per-tensor
        norms of this worker, `norms`, and of all workers, `all_norms`.
        """
        factors = self.factors(norms, all_norms)
        for part, factor in zip(self._parts(change, start), factors.unbind(-1), strict=True):
            part.mul_(factor.unsqueeze(-1))

    def factors(self, norms: Tensor, all_norms: Tensor) -> Tensor:
        """Return the scale factor of each tensor, [..., T], or NaN if its change is corrupted.

        Args:
            norms: The norms of the local changes, [..., T].
            all_norms: The norms of all workers, [..., n, T].
        """
        median = all_norms.nanmedian(dim=-2).values
        factors = torch.where((norms > self._limit * median) & (median > 0), median / norms, 1)
        factors[factors < 1 / BROKEN_RATIO] = math.nan
        return factors

    # The following methods handle a change in pieces, each [M] and beginning at index `start`.

    @property
    def tensors(self) -> int:
        """The number of non-empty tensors in the model."""
        return len(self._layout.sizes(0, self._layout.size))

    def squares(self, piece: Tensor, start: int) -> Tensor:
        """Return the squared norm of `piece` within each model tensor, float64 [tensors].

        `piece` is part of an update, from index `start` of the flat model. The result is 0 for
        tensors that it does not overlap.
        """
        squares = self._norms(piece.double(), start).square()
        first = self._tensor_at(start)
        return torch.nn.functional.pad(squares, (first, self.tensors - first - len(squares)))

    def scaled(self, piece: Tensor, start: int, factors: Sequence[float]) -> Tensor:
        """Return a copy of `piece`, scaled by `factors`, which has one entry per model tensor.

        `piece` is part of an update, from index `start` of the flat model.
        """
        pairs = zip(self._parts(piece, start), factors[self._tensor_at(start) :], strict=False)
        return torch.cat([part * factor for part, factor in pairs])

    def _tensor_at(self, place: int) -> int:
        """Return the index of the model tensor that contains element `place` of the flat model."""
        return len(self._layout.sizes(0, place + 1)) - 1
