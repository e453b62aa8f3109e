"""Averaging schedules: who averages with whom at step k.

Between two global averages a worker averages with nobody (Local SGD) or with its neighbours
(gossip); a schedule says at which steps everyone, or its group, averages instead. The coordinator
owns it: it asks `next_average`, runs the steps up to there, and tells the schedule what came.
"""

import math

import torch

from decentral.config.types import Chance, Count, Positive, PositiveInt
from decentral.counter_random import hash64, uniform_float

_COINS = int.from_bytes(b"coins", "little")  # apart from other uses of the same seed


class Schedule:
    """When everyone averages. `state` holds all that a checkpoint needs, as plain numbers.

    What is here is a schedule that never averages and watches nothing.
    """

    groups: int | None = None  # into how many groups the workers fall
    group_period: int | None = None  # every so many steps each group averages by itself
    averages = True  # whether there are global averages at all
    needs_loss = False  # whether `observe` uses the loss
    needs_plain_average = False  # whether `watch` must see the effect of averaging alone
    uses_lr = False  # whether the learning rate decides when everyone averages
    follows_lr = False  # whether the period comes from the learning rate, for steps ahead
    peak = 0  # the first step with the highest learning rate, if that is known beforehand
    seed = 0  # of the run

    def __init__(self) -> None:
        self.state: dict[str, float] = {}

    @property
    def period(self) -> int | None:
        """H in force; None where nobody averages globally, or not after so many steps."""
        return None

    def next_average(self, step: int) -> int | None:
        """The first step >= `step` that ends in a global average; None for never.

        Unless a schedule says otherwise, that is where (k+1) mod H = 0, k from 0.
        """
        return None if self.period is None else step + (-(step + 1)) % self.period

    def observe(self, step: int, loss: float, lr: float) -> None:
        """Step `step` ended in a global average; `loss` is the workers' mean since the last, `lr`
        the learning rate of the next step. Called with step -1 before the first step."""

    def next_watch(self, step: int) -> int | None:
        """The first step >= `step` after which `watch` is to be called; None for never."""
        return None

    def watch(self, step: int, consensus_distance: float, gradient_norm: float, lr: float) -> None:
        """What the workers saw at `step` without a message: an estimate of the consensus distance
        before their averaging, their gradients' norm (root mean square), and the step's lr."""


class Never(Schedule):
    """No global averages."""

    averages = False


class Every(Schedule):
    """A global average every `period` steps."""

    def __init__(self, period: PositiveInt):
        super().__init__()
        self._period = period

    @property
    def period(self) -> int:
        return self._period


class AtRandom(Schedule):
    """After each step, a global average with this `probability`.

    The coin depends only on the seed and the step, so it is the same for all workers.
    """

    def __init__(self, probability: Chance):
        super().__init__()
        self._probability = probability

    def next_average(self, step: int) -> int:
        block = math.ceil(2 / self._probability)  # most have an average
        while True:
            coins = uniform_float(hash64(_COINS, self.seed, torch.arange(step, step + block)))
            if len(heads := (coins <= self._probability).nonzero()):
                return step + int(heads[0])
            step += block


class Hierarchical(Every):
    """Each group of workers averages every `group_period` steps, everyone every `period` steps.

    The workers 0 .. n-1 fall into `groups` blocks of neighbouring numbers, their sizes equal or
    one apart; a block is meant to share a machine or a rack. H1 is `group_period`, H2 `period`,
    both counted as in `Every`; where they meet everyone averages. With one group the group's
    average is everyone's: a global average at every H1-th step.

    Lin et al. 2020, arXiv 1808.07217 (hierarchical local SGD).
    """

    def __init__(self, period: PositiveInt, group_period: PositiveInt, groups: PositiveInt):
        super().__init__(period)
        self.group_period, self.groups = group_period, groups


class ConsensusControl(Schedule):
    """A global average whenever the workers' models are too far apart.

    That is when the consensus distance passes a fraction of its critical value.

    Kong et al. 2021 (arXiv 2102.04828) show that gossip converges as fast as all-reduce while
    the consensus distance Xi stays below Gamma, Gamma^2 = ||grad f||^2 / (8 L^2) + gamma sigma^2
    / (n L) but for constants, L the smoothness. Where gamma is of the order of 1/L, as it is when
    training is at all fast, both terms are of the order of the local step: so, every `every`
    steps k,

        phi <- 3/4 phi + 1/4 sqrt((1/n) sum_i ||g_i||^2)        (the first norm is phi itself)
        Xi > fraction * gamma * phi:  everyone averages after step k + 1

    and `fraction` holds the constants that are not known. Xi is estimated without a message from
    how far the gossip moved the models at step k: Xi^2 = (n-1) / ||I - W||_F^2 (1/n) sum_i
    ||(W x)_i - x_i||^2, which is exact on the complete graph, right in expectation where the
    disagreement lies in no particular direction, and too small where it lies in W's slow ones.
    """

    needs_plain_average = True
    uses_lr = True

    def __init__(self, fraction: Positive = 1.0, every: PositiveInt = 4):
        super().__init__()
        self._fraction, self._every = fraction, every
        self.state = {"gradient_norm": math.nan, "average_at": -1}

    def next_average(self, step: int) -> int | None:
        planned = int(self.state["average_at"])
        return planned if planned >= step else None

    def next_watch(self, step: int) -> int:
        return step + (-(step + 1)) % self._every

    def watch(self, step: int, consensus_distance: float, gradient_norm: float, lr: float) -> None:
        known = self.state["gradient_norm"]
        smooth = gradient_norm if math.isnan(known) else 0.75 * known + 0.25 * gradient_norm
        self.state["gradient_norm"] = smooth
        if consensus_distance > self._fraction * lr * smooth:
            self.state["average_at"] = step + 1


