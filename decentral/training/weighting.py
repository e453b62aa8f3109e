"""Global averages with unequal weights: by the workers' samples, and of a drawn share of them.

Both are the rules of FedAvg (McMahan et al. 2017, arXiv 1602.05629). `Replica` takes its means
through a `Weighting`, and the simulated clock asks `Participation` who works. Methods whose
averages cannot be weighted, such as gossip, scale each worker's step instead: see `scaled_step`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

from decentral.counter_random import hash64
from decentral.network.comm import Comm, PendingMean, accumulation_dtype

_STREAM = int.from_bytes(b"drawn", "little")


@dataclass(frozen=True)
class Participation:
    """In each round of `period` steps, a `share` of the workers is drawn. The others are idle."""

    share: float
    period: int
    seed: int

    def count(self, workers: int) -> int:
        """How many of so many workers are drawn: at least one."""
        return max(1, round(self.share * workers))

    def drawn(self, step: int, members: Sequence[int]) -> np.ndarray:
        """Which of the workers `members` train in `step`, bool [n]."""
        return _drawn(self.seed, step // self.period, tuple(members), self.count(len(members)))


@lru_cache(maxsize=4)
def _drawn(seed: int, number: int, members: tuple[int, ...], count: int) -> np.ndarray:
    """The workers with the smallest random bits: a draw without replacement."""
    bits = hash64(_STREAM, seed, number, torch.tensor(members)).numpy()
    drawn = np.zeros(len(members), dtype=bool)
    drawn[np.argsort(bits)[:count]] = True
    return drawn


class Weighting:
    """The weights of a replica's workers in the means of all `members`.

    workers: the numbers of the replica's own, int64 [...].
    samples: how many each member has; None for equal weights.
    """

    def __init__(
        self,
        members: Sequence[int],
        workers: Tensor,
        samples: Sequence[int] | None,
        participation: Participation | None,
    ):
        self._members, self._participation = tuple(members), participation
        self._rows, self._device = np.searchsorted(members, workers.cpu().numpy()), workers.device
        sizes = np.ones(len(members)) if samples is None else np.array(samples, dtype=float)
        self._weights = self._own(sizes / sizes.mean())

    def activity(self, step: int) -> Tensor | None:
        """0 for workers that are idle in `step`, and n / m for the m drawn ones, float64 [...]. So
        the mean of all workers' products with it is that of the drawn ones. None if all train."""
        if self._participation is None:
            return None
        drawn = self._participation.drawn(step, self._members)
        return self._own(drawn / drawn.mean())

    @property
    def sample_weights(self) -> Tensor:
        """The weights if all workers take part, float64 [...]. Their mean over the members is 1."""
        return self._weights

    def weights(self, step: int) -> Tensor:
        """Return the averaging weights at `step`, float64 [...]."""
        activity = self.activity(step)
        return self._weights if activity is None else self._weights * activity

    def start_mean(
        self,
        comm: Comm,
        v: Tensor,
        step: int,
        counted: bool = True,
        of_group: bool = False,
        include_idle: bool = False,
    ) -> PendingMean:
        """Start `Comm.start_mean` with the weights of `step`, or with `sample_weights` if
        `include_idle` is set.

        With participation, it counts as an all-reduce of the m drawn workers and a server. These
        are 2 m messages, as FedAvg's papers count them.
        """
        among = None
        if self._participation is not None:
            among = min(comm.n, self._participation.count(comm.n) + 1)
        weights = self._weights if include_idle else self.weights(step)
        return start_weighted_mean(comm, v, weights, step, counted, of_group, among)

    def _own(self, of_members: np.ndarray) -> Tensor:
        return torch.as_tensor(of_members[self._rows], device=self._device)


def scaled_step(x: Tensor, step: Callable[[], object], scale: Tensor) -> None:
    """Call `step`, and multiply the change that it makes to x, [..., D], by `scale`, [..., 1].

    For SGD this is the same as scaling the loss. Adaptive optimizers such as Adam normalize a
    scaled gradient, so that only scaling their step has an effect.
    """
    before = x.clone()
    step()
    x.sub_(before).mul_(scale).add_(before)


def start_weighted_mean(
    comm: Comm,
    v: Tensor,
    weights: Tensor,
    step: int,
    counted: bool = True,
    of_group: bool = False,
    among: int | None = None,
) -> PendingMean:
    """Start sum_j w_j v_j / sum_j w_j, for v [..., *] and `weights` [...].

    Each worker sends its weight too, so the sums are right if one is left out. If no worker with a
    weight is left, each keeps its own v.
    """
    own = v.reshape(*weights.shape, -1)
    weight = weights.to(accumulation_dtype(v.dtype)).unsqueeze(-1)
    message = torch.cat([own, torch.ones_like(weight)], dim=-1).mul_(weight)
    pending = comm.start_mean(message, step, counted, of_group, among)

    def finish(into: Tensor | None = None) -> Tensor:
        sums = pending()
        mean, total = sums[..., :-1] / sums[..., -1:], sums[..., -1:]
        if (total == 0).any():
            mean = torch.where(total == 0, own, mean)
        mean = mean.reshape(*mean.shape[:-1], *v.shape[weights.dim() :]).to(v.dtype)
        return mean if into is None else into.copy_(mean)

    return finish
