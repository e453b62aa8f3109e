"""Measures losses, norms and distances during a segment, for its `Report`."""

import math
from collections import deque
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.core.comm import BLOCK_BYTES, accumulation_dtype, blocks_at_once, is_finite
from decentral.core.norms import norm
from decentral.core.segment import Report, Segment
from decentral.utils.counter_random import hash64, signs
from decentral.utils.tensors import nonzero

CHECK_EVERY = 32  # steps between two checks for non-finite losses
SKETCH_SIZE = 251  # a prime, so that the rows of a sketch do not line up with those of a matrix
SIGN_ROWS = 521  # rows of a sketch after which its table of signs repeats; also a prime
SIGN_BLOCKS = 64  # blocks of SIGN_ROWS rows for which the rows' signs are drawn at a time
MAX_TEMPORARY_SIZE = 2**20  # numbers of one worker's model that a measurement copies at a time


class Measurements:
    """Collects a replica's losses, norms and distances over a segment (a range of steps).

    Results have one element per worker of the parameters `x`, [..., D]. The `wants_*` flags select
    what to measure in the current step. `targets` is `Reduction.targets`, which the gradient
    updates in place.
    """

    def __init__(self, x: Tensor, targets: Tensor | None = None):
        self.wants_distances = self.wants_drift = self.is_record = False
        self.wants_movement = self.wants_gradient_norm = False
        self.deviation: Tensor | None = None
        self.sketch: Tensor | None = None
        self.drift: Tensor | None = None
        self.moved: Tensor | None = None
        self.gradient_square: Tensor | None = None
        self.unclipped_square: Tensor | None = None
        self._targets = targets
        # The sums of the losses of all targets, and of the numbers of targets, [2, ...].
        self._by_targets = None if targets is None else targets.new_zeros(2, *targets.shape)
        self._loss = torch.zeros(x.shape[:-1], dtype=torch.float64, device=x.device)
        self._loss_parts: dict[str, Tensor] = {}  # as `Reduction.loss_parts`, but of all steps
        self._last = torch.zeros_like(self._loss)
        self._not_finite_at = np.full(self._loss.numel(), math.inf)
        self._recent: deque[tuple[int, Tensor]] = deque(maxlen=CHECK_EVERY)  # steps and losses

    def reset(self) -> None:
        """Clear the accumulated losses and measurements, before a new range of steps."""
        self._loss.zero_()
        self._loss_parts.clear()
        if self._by_targets is not None:
            self._by_targets.zero_()
        self._not_finite_at.fill(math.inf)
        self.unclipped_square = None
        self.deviation = self.sketch = self.drift = self.moved = self.gradient_square = None

    def choose(self, segment: Segment, last: bool) -> None:
        """Select what to measure in the current step, by setting the `wants_*` flags.

        The measurements that `segment` requests are taken only in its `last` step.
        """
        self.is_record = last and segment.record
        self.wants_distances = last and (segment.record or segment.before_average)
        self.wants_drift = last and segment.measures_drift
        self.wants_movement = last and segment.informs_schedule
        self.wants_gradient_norm = last and (segment.informs_schedule or segment.measures_noise)

    def add_losses(self, step: int, losses: Tensor, weights: Tensor | None = None) -> None:
        """Add each worker's loss at `step` to its running sum.

        `losses` have been multiplied by `weights`, if given, which are 0 for idle workers.
        """
        self._loss += losses
        if self._targets is not None and self._by_targets is not None:
            own, targets = losses, self._targets
            if weights is not None:
                own, targets = losses / nonzero(weights), targets * (weights > 0)
            self._by_targets += torch.stack([own * targets, targets])
        self._recent.append((step, losses))
        self._last = losses

    def add_loss_parts(self, parts: Mapping[str, Tensor], weights: Tensor) -> None:
        """Add the `Reduction.loss_parts` of a step, times each worker's entry in `weights`."""
        weights = weights.reshape(-1, 1)
        weighted = torch.where(weights > 0, torch.stack([*parts.values()]) * weights, 0)
        for name, added in zip(parts, weighted, strict=True):
            self._loss_parts[name] = added + self._loss_parts.get(name, 0)

    def repeat_losses(self) -> None:
        """Add the most recent losses again, for a step that has not computed any."""
        self._loss += self._last

    def add_loss_of(self, worker: int, step: int, loss: Tensor) -> None:
        """Add `loss` to one asynchronous worker's running sum. `step` is its own step count."""
        self._loss.view(-1)[worker] += loss
        if self._targets is not None and self._by_targets is not None:
            targets = self._targets.view(-1)[worker]
            self._by_targets.view(2, -1)[:, worker] += torch.stack([loss * targets, targets])
        if not loss.isfinite():
            self._not_finite_at[worker] = min(self._not_finite_at[worker], step)

    def add_deviation(self, x: Tensor, mean: Tensor, activity: Tensor | None = None) -> None:
        """Record each worker's squared distance from the `mean` model.

        `activity` weights the distances, and is 0 for idle workers.
        """
        if activity is None:
            self.deviation = squared_distance(x, mean)
        elif x.dim() == 1:
            self.deviation = squared_distance(x, mean) * activity
        else:
            rows = activity.nonzero().flatten()
            self.deviation = activity.clone()
            self.deviation[rows] *= squared_distance(x[rows], mean.expand_as(x)[rows])

    def add_drift(self, x: Tensor, anchor: Tensor | None) -> None:
        """Record each worker's squared distance from the last global average, if it is wanted."""
        if self.wants_drift and anchor is not None:
            self.drift = squared_distance(x, anchor)

    def check_losses(self) -> np.ndarray:
        """Return each worker's sum of losses, and record the first step with a non-finite loss.

        This synchronizes with the GPU, so it is not called in every step.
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
        """Return a `Report` of the measurements since `reset`, with the extra fields `others`."""
        device = self._loss.device
        target_loss, targets = (None, None) if self._by_targets is None else self._by_targets
        return Report(
            loss=self.check_losses(),
            not_finite_at=self._not_finite_at.copy(),
            deviation=per_worker(self.deviation),
            sketch=None if self.sketch is None else np.atleast_2d(self.sketch.cpu().numpy()),
            drift=per_worker(self.drift),
            moved=per_worker(self.moved),
            gradient_square=per_worker(self.gradient_square),
            unclipped_square=per_worker(self.unclipped_square),
            target_loss=per_worker(target_loss),
            targets=per_worker(targets),
            loss_parts={name: sums.cpu().numpy() for name, sums in self._loss_parts.items()},
            gpu_bytes=torch.cuda.max_memory_allocated(device) if device.type == "cuda" else 0,
            **others,
        )


def mean_of_finite(values: np.ndarray) -> float:
    """Return the mean of the finite values, or of all values if none is finite.

    This matches model averages, which also exclude non-finite workers.
    """
    finite = values[np.isfinite(values)]
    return float(np.mean(finite if finite.size else values))


def deviation_of(report: Report, weights: Tensor | None = None) -> np.ndarray:
    """Return each worker's squared distance from the mean, or else its estimate by sketches.

    `weights`, float64 [n], are the workers' weights in the mean of the sketches.
    """
    if report.deviation is not None:
        return report.deviation
    assert report.sketch is not None, "a segment that records has deviations or sketches"
    sketches = torch.tensor(report.sketch)
    finite = is_finite(sketches)
    if weights is None:
        mean = sketches[finite].mean(dim=0)
    else:
        mean = weights[finite] @ sketches[finite] / weights[finite].sum()
    return squared_distance(sketches, mean).numpy()


def consensus_distance(deviation: np.ndarray) -> float:
    """Return the root mean square distance of the workers' models from their mean.

    `deviation` holds each worker's squared distance ||x_i - xbar||^2 (Kong et al. 2021).
    """
    return math.sqrt(mean_of_finite(deviation))


def sketch(x: Tensor, key: Tensor) -> Tensor:
    """Project x, [..., D], to float64 [..., SKETCH_SIZE], preserving squared distances on average.

    The rows of SKETCH_SIZE consecutive numbers are added up with a random sign for each number.
    A sign per row alone is not enough: neighbouring weights often change in the same direction, and
    all sums would then have the same error. Drawing D signs would be slow, so each is the product
    of its row's sign, which `key` selects, and an entry of a fixed table.
    """
    models = torch.atleast_2d(x)
    total = x.new_zeros(len(models), SKETCH_SIZE, dtype=torch.float64)
    if not x.numel():
        return total.view(*x.shape[:-1], SKETCH_SIZE)
    table = _sign_table(x.dtype, x.device)
    if not x.is_cpu:
        _add_sketches_in_few_steps(total, models, key, table)
        return total.view(*x.shape[:-1], SKETCH_SIZE)
    # The distances may be far smaller than x, so the sums need float64. A few workers at a time
    # share one buffer, which stays in the processor's cache.
    rows = min(SIGN_ROWS, math.ceil(x.shape[-1] / SKETCH_SIZE))
    count = max(1, BLOCK_BYTES[x.device.type] // (rows * SKETCH_SIZE * total.itemsize))
    buffer = total.new_empty(min(count, len(models)), rows, SKETCH_SIZE)
    for block, row_signs in _blocks_with_signs(models, key):
        size = block.shape[-1]
        buffer.flatten(1)[:, size:].zero_()
        for sums, values in zip(total.split(count), block.split(count), strict=True):
            signed = buffer[: len(values), : len(row_signs)]
            torch.mul(values, table[:size], out=signed.flatten(1)[:, :size])
            sums += row_signs @ signed
    return total.view(*x.shape[:-1], SKETCH_SIZE)


def _add_sketches_in_few_steps(total: Tensor, models: Tensor, key: Tensor, table: Tensor) -> None:
    """Add the sketches of `models`, [n, D], to `total`. Each operation covers several blocks."""
    blocks = math.ceil(models.shape[-1] / len(table))
    numbers = torch.arange(math.ceil(blocks / SIGN_BLOCKS), device=key.device)
    rows = min(blocks, SIGN_BLOCKS) * SIGN_ROWS
    all_signs = signs(hash64(key, numbers), rows, torch.float64).flatten()
    at_once = blocks_at_once(blocks)
    width = min(len(table), math.ceil(models.shape[-1] / SKETCH_SIZE) * SKETCH_SIZE)  # of a block
    count = max(1, BLOCK_BYTES[models.device.type] // (at_once * width * total.itemsize))
    buffer = total.new_empty(min(count, len(models)), at_once * width)
    for number, part in enumerate(models.split(at_once * width, dim=-1)):
        row_signs = all_signs[number * at_once * SIGN_ROWS :][: at_once * width // SKETCH_SIZE]
        for sums, values in zip(total.split(count), part.split(count), strict=True):
            signed = buffer[: len(values), : len(row_signs) * SKETCH_SIZE]
            signed[:, : part.shape[-1]] = values
            if part.shape[-1] < signed.shape[-1]:
                signed[:, part.shape[-1] :].zero_()
            signed.unflatten(1, (-1, width)).mul_(table[:width])
            sums += row_signs @ signed.unflatten(1, (-1, SKETCH_SIZE))


def _blocks_with_signs(models: Tensor, key: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Cut `models`, [n, D], into blocks of SIGN_ROWS rows, and yield each with its rows' signs."""
    block_size = SIGN_ROWS * SKETCH_SIZE
    for number, part in enumerate(models.split(SIGN_BLOCKS * block_size, dim=-1)):
        rows = math.ceil(part.shape[-1] / SKETCH_SIZE)
        row_signs = signs(hash64(key, number), rows, torch.float64)
        yield from zip(part.split(block_size, dim=-1), row_signs.split(SIGN_ROWS), strict=True)


