"""The schedules of global averages. core/schedules.py has the base class and the fixed period."""

import math

import torch

from decentral.core.schedules import Every, Schedule
from decentral.core.schedules import Never as Never
from decentral.utils.counter_random import hash64, uniform_float
from decentral.utils.numbers import Chance, Count, Positive, PositiveInt

# Keeps the draws independent of other uses of the same seed.
_COINS = int.from_bytes(b"coins", "little")


class AtRandom(Schedule):
    """After each step, a global average with this `probability`.

    The random draw depends only on the seed and the step, so it is the same for all workers.
    """

    def __init__(self, probability: Chance):
        super().__init__()
        self._probability = probability

    def next_average(self, step: int) -> int:
        """Return the first step >= `step` whose seeded random draw selects a global average."""
        block = math.ceil(2 / self._probability)  # most blocks of this length contain an average
        while True:
            coins = uniform_float(hash64(_COINS, self.seed, torch.arange(step, step + block)))
            if len(heads := (coins <= self._probability).nonzero()):
                return step + int(heads[0])
            step += block


class Hierarchical(Every):
    """Each group of workers averages every `group_period` steps, all workers every `period` steps.

    The workers 0 .. n-1 are split into `groups` blocks of consecutive ids, whose sizes differ by at
    most one. A block is meant to share a machine or a rack. Both periods are counted as in `Every`,
    and a step at which both end has a global average. With a single group, there is a global
    average every `group_period` steps.

    Source: Lin et al. 2020, arXiv 1808.07217 (hierarchical local SGD).
    """

    def __init__(self, period: PositiveInt, group_period: PositiveInt, groups: PositiveInt):
        super().__init__(period)
        self.group_period, self.groups = group_period, groups


class ConsensusControl(Schedule):
    """A global average whenever the workers' models are too far apart.

    Every `every` steps, at step k, the consensus distance Xi is compared with the length of a step:

        phi <- 3/4 phi + 1/4 sqrt((1/n) sum_i ||g_i||^2)        (phi starts as the first norm)
        Xi > fraction * gamma * phi:  all workers average after step k + 1

    Kong et al. 2021 (arXiv 2102.04828) show that gossip converges as fast as all-reduce while Xi
    stays below Gamma. Up to constants, Gamma^2 = ||grad f||^2 / (8 L^2) + gamma sigma^2 / (n L),
    where L is the smoothness. Fast training has gamma of the order of 1/L, and then both terms are
    of the order of the local step. `fraction` stands for the unknown constants.

    Xi is estimated without extra messages, from how far gossip moved the models at step k:

        Xi^2 = (n-1) / ||I - W||_F^2 (1/n) sum_i ||(W x)_i - x_i||^2

    This is exact on the complete graph, and unbiased if the disagreement has no preferred
    direction. It is too small if the disagreement lies in the directions that W mixes slowly.
    """

    needs_plain_average = True
    uses_lr = True

    def __init__(self, fraction: Positive = 1.0, every: PositiveInt = 4):
        super().__init__()
        self._fraction = fraction
        self._every = every
        self.state = {"gradient_norm": math.nan, "average_at": -1}

    def next_average(self, step: int) -> int | None:
        planned = int(self.state["average_at"])
        return planned if planned >= step else None

    def next_watch(self, step: int) -> int:
        return step + (-(step + 1)) % self._every

    def watch(self, step: int, consensus_distance: float, gradient_norm: float, lr: float) -> None:
        """Plan a global average for the next step if `consensus_distance` is too large.

        The threshold is `fraction` times `lr` times a moving average of `gradient_norm`.
        """
        previous = self.state["gradient_norm"]
        smooth = gradient_norm if math.isnan(previous) else 0.75 * previous + 0.25 * gradient_norm
        self.state["gradient_norm"] = smooth
        if consensus_distance > self._fraction * lr * smooth:
            self.state["average_at"] = step + 1


class Adaptive(Schedule):
    """The period grows as the loss falls.

    Let F be the workers' mean training loss since the last global average. At a global average
    after step k:

        k < warmup:   F_init <- (F_init + F) / 2      (F_init starts as the first F)
        otherwise:    H <- ceil(F_init / F * H_init)

    The paper uses the loss of the last step only. The mean over the period is less noisy, and also
    needs no extra message. `max_period` limits H. If F is not positive or the result is not finite,
    H is unchanged.

    Source: Gossip-AGA, Chen et al. 2021, arXiv 2105.09080, section 5.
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
        """Return the step one period after the last global average, but at least `step`."""
        return max(step, int(self.state["last"]) + self.period)

    def observe(self, step: int, loss: float, lr: float) -> None:
        """Update the period after the global average at `step`: it grows as `loss` falls.

        During warm-up, only the estimate of the initial loss is updated. `lr` is unused.
        """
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

    The switch happens at step `start`. By default it happens at the first decay of the learning
    rate, that is, when the rate falls below its maximum so far, so a warm-up does not trigger it.
    From then on, the steps k with (k + 1) mod H = 0 end in a global average.

    Source: Post-local SGD, Lin et al. 2020, arXiv 1808.07217.
    """

    uses_lr = True

    def __init__(self, period: PositiveInt, start: Count | None = None):
        super().__init__()
        self._long = period
        self._start = start
        self.state = {"local": 0, "highest_lr": 0.0}

    @property
    def period(self) -> int:
        """The number of steps between global averages: 1 until the switch to local SGD."""
        return self._long if self.state["local"] else 1

    def observe(self, step: int, loss: float, lr: float) -> None:
        """Switch from averaging at every step to local SGD, if the switch is due after `step`.

        It is due at step `start`, or without `start` when `lr` first decays. `loss` is unused.
        """
        if self._start is not None:
            switches = step + 1 >= self._start
        else:
            switches = lr < self.state["highest_lr"]
        self.state["highest_lr"] = max(lr, self.state["highest_lr"])
        if switches:
            self.state["local"] = 1


class QuadraticRule(Schedule):
    """The period grows as the learning rate falls: H = max(base_period, floor((alpha / lr)^2)).

    H is set at each global average, from the learning rate of the next step.

    During warm-up, H is `base_period`. Warm-up lasts `warmup` steps. By default it lasts until step
    `peak`, and for as long as the learning rate is at a new maximum at each global average. The
    rate must not rise again later: H is long by then, and the schedule would notice the rise only
    at the next global average.

    Source: QSR, Gu et al. 2024, arXiv 2310.14423.
    """

    uses_lr = True
    follows_lr = True

    def __init__(self, base_period: PositiveInt, alpha: Positive, warmup: Count | None = None):
        super().__init__()
        self._base = base_period
        self._alpha = alpha
        self._warmup = warmup
        self.state = {"period": base_period, "last": -1, "highest_lr": 0.0}

    @property
    def period(self) -> int:
        return int(self.state["period"])

    def next_average(self, step: int) -> int:
        """Return the step one period after the last global average, but at least `step`."""
        return max(step, int(self.state["last"]) + self.period)

    def observe(self, step: int, loss: float, lr: float) -> None:
        """Set the period to (alpha / lr)^2, rounded down, after the global average at `step`.

        The period is at least `base_period`, and equals it during warm-up. `loss` is unused.
        """
        warms_up = step + 1 < (self.peak if self._warmup is None else self._warmup)
        if self._warmup is None and lr > self.state["highest_lr"]:
            self.state["highest_lr"] = lr
            warms_up = True
        self.state["last"] = step
        if warms_up:
            self.state["period"] = self._base
        elif lr > 0:
            self.state["period"] = max(self._base, math.floor((self._alpha / lr) ** 2))
