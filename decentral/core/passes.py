"""Runs the forward and backward passes of a replica, and accounts for their losses and work."""

from typing import cast

import numpy as np
import torch
from torch import Tensor

from decentral.core.comm import Comm
from decentral.core.gradient import Gradient, GradientOfSome
from decentral.core.measurements import Measurements, squared_norm
from decentral.core.pace import MIN_PACE, trains
from decentral.core.segment import Segment


class Passes:
    """Computes gradients, and records the first loss of each step as its training loss.

    Attributes:
        counted: The slice of x that enters norms. If several processes share a worker's model,
            exactly one of them counts each element.
        load: The work of one pass, for the simulated clock.
        weights: The weights of the workers' losses, [...], if some workers skip steps. The weight
            is 0 for a worker that skips the current step.
    """

    def __init__(self, gradient: Gradient, counted: slice):
        self.gradient = gradient
        self.counted = counted
        self.measured = Measurements(gradient.parameters, gradient.reduction.targets)
        self.load = 1.0
        self.weights: Tensor | None = None
        self.has_loss = False  # whether a loss has been recorded in the current step

    def prepare(self, segment: Segment, step: int, activity: Tensor | None) -> None:
        """Select the measurements for `step`, and the workers that skip it.

        `activity` is a weight per worker that is 0 for idle workers, or None if all participate.
        """
        self.measured.choose(segment, step == segment.stop - 1)
        reduction = self.gradient.reduction
        reduction.measures_norm, reduction.square = self.measured.is_record, None
        self.weights = activity
        x = self.gradient.parameters
        if segment.pace is not None:
            pace = np.maximum(segment.pace, MIN_PACE)
            weights = torch.from_numpy(trains(segment.pace, step) / pace)
            self.weights = weights.to(x).reshape(x.shape[:-1])

    def compute_gradient(self, step: int, comm: Comm, rows: list[int] | None = None) -> None:
        """Compute the gradient on the batch of `step`, and record its loss and its compute cost.

        `rows` selects some of the stacked workers. The others keep their last gradient.
        """
        self.gradient.reduction.square = None
        if rows is None:
            losses = self.gradient(step)
        else:
            some = cast(GradientOfSome, self.gradient).for_workers(rows, [step] * len(rows))
            losses = some.new_zeros(len(self.gradient.value))
            losses[rows] = some
        self.count(losses if self.weights is None else losses * self.weights, step, comm)
        if self.measured.wants_gradient_norm:
            self.measured.gradient_square = squared_norm(self.gradient.value[..., self.counted])

    def count(self, losses: Tensor, step: int, comm: Comm) -> None:
        """Charge one pass to the simulated clock, and record `losses` if the step has none yet."""
        if not self.has_loss:
            self.measured.add_losses(step, losses, self.weights)
            if parts := self.gradient.reduction.loss_parts:
                self.measured.add_loss_parts(parts, self._weights_of_parts(losses))
            self.has_loss = True
        comm.count_compute(step, self.load)

    def _weights_of_parts(self, losses: Tensor) -> Tensor:
        """Return the factor that gives a step's parts the weight of its `losses` in a record."""
        weights = torch.ones_like(losses) if self.weights is None else self.weights
        if self.gradient.reduction.targets is not None:
            return weights > 0
        return weights.double() / self.gradient.batches.count

    def finish_step(self, overflowed: Tensor | None) -> None:
        """Record the gradient's norm if it is wanted, and the latest loss if the step has none.

        `overflowed`, bool [...], marks the workers whose gradient has overflowed in float16.
        """
        measured, square = self.measured, self.gradient.reduction.square
        if not self.has_loss:
            measured.repeat_losses()
        if measured.is_record and self.weights is not None:  # NaN marks a worker that has skipped
            square = torch.where(self.weights > 0, 0.0 if square is None else square, torch.nan)
        if square is not None and overflowed is not None:
            square = square.masked_fill(overflowed, torch.inf)
        measured.unclipped_square = square