@cache
def _sign_table(dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return the random signs of one block of a sketch, which are the same in all runs."""
    return signs(hash64(0), SIGN_ROWS * SKETCH_SIZE, dtype).to(device)


def squared_distance(x: Tensor, other: Tensor) -> Tensor:
    """Return ||x_i - other_i||^2 over the last axis, float64 [...]. `other` is broadcast to x."""
    dtype = accumulation_dtype(x.dtype)
    if x.dim() == 1:
        size = MAX_TEMPORARY_SIZE * (
            1 if x.is_cpu else blocks_at_once(len(x) // MAX_TEMPORARY_SIZE)
        )
        pairs = zip(*(v.split(size) for v in (x, other.expand_as(x))), strict=True)
        # With new memory for each block, the small results would fragment the heap.
        buffer = x.new_empty(min(len(x), size), dtype=dtype)
        differences = (buffer[: len(a)].copy_(a).sub_(b.to(dtype)) for a, b in pairs)
        return torch.stack([*map(_squared_length, differences)]).sum()
    # A few rows at a time, so that their differences stay in the processor's cache.
    rows = max(1, BLOCK_BYTES[x.device.type] // max(1, x.shape[1] * dtype.itemsize))
    others = other.expand_as(x)
    distances = [
        _squared_length(block.to(dtype) - other_block.to(dtype))
        for block, other_block in zip(x.split(rows), others.split(rows), strict=True)
    ]
    return torch.cat(distances)


def _squared_length(x: Tensor) -> Tensor:
    """Return ||x||^2 over the last axis. The norm is taken in x's dtype, and squared in float64."""
    return norm(x).double().square_()


def squared_norm(x: Tensor) -> Tensor:
    """Return ||x||^2 over the last axis, in float64."""
    return x.to(accumulation_dtype(x.dtype)).square().sum(dim=-1, dtype=torch.float64)


def per_worker(values: Tensor | None) -> np.ndarray | None:
    """Convert the values of all workers, [n], or of one, [], to an array of length n or 1."""
    return None if values is None else values.cpu().numpy().reshape(-1).copy()
