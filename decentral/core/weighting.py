"""Weighted global averages: by the workers' numbers of samples, and with partial participation.

Both follow FedAvg (McMahan et al. 2017, arXiv 1602.05629). `Replica` computes its means through a
`Weighting`, and the simulated clock asks `Participation` which workers are active. Methods whose
averages cannot be weighted, such as gossip, scale each worker's step instead: see `scaled_step`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

from decentral.core.comm import Comm, PendingMean, accumulation_dtype, all_finite
from decentral.utils.counter_random import hash64

_STREAM = int.from_bytes(b"drawn", "little")


@dataclass(frozen=True)
class Participation:
    """Draws a fraction `share` of the workers for each round of `period` steps. The rest idle.

    If `steps` is given, worker i trains only in the first `steps[i]` steps of a round.
    """

    share: float
    period: int
    seed: int
    steps: tuple[int, ...] | None = None

    def count(self, workers: int) -> int:
        """Return how many of the `workers` train in each round, which is at least 1."""
        return max(1, round(self.share * workers))

    def drawn(self, step: int, members: Sequence[int]) -> np.ndarray:
        """Return which of `members` take part in the round of `step`, bool [n]."""
        return _drawn(self.seed, step // self.period, tuple(members), self.count(len(members)))

    def trains(self, step: int, members: Sequence[int]) -> np.ndarray:
        """Return which of `members` train in `step`, bool [n]."""
        drawn = self.drawn(step, members)
        return (
            drawn
            if self.steps is None
            else drawn & (step % self.period < np.take(self.steps, members))
        )


@lru_cache(maxsize=4)
def _drawn(seed: int, number: int, members: tuple[int, ...], count: int) -> np.ndarray:
    """Return a bool mask of the `count` members that are sampled to train in round `number`."""
    bits = hash64(_STREAM, seed, number, torch.tensor(members)).numpy()
    drawn = np.zeros(len(members), dtype=bool)
    drawn[np.argsort(bits)[:count]] = True
    return drawn


class Weighting:
    """The weights of a replica's workers in means over all members.

    Args:
        members: The indices of all present workers, in ascending order.
        workers: The indices of the replica's workers, int64 [...].
        samples: The number of samples of each member, or None for equal weights.
        participation: Draws the active workers of each round, or None if all are active.

    Attributes:
        sample_weights: Each worker's samples divided by the mean over all members, float64 [...].
    """

    def __init__(
        self,
        members: Sequence[int],
        workers: Tensor,
        samples: Sequence[int] | None,
        participation: Participation | None,
    ):
        self._members = tuple(members)
        self._participation = participation
        self._rows = np.searchsorted(members, workers.cpu().numpy())
        self._device = workers.device
        sizes = np.ones(len(members)) if samples is None else np.array(samples, dtype=float)
        self.member_weights = sizes / sizes.mean()
        self.sample_weights = self._select_local(self.member_weights)

    def activity(self, step: int) -> Tensor | None:
        """Return per-worker weights that restrict a mean over all workers to the active workers.

        The weight, float64 [...], is 0 if the worker is idle in `step`, and n / m if it is one of
        the m active workers out of n. Returns None without partial participation.
        """
        if self._participation is None:
            return None
        drawn = self._participation.drawn(step, self._members)
        return self._select_local(drawn / drawn.mean())

    def loss_weights(self, step: int) -> Tensor | None:
        """Return the `activity`, or 1 for workers that train in `step` if their steps differ."""
        participation = self._participation
        if participation is None or participation.steps is None:
            return self.activity(step)
        return self._select_local(participation.trains(step, self._members).astype(float))

    def weights(self, step: int) -> Tensor:
        """Return the averaging weights at `step`, float64 [...]."""
        activity = self.activity(step)
        return self.sample_weights if activity is None else self.sample_weights * activity

    def shares(self, step: int) -> Tensor:
        """Return the `weights` at `step`, scaled to a mean of 1 over all workers."""
        weights = self.member_weights
        if self._participation is not None:
            weights = weights * self._participation.drawn(step, self._members)
        return self._select_local(weights / weights.mean())

    def start_mean(
        self,
        comm: Comm,
        v: Tensor,
        step: int,
        counted: bool = True,
        of_group: bool = False,
        include_idle: bool = False,
    ) -> PendingMean:
        """Start a weighted average of `v`, and return a function that waits for the result.

        Workers that are idle in `step` have weight 0, unless `include_idle` is set. `counted` says
        whether the traffic is counted. `of_group` averages only within each group of workers.

        With partial participation, the traffic is counted as an all-reduce of the m active workers
        and a server. That is 2 m messages, as in the FedAvg papers.
        """
        among = None
        if self._participation is not None:
            among = min(comm.n, self._participation.count(comm.n) + 1)
        weights = self.sample_weights if include_idle else self.weights(step)
        return start_weighted_mean(comm, v, weights, step, counted, of_group, among)

    def _select_local(self, values: np.ndarray) -> Tensor:
        """Select this process's workers from `values`, which has one entry per present worker."""
        return torch.as_tensor(values[self._rows], device=self._device)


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
    """Start computing the workers' weighted mean, sum_j w_j v_j / sum_j w_j.

    Each worker also sends its weight, so the result stays correct if a worker is excluded. If the
    remaining weights are all zero, each worker keeps its local `v`.

    Args:
        comm: The communicator.
        v: The values to average. In the simulator, the first dimension indexes the workers.
        weights: One weight per worker.
        step: The current step.
        counted: Whether the traffic is added to `bytes_sent`.
        of_group: Whether to average only within each group of workers.
        among: The number of workers to assume when counting the traffic. Defaults to all.

    Returns:
        A function that waits for the mean and returns it.
    """
    flat = v.reshape(*weights.shape, -1)
    weight = weights.to(accumulation_dtype(v.dtype)).unsqueeze(-1)
    message = None if of_group else _sum_of_active(flat, weight)
    if message is None:
        message = torch.cat([flat, torch.ones_like(weight)], dim=-1).mul_(weight)
    pending = comm.start_mean(message, step, counted, of_group, among)

    def finish(into: Tensor | None = None) -> Tensor:
        sums = pending()
        mean, total = sums[..., :-1] / sums[..., -1:], sums[..., -1:]
        if (total == 0).any():
            mean = torch.where(total == 0, flat, mean)
        mean = mean.reshape(*mean.shape[:-1], *v.shape[weights.dim() :]).to(v.dtype)
        return mean if into is None else into.copy_(mean)

    return finish


def _sum_of_active(flat: Tensor, weight: Tensor) -> Tensor | None:
    """Return the sum of the stacked workers' messages, [1, D + 1], without reading idle rows.

    Return None if no worker is idle, or if the exchange has to exclude one that is not finite.
    """
    if flat.dim() == 1 or weight.all():
        return None
    rows = weight.flatten().nonzero().flatten()
    total = flat[rows].to(weight.dtype).mul_(weight[rows]).sum(0)
    return torch.cat([total, weight.sum(0)]).unsqueeze(0) if all_finite(total) else None
