"""A2CiD2: AD-PSGD with a continuous momentum, which speeds up consensus."""

import math

import torch
from torch import Tensor

from decentral.core.rule import RuleState
from decentral.network.matchings import Matchings, acceleration
from decentral.training.asynchronous import AsynchronousRule, OwnModel

# The defaults of eta and alpha overflow at lower rates, at which no run has an exchange.
MIN_EXCHANGES = 1e-100


class A2CiD2(AsynchronousRule):
    """AD-PSGD in which each worker has a second model y, and x and y decay towards each other.

        between events:             dx = eta (y - x) dt,    dy = eta (x - y) dt
        when i and j meet:          x_i <- x_i + (x_j - x_i) / 2
                                    y_i <- y_i + alpha (x_j - x_i)
        on a gradient:              both by the local optimizer's step, -gamma g

    Over a time t the first line gives x - y <- exp(-2 eta t) (x - y), and x + y stays the same.
    Time is the number of gradients a worker has started. By default eta = 1 / (2 sqrt(chi1 chi2)),
    alpha = sqrt(chi1 / chi2) / 2, as in the paper, from the rates of the exchanges: see
    `acceleration` in matchings.py. On sparse graphs, such as a ring, workers agree in a time of
    sqrt(chi1 chi2) instead of chi1. With eta 0 and alpha 1/2 the method is AD-PSGD.

    Source: Nabli et al. 2023 (arXiv 2306.08289), algorithm 1.
    """

    equation = "as AD-PSGD on x;  y <- y + alpha (x_j - x_i);  d(x - y) = -2 eta (x - y) dt"
    source = "Nabli et al. 2023, arXiv 2306.08289"
    sends = "D to one neighbour, in each round of exchanges"
    requires = "undirected, static"
    keeps = RuleState(holds="2 D + 1")

    def __init__(self, exchanges: float, eta: float | None = None, alpha: float | None = None):
        self.exchanges, self.eta, self.alpha = exchanges, eta, alpha

    def prepared(self, matchings: Matchings) -> A2CiD2:
        """Return a copy with defaults for eta and alpha, derived from how often workers pair up."""
        laplacian = matchings.laplacian(max(self.exchanges, MIN_EXCHANGES))
        return self.accelerated(*acceleration(laplacian))

    def accelerated(self, chi1: float, chi2: float) -> A2CiD2:
        """Return a copy of the rule in which an unset eta or alpha has the paper's value.

        `chi1` and `chi2` are the paper's measures of how poorly the workers are connected.
        """
        eta = 1 / (2 * math.sqrt(chi1 * chi2)) if self.eta is None else self.eta
        alpha = math.sqrt(chi1 / chi2) / 2 if self.alpha is None else self.alpha
        return A2CiD2(self.exchanges, eta, alpha)

    def state(self, x: Tensor) -> dict[str, Tensor]:
        """Return the initial state: a second model y equal to `x`, and the last event's time, 0."""
        return {"y": x.clone(), "time": torch.zeros_like(x[..., :1], dtype=torch.float64)}

    def adapt(self, own: OwnModel, gradient: Tensor, time: float) -> None:
        """Take an optimizer step with `gradient`, and apply the same change to the second model y.

        First, the two models in `own` decay towards each other up to `time`.
        """
        self._flow(own, time)
        before = own.x.clone()
        own.descend(gradient)
        own.state["y"] += own.x - before

    def meet(self, own: OwnModel, difference: Tensor, time: float) -> None:
        """Average with a neighbour, given `difference`: the neighbour's model minus the local one.

        The two models in `own` first decay towards each other up to `time`. Then x moves by half of
        `difference`, and the second model y by alpha times `difference`.
        """
        assert self.alpha is not None, "set by `prepared`"
        self._flow(own, time)
        own.x.add_(difference, alpha=0.5)
        own.state["y"].add_(difference, alpha=self.alpha)

    def _flow(self, own: OwnModel, time: float) -> None:
        """Decay the worker's two models towards each other, from its last event to `time`."""
        assert self.eta is not None, "set by `prepared`"
        x, y, last = own.x, own.state["y"], own.state["time"]
        decay = math.exp(-2 * self.eta * (time - last.item()))
        half = (x - y).mul_((1 - decay) / 2)
        x -= half
        y += half
        last.fill_(time)
