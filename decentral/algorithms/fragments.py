"""The outer step of one fragment of the model, with or without a bucket.

theta is the fragment of the model that trains, phi that of the outer model, and Q a codec, which
quantizes or sparsifies the pseudo-gradient (compression.py):

    d     <- phi - theta                                  pseudo_gradient
    d     <- d + decay e                                  add_error_
    e     <- d - Q(d)                                     Encoded
    phi   <- outer step along the mean of all Q(d)        outer_step
    theta <- a merge of theta and phi                     blend_, or with_progress

outer_steps.py and sites/outer.py say when this happens and how the mean is taken. Each chooses its
cut into fragments and its merge. Checkpoints and buckets depend on the cut, so neither may change.
"""

from collections.abc import Sequence
from functools import cached_property

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.training.interfaces import Compressor, Outer


def cut_evenly(size: int, count: int) -> list[slice]:
    """Cut a flat model into `count` fragments of equal size, also through the middle of tensors."""
    return [slice(n * size // count, (n + 1) * size // count) for n in range(count)]


def cut_between_tensors(sizes: Sequence[int], count: int) -> list[slice]:
    """Cut a flat model into `count` fragments of similar size, between tensors of these sizes."""
    total, place, fragments, begin = sum(sizes), 0, [], 0
    for size in sizes:
        place += size
        if place >= total * (len(fragments) + 1) / count:
            fragments.append(slice(begin, place))
            begin = place
    return fragments


def pseudo_gradient(phi: Tensor, theta: Tensor) -> Tensor:
    """What the outer optimizer takes as a worker's gradient, as a new tensor [..., M]."""
    return phi - theta


def add_error_(d: Tensor, error: Tensor, decay: float = 1.0) -> None:
    """Error feedback: add to d what the codec has lost the last time, which is `Encoded.error`."""
    d.add_(error, alpha=decay)


class Encoded:
    """A pseudo-gradient d, [..., M], as a codec sends it. `message` is uint8 [..., B].

    key: random bits for the codec, [...].
    pieces: encode so many pieces of d, each by itself. Then `message` is [..., pieces, B].
    """

    def __init__(self, codec: Compressor, d: Tensor, key: Tensor, pieces: int | None = None):
        self._codec, self._d, self._pieces = codec, d, pieces
        if pieces is not None:
            d = pad(d, (0, -d.shape[-1] % pieces)).unflatten(-1, (pieces, -1))
        self.message = codec.encode(d, key)

    @cached_property
    def decoded(self) -> Tensor:
        """Q(d), which others read from the message. The message can be on its way meanwhile."""
        if self._pieces is None:
            return self._codec.decode(self.message, self._d)
        pieces = self._codec.decode(self.message, piece_of(self._d, self._pieces))
        return pieces.flatten(-2)[..., : self._d.shape[-1]]

    @property
    def error(self) -> Tensor:
        """What the codec has lost, d - Q(d), as a new tensor."""
        return self._d - self.decoded


def piece_of(d: Tensor, pieces: int) -> Tensor:
    """An empty tensor as long as one of so many pieces of d, which a codec needs to decode it."""
    return d.new_empty(-(-d.shape[-1] // pieces))


def outer_step(outer: Outer, state: dict[str, Tensor], mean: Tensor, lr: float) -> Tensor:
    """Step along the `mean` pseudo-gradient, change `state` in place, and return the new phi.

    state: the outer optimizer's, of this fragment. lr: the local learning rate.
    """
    return outer.apply(state["outer_model"] - mean, state, lr)


def blend_(theta: Tensor, phi: Tensor, keep: float) -> None:
    """Merge as Streaming DiLoCo does: theta <- keep theta + (1 - keep) phi."""
    theta.mul_(keep).add_(phi.to(theta.device), alpha=1 - keep)


def with_progress(theta: Tensor, phi: Tensor, reference: Tensor, keep: float) -> Tensor:
    """Merge so that what theta has learned since it was `reference` stays.

    Returns keep theta + (1 - keep) (phi + theta - reference).
    """
    return torch.lerp(phi + (theta - reference), theta, keep)
