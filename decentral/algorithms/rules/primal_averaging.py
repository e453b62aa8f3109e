"""DPA: a fast model takes large steps, and its slow average is the result."""

import torch

from decentral.core.comm import Averaging
from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule


class PrimalAveraging(StepRule):
    """Workers train a fast model y, and x is its slow average. Gradients are taken between them.

        z     = b y + (1 - b) x
        y_new = W (y - gamma (beta u + g(z)))
        u     <- mu u + (1 - mu) (y - y_new) / gamma
        x     <- W ((1 - a) x + a y_new),    y = x and u = 0 at first

    x is the model that is evaluated. a falls exponentially from its first to its last value over
    `steps` steps, and b over `b_steps`, by default 30% of `steps`. mu is the paper's 1 - beta_2.
    While gamma is 0, and at a global average, u is unchanged. The local optimizer is plain SGD, as
    the method has its own momentum.

    With `pause`, workers exchange one model per step instead of two. Most steps send only y, and
    update x without W. Every `pause`-th step sends only x, leaves y and u unchanged, and computes
    no gradient. It still computes the loss of the batch, for the records.

    Source: Ghaderyan and Werner 2026 (arXiv 2611.16871), algorithm 1 (DPA) and, with `pause`,
    algorithm 2 (DPA-1G).
    """

    equation = (
        "z = b y + (1 - b) x;  y_new = W (y - gamma (beta u + g(z)));"
        "  u <- mu u + (1 - mu) (y - y_new) / gamma;  x <- W ((1 - a) x + a y_new)"
    )
    source = "Ghaderyan and Werner 2026, arXiv 2611.16871"
    sends = "2 D to each neighbour"
    requires = "doubly stochastic"
    keeps = RuleState(remembers=("fast_model", "momentum"))
    plain_sgd = True
    remembers_averages = True
    moves_before_gradient = True

    def __init__(
        self,
        steps: int,
        beta: float,
        mu: float,
        a: tuple[float, float],
        b: tuple[float, float],
        b_steps: int | None = None,
        pause: int | None = None,
    ):
        self.beta = beta
        self.mu = mu
        self.a = a
        self.b = b
        self.pause = pause
        self.steps = steps
        self.b_steps = b_steps or max(1, round(0.3 * steps))
        if pause is not None:
            self.sends = "D to each neighbour"

    def step(self, replica: Replica) -> None:
        """Take a gossip step on the fast model, then update its moving average `replica.x`.

        If `pause` is set, every `pause`-th step only updates and exchanges the moving average.
        """
        x, state, lr = replica.x, replica.state, replica.lr
        number = replica.step + 1
        if "fast_model" not in state:
            state["fast_model"] = x.clone()
        y = state["fast_model"]
        u = replica.remembered("momentum")
        a = _interpolate(*self.a, number / self.steps)
        b = _interpolate(*self.b, number / self.b_steps)
        if self.pause is not None and number % self.pause == 0:
            replica.count(replica.losses())
            x.lerp_(y, a)
            replica.average()
            return
        slow, before = x.clone(), y.clone()
        x.lerp_(y, b)  # z
        g = replica.gradient()
        x.copy_(y)
        replica.descend(g.add(u, alpha=self.beta))
        y.copy_(x)
        averages_x = self.pause is None or replica.averaging.is_exact
        with replica.averaging_buffers(Averaging.NOBODY if averages_x else None):
            replica.mix_(y)
        if lr > 0 and not replica.averaging.is_exact:
            u.lerp_(before.sub_(y).div_(lr), 1 - self.mu)
        torch.lerp(slow, y, a, out=x)
        if averages_x:
            replica.average()
        else:
            replica.record(x)


def _interpolate(first: float, last: float, progress: float) -> float:
    """Interpolate exponentially from `first` to `last` as `progress` goes from 0 to 1."""
    return first * (last / first) ** min(1.0, progress)
