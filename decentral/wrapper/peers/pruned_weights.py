"""Keeps pruned weights at zero under `bits`, if the loop masks their gradients.

A codec spreads its error over all numbers of a row, so it would let such weights grow back.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from decentral.network.codecs.chunks import looks_pruned
from decentral.training.model.flat_model import local
from decentral.wrapper.core.model import UserModel


class PrunedWeights:
    """The zeros of the pruned matrices of a worker that averages its model with others."""

    def __init__(self, model: UserModel):
        self._model = model
        self._zeros: dict[Tensor, Tensor] = {}
        self._has_trained: dict[Tensor, Tensor] = {}  # bool scalars

    def find(self) -> None:
        """Take the zeros of each matrix that looks pruned as its mask."""
        parameters = self._model.named.values()
        self._zeros = {p: local(p) == 0 for p in parameters if looks_pruned(local(p))}

    @contextmanager
    def kept(self) -> Iterator[None]:
        """Restore the zeros after the block writes a mean, if the loop trains only other weights.

        A matrix that this worker has never trained may have no mask, and be trained by others.
        """
        for parameter, zeros in self._zeros.items():
            has_moved = local(parameter).logical_and(zeros).any()
            zeros &= ~(has_moved | _has_gradient_at(parameter, zeros))
            trains = _has_gradient_at(parameter, ~zeros)
            self._has_trained[parameter] = trains | self._has_trained.get(parameter, False)
        yield
        for parameter, zeros in self._zeros.items():
            local(parameter).masked_fill_(zeros & self._has_trained[parameter], 0)


def masked_on_all(
    pruned: Sequence[Tensor], mean_of_all: Callable[[Tensor], Tensor]
) -> dict[Tensor, Tensor]:
    """Return where the exact mean gradient of each `pruned` parameter is known to be zero.

    That is where its weights are zero, if no worker has a gradient for any of those. All workers
    must have equal weights, and call this function together.
    """
    if not pruned:
        return {}
    zeros = {parameter: local(parameter) == 0 for parameter in pruned}
    trains = torch.stack([_has_gradient_at(*pair) for pair in zeros.items()])
    shares = mean_of_all(trains.float())
    return {p: zeros[p] & (share == 0) for p, share in zip(pruned, shares, strict=True)}


def _has_gradient_at(parameter: Tensor, zeros: Tensor) -> Tensor:
    """Return a bool scalar: whether the gradient of `parameter` is nonzero at any of `zeros`."""
    if parameter.grad is None:
        return zeros.new_zeros(())
    return local(parameter.grad).to_dense().logical_and(zeros).any()