class Adaptive(Schedule):
    """The period grows as the loss falls.

    Gossip-AGA: Chen et al. 2021, arXiv 2105.09080, section 5.

    With F the workers' mean training loss since the last global average, at a global average
    after step k:

        k < warmup:   F_init <- (F_init + F) / 2      (the first F is F_init itself)
        otherwise:    H <- ceil(F_init / F * H_init)

    The paper takes F at the last step alone; the mean over the period has less noise and costs
    no message either. `max_period` caps H; where F is not positive, or the formula not
    finite, H stays.
    """

    needs_loss = True

    def __init__(
        self,
        initial_period: PositiveInt = 4,
        warmup: Count = 100,
        max_period: PositiveInt | None = None,
    ):
        super().__init__()
        self.initial_period = initial_period
        self.warmup = warmup
        self.max_period = max_period
        self.state = {
            "period": initial_period,
            "last": -1,
            "initial_loss": math.nan,
        }

    @property
    def period(self) -> int:
        return int(self.state["period"])

    def next_average(self, step: int) -> int:
        return max(step, int(self.state["last"]) + self.period)

    def observe(self, step: int, loss: float, lr: float) -> None:
        if step < 0:
            return
        initial = self.state["initial_loss"]
        if math.isnan(initial):
            initial = loss
        if step < self.warmup:
            initial = (initial + loss) / 2
        elif loss > 0 and math.isfinite(initial / loss * self.initial_period):
            period = math.ceil(initial / loss * self.initial_period)
            self.state["period"] = max(1, min(period, self.max_period or period))
        self.state["initial_loss"] = initial
        self.state["last"] = step


class PostLocal(Schedule):
    """A global average at every step at first, and every `period` steps later.

    Post-local SGD: Lin et al. 2020, arXiv 1808.07217.

    It changes over at step `start`, or without one at the first decay of the learning rate: as soon
    as it is below the highest so far, so that a warm-up is no decay. From then on everyone averages
    where (k+1) mod H = 0.
    """

    uses_lr = True

    def __init__(self, period: PositiveInt, start: Count | None = None):
        super().__init__()
        self._long = period
        self._start = start
        self.state = {"local": 0, "highest_lr": 0.0}

    @property
    def period(self) -> int:
        return self._long if self.state["local"] else 1

    def observe(self, step: int, loss: float, lr: float) -> None:
        if self._start is not None:
            changes = step + 1 >= self._start
        else:
            changes = lr < self.state["highest_lr"]
        self.state["highest_lr"] = max(lr, self.state["highest_lr"])
        if changes:
            self.state["local"] = 1


class QuadraticRule(Schedule):
    """The period grows as the learning rate falls: H = max(base_period, floor((alpha / lr)^2)).

    QSR: set at each global average from the learning rate of the next step (Gu et al. 2024, arXiv
    2310.14423).

    While the learning rate warms up, H = H_base: for `warmup` steps, or by default until `peak` and
    as long as each global average finds it higher than ever before. After that it must not rise
    again: H is long by then, and the rise would be seen only after the next global average.
    """

    uses_lr = True
    follows_lr = True

    def __init__(self, base_period: PositiveInt, alpha: Positive, warmup: Count | None = None):
        super().__init__()
        self._base, self._alpha, self._warmup = base_period, alpha, warmup
        self.state = {"period": base_period, "last": -1, "highest_lr": 0.0}

    @property
    def period(self) -> int:
        return int(self.state["period"])

    def next_average(self, step: int) -> int:
        return max(step, int(self.state["last"]) + self.period)

    def observe(self, step: int, loss: float, lr: float) -> None:
        warms_up = step + 1 < (self.peak if self._warmup is None else self._warmup)
        if self._warmup is None and lr > self.state["highest_lr"]:
            self.state["highest_lr"], warms_up = lr, True
        self.state["last"] = step
        if warms_up:
            self.state["period"] = self._base
        elif lr > 0:
            self.state["period"] = max(self._base, math.floor((self._alpha / lr) ** 2))
