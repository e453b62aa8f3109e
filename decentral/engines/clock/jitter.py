"""Random variation of compute times on the simulated clock.

The usual time of a local step is multiplied by a random factor of mean 1, drawn from one of
`JITTERS`, and sometimes by a straggler's factor. They depend only on (seed, worker, step).
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated

import numpy as np
import torch
from pydantic import Field

from decentral.utils.counter_random import hash64, uniform_float
from decentral.utils.numbers import Share

Sigma = Annotated[float, Field(gt=0, le=10)]  # at 10, almost all factors are below 1e-6
Tail = Annotated[float, Field(gt=1, allow_inf_nan=False)]

# Maps two uniform draws in (0, 1), float64 arrays of one shape, to factors with mean 1.
Jitter = Callable[[np.ndarray, np.ndarray], np.ndarray]

_JITTER = int.from_bytes(b"jitter", "little")  # keeps draws independent of other uses of the seed


def lognormal(sigma: Sigma) -> Jitter:
    """Draw log-normal times, exp(sigma z - sigma^2 / 2) with z normal, for many small delays."""

    def factor(u: np.ndarray, v: np.ndarray) -> np.ndarray:
        z = np.sqrt(-2 * np.log(u)) * np.cos(2 * np.pi * v)  # Box and Muller 1958
        return np.exp(sigma * z - sigma**2 / 2)

    return factor


def exponential(share: Share) -> Jitter:
    """Draw times in which a `share` of the mean is exponential, and the rest is fixed."""
    return lambda u, v: 1 - share - share * np.log(u)


def uniform(spread: Share) -> Jitter:
    """Draw times uniformly between 1 - spread and 1 + spread times the mean."""
    return lambda u, v: 1 + spread * (2 * u - 1)


def pareto(tail: Tail) -> Jitter:
    """Draw Pareto times, with rare but very long steps: P(factor > x) falls as x^-tail."""
    return lambda u, v: (1 - 1 / tail) * u ** (-1 / tail)


JITTERS: dict[str, Callable[..., Jitter]] = {
    "lognormal": lognormal,
    "exponential": exponential,
    "uniform": uniform,
    "pareto": pareto,
}


@dataclass(frozen=True)
class Variation:
    """Random factors on compute time: the jitter, and with `probability` also `slowdown`."""

    seed: int
    jitter: Jitter | None = None
    probability: float = 0.0
    slowdown: float = 1.0

    def factors(self, workers: np.ndarray, step: int) -> np.ndarray:
        """Return the factor on the compute time of each of `workers` at `step`, as float64."""
        factors = np.ones(len(workers))
        key = hash64(_JITTER, self.seed, torch.from_numpy(workers), step)
        u, v, w = (uniform_float(hash64(key, draw)).numpy() for draw in range(3))
        if self.jitter is not None:
            factors *= self.jitter(u, v)
        factors[w < self.probability] *= self.slowdown
        return factors
