"""The forward and backward passes of a replica, with the losses and the work that they count."""

import numpy as np
import torch
from torch import Tensor

from decentral.network.comm import Comm
from decentral.training.interfaces import Gradient
from decentral.training.measurements import Measurements, squared_norm
from decentral.training.pace import MIN_PACE, trains
from decentral.training.segment import Segment


class Passes:
    """Computes gradients, and counts the first loss of each step as its training loss.

    counted: the part of x that norms are taken of. If several processes share a worker's model,
        each number of it is counted by one of them.

    `load` is the work of a pass for the simulated clock. `weights` are those of the workers'
    losses, [...], if some skip steps: 0 for a worker that skips this one.
    """

    def __init__(self, gradient: Gradient, counted: slice):
        self.gradient, self.counted = gradient, counted
        self.measured = Measurements(gradient.parameters)
        self.load = 1.0
        self.weights: Tensor | None = None
        self.has_loss = False  # whether the present step has one

    def prepare(self, segment: Segment, step: int, activity: Tensor | None) -> None:
        """Choose what to measure in a step of `segment`, and who skips it.

        activity: see `Weighting.activity`.
        """
        self.measured.choose(segment, step == segment.stop - 1)
        self.weights, x = activity, self.gradient.parameters
        if segment.pace is not None:
            pace = np.maximum(segment.pace, MIN_PACE)
            weights = torch.from_numpy(trains(segment.pace, step) / pace)
            self.weights = weights.to(x).reshape(x.shape[:-1])

    def compute_gradient(self, step: int, comm: Comm) -> None:
        losses = self.gradient(step)
        self.count(losses if self.weights is None else losses * self.weights, step, comm)
        if self.measured.wants_gradient_norm:
            self.measured.gradient_square = squared_norm(self.gradient.value[..., self.counted])

    def count(self, losses: Tensor, step: int, comm: Comm) -> None:
        if not self.has_loss:
            self.measured.add_losses(step, losses)
            self.has_loss = True
        comm.count_compute(step, self.load)
