"""The norm test, with which the planner lets the batch size grow."""

import math
from dataclasses import dataclass

import numpy as np


@dataclass
class NormTest:
    """Increases the number of batches M per step when the gradient is dominated by noise.

    Every `every` steps, with gbar the mean of the M batch gradients g_m:

        V       = 1/(M-1) sum_m ||g_m - gbar||^2           the variance of one batch's gradient
        M <- ceil(V / (tolerance^2 ||g||^2))   if V / M > tolerance^2 ||g||^2,  at most `largest`

    V and ||gbar||^2 are averaged over the workers. If each worker uses its local gradient, g is
    gbar. If all n workers use the mean of their gradients, its noise is V / (n M), and ||g||^2 =
    ||gbar||^2 - (1 - 1/n) V / M, assuming that the workers have similar data. If this is not
    positive, M becomes `largest`. M never decreases.

    Bollapragada, Byrd and Nocedal 2018 (arXiv 1710.11258). For AdaGrad and similar optimizers, see
    Lau, Liu and Kolar 2024 (arXiv 2402.11215).
    """

    tolerance: float
    every: int
    largest: int
    batches: int  # M; at least 2
    together: int = 1  # n, the number of workers whose gradients are averaged for a step

    def next_watch(self, step: int) -> int:
        """Return the first step >= `step` at which the gradient noise is measured."""
        return step + (-(step + 1)) % self.every

    def watch(self, variance: np.ndarray, square: np.ndarray) -> None:
        """Increase the number of batches per step if noise dominates the gradient.

        Args:
            variance: Each worker's variance of the gradient of one batch, [n].
            square: Each worker's squared norm of its mean gradient over the step's batches, [n].
        """
        batches = self.batches
        n = self.together
        noise = float(np.mean(variance))
        signal = float(np.mean(square)) - (1 - 1 / n) * noise / batches
        bound = self.tolerance**2 * signal
        if noise / (n * batches) > bound:
            wanted = math.ceil(noise / (n * bound)) if bound > 0 else self.largest
            self.batches = max(batches, min(wanted, self.largest))
