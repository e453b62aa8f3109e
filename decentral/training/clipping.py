"""Scales down what one worker changes far more than the others."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from decentral.network.comm import Comm
from decentral.training.flat_model import Layout

BROKEN = 1e3  # data alone does not do this


class Clipping:
    """For each tensor of the model, a change whose norm is more than `limit` times the median of
    all workers is scaled down to the median.

    All workers tell each other these norms before an average. So one whose memory is broken does
    not spoil the model of the others. If it is more than BROKEN times the median, the change counts
    as not finite: the worker is left out, and its optimizer starts from the state of the others.
    """

    def __init__(self, limit: float, layout: Layout):
        self._limit, self._layout = limit, layout

    def __call__(self, change: Tensor, start: int, comm: Comm, step: int) -> None:
        """Scale `change`, [..., M], in place. It is of the flat model from place `start` on."""
        norms = self._norms(change, start)
        self._scale(change, start, norms, comm.start_gather(norms, step)())

    def together(self, changes: Sequence[Tensor], start: int) -> None:
        """Scale the changes of all workers, [M] each, in place."""
        norms = torch.stack([self._norms(change, start) for change in changes])
        for change, own in zip(changes, norms, strict=True):
            self._scale(change, start, own, norms)

    def _parts(self, change: Tensor, start: int) -> Sequence[Tensor]:
        return change.split(self._layout.sizes(start, start + change.shape[-1]), dim=-1)

    def _norms(self, change: Tensor, start: int) -> Tensor:
        """Of each tensor, [..., T]."""
        parts = self._parts(change, start)
        return torch.stack([torch.linalg.vector_norm(part, dim=-1) for part in parts], dim=-1)

    def _scale(self, change: Tensor, start: int, norms: Tensor, of_all: Tensor) -> None:
        factors = self.factors(norms, of_all)
        for part, factor in zip(self._parts(change, start), factors.unbind(-1), strict=True):
            part.mul_(factor.unsqueeze(-1))

    def factors(self, norms: Tensor, of_all: Tensor) -> Tensor:
        """By what to scale tensors with these norms, [..., T]; NaN for one that is broken.

        of_all: the norms of all workers, [..., n, T].
        """
        median = of_all.nanmedian(dim=-2).values
        factors = torch.where((norms > self._limit * median) & (median > 0), median / norms, 1)
        factors[factors < 1 / BROKEN] = math.nan
        return factors

    # For a change that comes in pieces, each [M] from place `start` on.

    @property
    def tensors(self) -> int:
        """How many tensors of the model have numbers."""
        return len(self._layout.sizes(0, self._layout.size))

    def squares(self, piece: Tensor, start: int) -> Tensor:
        """The squared norm of what a piece has of each tensor, float64 [tensors]."""
        own, first = self._norms(piece.double(), start).square(), self._tensor_at(start)
        return torch.nn.functional.pad(own, (first, self.tensors - first - len(own)))

    def scaled(self, piece: Tensor, start: int, factors: Sequence[float]) -> Tensor:
        """A copy of a piece, in which each tensor of the model is scaled by its factor."""
        pairs = zip(self._parts(piece, start), factors[self._tensor_at(start) :], strict=False)
        return torch.cat([part * factor for part, factor in pairs])

    def _tensor_at(self, place: int) -> int:
        return len(self._layout.sizes(0, place + 1)) - 1
