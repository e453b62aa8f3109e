"""The outer step of one fragment of the model, with or without a bucket.

theta is the fragment of the model that trains, phi that of the outer model, and Q a codec, which
quantizes or sparsifies the pseudo-gradient (compression.py):

    d     <- phi - theta                                  pseudo_gradient
    d     <- d + decay e                                  add_error_
    e     <- d - Q(d)
    phi   <- outer step along the mean of all Q(d)        outer_step
    theta <- a merge of theta and phi                     blend_, or with_progress

rules/outer_steps.py and sites/fragment.py decide when to do this and how to take the mean. Each
chooses its own fragments and merge. Checkpoints and buckets depend on the fragment boundaries, so
no way of cutting may change.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from decentral.training.interfaces import Outer


def cut_evenly(size: int, count: int) -> list[slice]:
    """Return `count` near-equal slices of a flat model of `size`, ignoring tensor boundaries."""
    return [slice(n * size // count, (n + 1) * size // count) for n in range(count)]


def cut_shard(sizes: Tensor, process: int, count: int) -> list[slice]:
    """Return the slices of a process's flat shard that lie in each of `cut_evenly`'s fragments.

    `sizes` holds the number of elements of each tensor in each process, [tensors, processes]. Each
    tensor is the concatenation of its shards. `count` is the number of fragments.
    """
    own = sizes[:, process]
    starts = sizes.flatten().cumsum(0).view_as(sizes)[:, process] - own  # in the whole flat model

    def own_before(place: int) -> int:
        return int((place - starts).clamp(min=0).minimum(own).sum())

    fragments = cut_evenly(int(sizes.sum()), count)
    return [slice(own_before(each.start), own_before(each.stop)) for each in fragments]


def cut_between_tensors(sizes: Sequence[int], count: int) -> list[slice]:
    """Split a flat model into at most `count` slices of similar size, at tensor boundaries.

    `sizes` holds the number of elements of each tensor.
    """
    total = sum(sizes)
    fragments = []
    begin = place = 0
    for size in sizes:
        place += size
        if place >= total * (len(fragments) + 1) / count:
            fragments.append(slice(begin, place))
            begin = place
    return fragments


def pseudo_gradient(phi: Tensor, theta: Tensor) -> Tensor:
    """Return phi - theta, the outer model minus the local model, as a new tensor [..., M]."""
    return phi - theta


def add_error_(d: Tensor, error: Tensor, decay: float = 1.0) -> None:
    """Apply error feedback in place: add `decay` times the last compression `error` to `d`."""
    d.add_(error, alpha=decay)


def outer_step(outer: Outer, state: dict[str, Tensor], mean: Tensor, lr: float) -> Tensor:
    """Take an outer step on one fragment, and return its new outer model phi.

    `mean` is the mean pseudo-gradient, and `lr` the local learning rate. The fragment's optimizer
    `state` is updated in place.
    """
    return outer.apply(state["outer_model"] - mean, state, lr)


def blend_(theta: Tensor, phi: Tensor, keep: float) -> None:
    """Blend the outer model `phi` into the local model `theta` in place (Streaming DiLoCo).

    theta <- keep theta + (1 - keep) phi
    """
    theta.mul_(keep).add_(phi.to(theta.device), alpha=1 - keep)


def with_progress(theta: Tensor, phi: Tensor, reference: Tensor, keep: float) -> Tensor:
    """Blend the outer model `phi` into the local model `theta`, keeping recent local progress.

    The progress is the change of `theta` since its earlier value `reference`.

    Returns:
        keep theta + (1 - keep) (phi + theta - reference), as a new tensor.
    """
    return torch.lerp(phi + (theta - reference), theta, keep)
