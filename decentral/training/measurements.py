"""What is measured while a segment runs: losses, norms and distances, for its `Report`."""

import math
from collections import deque
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.network.comm import BLOCK_BYTES, accumulation_dtype
from decentral.training.segment import Report, Segment

CHECK_EVERY = 32  # steps between two checks whether losses are finite


class Measurements:
    """What a replica measures during a segment; tensors have one element per worker, [...].

    `wants_*` say what to measure in the present step.
    """

    def __init__(self, x: Tensor):
        self.wants_distances = self.wants_drift = False
        self.wants_movement = self.wants_gradient_norm = False
        self.deviation: Tensor | None = None
        self.drift: Tensor | None = None
        self.moved: Tensor | None = None
        self.gradient_square: Tensor | None = None
        self._loss = torch.zeros(x.shape[:-1], dtype=torch.float64, device=x.device)
        self._last = torch.zeros_like(self._loss)
        self._not_finite_at = np.full(self._loss.numel(), math.inf)
        self._recent: deque[tuple[int, Tensor]] = deque(maxlen=CHECK_EVERY)  # steps and losses

    def reset(self) -> None:
        """Start a new segment."""
        self._loss.zero_()
        self._not_finite_at.fill(math.inf)
        self.deviation = self.drift = self.moved = self.gradient_square = None

    def choose(self, segment: Segment, last: bool) -> None:
        """Choose what to measure in a step; `last`: whether it is the last one of `segment`."""
        self.wants_distances = last and segment.record
        self.wants_drift = last and segment.drift
        self.wants_movement = last and segment.watch
        self.wants_gradient_norm = last and (segment.watch or segment.measure)

    def add_losses(self, step: int, losses: Tensor) -> None:
        self._loss += losses
        self._recent.append((step, losses))
        self._last = losses

    def repeat_losses(self) -> None:
        """Count the last losses again, for a step that has computed none."""
        self._loss += self._last

    def add_loss_of(self, worker: int, step: int, loss: Tensor) -> None:
        """Add the loss of one worker, which is at its own `step`."""
        self._loss.view(-1)[worker] += loss
        if not loss.isfinite():
            self._not_finite_at[worker] = min(self._not_finite_at[worker], step)

    def add_distances(
        self, x: Tensor, mean: Tensor, anchor: Tensor | None, activity: Tensor | None = None
    ) -> None:
        """Measure how far x is from its mean over all workers, and from `anchor`.

        activity: see `Weighting.activity`. Idle workers do not count in the consensus distance.
        """
        self.deviation = squared_distance(x, mean)
        if activity is not None:
            self.deviation *= activity
        if self.wants_drift and anchor is not None:
            self.drift = squared_distance(x, anchor)

    def check_losses(self) -> np.ndarray:
        """Find the first loss that is not finite, and return the sums of all losses so far.

        The host waits for the GPU here, so this is not done in every step.
        """
        total = self._loss.cpu().numpy().reshape(-1).copy()
        if not np.isfinite(total).all():
            for step, losses in self._recent:
                finite = losses.isfinite().cpu().numpy().reshape(-1)
                at = np.where(finite, math.inf, step)
                self._not_finite_at = np.minimum(self._not_finite_at, at)
        self._recent.clear()
        return total

    def report(self, **others: Any) -> Report:
        """The report of the segment; `others` are the fields that are not measured here."""
        return Report(
            loss=self.check_losses(),
            not_finite_at=self._not_finite_at.copy(),
            deviation=per_worker(self.deviation),
            drift=per_worker(self.drift),
            moved=per_worker(self.moved),
            gradient_square=per_worker(self.gradient_square),
            **others,
        )


def mean_of_finite(values: np.ndarray) -> float:
    """The mean over the workers whose value is finite, as their averages have it; of all if none
    is."""
    finite = values[np.isfinite(values)]
    return float(np.mean(finite if finite.size else values))


def consensus_distance(deviation: np.ndarray) -> float:
    """sqrt((1/n) sum_i ||x_i - xbar||^2) from the squared distances (Kong et al. 2021)."""
    return math.sqrt(mean_of_finite(deviation))


def squared_distance(x: Tensor, other: Tensor) -> Tensor:
    """||x_i - other_i||^2 over the last axis, [...], in float64. `other` broadcasts against x."""
    dtype = accumulation_dtype(x.dtype)
    if x.dim() == 1:
        return _squared_length(x.to(dtype) - other.to(dtype))
    # A few rows at a time, so that their differences stay in the processor's cache.
    rows = max(1, BLOCK_BYTES[x.device.type] // max(1, x.shape[1] * dtype.itemsize))
    others = other.expand_as(x)
    distances = [
        _squared_length(mine.to(dtype) - theirs.to(dtype))
        for mine, theirs in zip(x.split(rows), others.split(rows), strict=True)
    ]
    return torch.cat(distances)


def _squared_length(x: Tensor) -> Tensor:
    return torch.linalg.vector_norm(x, dim=-1).double().square_()


def squared_norm(x: Tensor) -> Tensor:
    """||x||^2 over the last axis, in float64."""
    return x.to(accumulation_dtype(x.dtype)).square().sum(dim=-1, dtype=torch.float64)


def per_worker(values: Tensor | None) -> np.ndarray | None:
    """Values of all workers, [n], or of one, [], as an array of length n or 1."""
    return None if values is None else values.cpu().numpy().reshape(-1)
