"""`Segment`, a range of steps for workers to run, and `Report`, their measurements of it."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fractions import Fraction
from functools import reduce
from typing import Any, NamedTuple

import numpy as np

from decentral.core.comm import Averaging
from decentral.core.data_order import DataOrder
from decentral.core.events import Event

TIMES = ("compute_s", "data_s", "wait_s", "busy_s")
SUMS = (*TIMES, "target_loss", "targets")  # optional arrays that add up over steps
PER_WORKER = ("loss", "not_finite_at", *SUMS)  # arrays in a report
# Further arrays in a report: sums of squares, to which each process of a worker adds its part.
SQUARES = ("deviation", "moved", "gradient_square", "variance", "drift", "unclipped_square")


class AsyncEvent(NamedTuple):
    """One event of an asynchronous method in the simulator.

    Attributes:
        kind: "start" or "finish" for a gradient; "meet" to begin an exchange; "part" to end it,
            which averages both models. With a bucket there is also "exchange".
        worker: The worker that acts.
        other: For "meet" and "part", the other worker. For "finish", the index of the gradient
            among those of all workers, counted from 0 in order of completion.
        time: The number of gradients started so far, per worker.
    """

    kind: str
    worker: int
    other: int
    time: float


@dataclass(frozen=True)
class Batches:
    """Assigns the sampler's batches to steps.

    Attributes:
        count: The number of batches per step.
        step: The first step to which this assignment applies.
        first: The index of the first batch of that step.
    """

    count: int
    step: int = 0
    first: int = 0

    def of(self, step: int) -> range:
        """Return the indices of the batches of `step`."""
        start = self.first + (step - self.step) * self.count
        return range(start, start + self.count)


class Plan(NamedTuple):
    """Converts between the steps that workers take and planned steps; see coordinator/progress.py.

    Attributes:
        steps: The number of planned steps of the run.
        batches: The number of batches that all workers together read in a planned step.
        accumulate: The number of batches that one worker reads in a step.
    """

    steps: int
    batches: Fraction
    accumulate: int

    def position(self, order: DataOrder, step: int) -> int:
        """Return the number of planned steps whose samples have been read after `step` steps."""
        return order.drawn_before(step * self.accumulate) // self.batches

    def step_at(self, order: DataOrder, position: int) -> int:
        """Return the number of steps after which the members of `order` reach `position`."""
        per_member = (position * self.batches - order.drawn) / len(order.members)
        return math.ceil((order.since + per_member) / self.accumulate)


@dataclass(frozen=True)
class Segment:
    """The steps from `start` to `stop - 1`, and the actions at the last of them.

    An empty segment completes a step that a worker failure interrupted: it takes the records and
    the global average of that step.
    """

    start: int
    stop: int
    between: Averaging  # with whom to average before the last step
    global_average: bool  # whether everyone averages at the last step
    record: bool  # whether the last step has a record, for which the consensus distance is measured
    informs_schedule: bool = False  # whether to measure what an adaptive schedule needs
    measures_noise: bool = False  # of the gradient, for the norm test
    measures_drift: bool = False  # only where `record` is set too
    batches: Batches | None = None  # set where the number of batches per step changes
    load: float = 1.0  # batches per step, relative to the number in the config
    pace: tuple[float, ...] | None = None  # of each worker: see core/pace.py
    has_new_lr: bool = False  # whether the config's learning rates replace those of a checkpoint
    reduce_lr: Callable[[float], float] | None = None  # of an initial rate, after a plateau
    async_events: Iterable[AsyncEvent] = ()  # only for an asynchronous method in the simulator
    before_average: bool = False  # measure the consensus distance for a later record, at no traffic
    order: DataOrder | None = None  # who reads which samples; None lets each worker read its shards
    plan: Plan | None = None  # set if the learning-rate schedule follows the samples
    values: Mapping[str, float] = field(default_factory=dict)  # what callbacks last returned

    def schedule_position(self, step: int) -> int:
        """Return the position of the learning-rate schedule after `step` steps."""
        if self.plan is None or self.order is None:
            return step
        return min(self.plan.position(self.order, step), self.plan.steps)

    def batches_of(self, step: int, accumulate: int) -> range:
        """Return the indices of the batches of `step`; `accumulate` is the config's number."""
        return (self.batches or Batches(accumulate)).of(step)

    def until(self, stop: int) -> Segment:
        """Return the steps before `stop`. A shortened segment has no actions at its end."""
        if stop >= self.stop:
            return self
        return replace(
            self,
            stop=stop,
            global_average=False,
            record=False,
            before_average=False,
            informs_schedule=False,
            measures_noise=False,
            measures_drift=False,
        )

    def of_workers(self, workers: Sequence[int]) -> Segment:
        """Return this segment with the per-worker field `pace` reduced to the given `workers`."""
        if self.pace is None:
            return self
        return replace(self, pace=tuple(self.pace[worker] for worker in workers))


@dataclass(frozen=True)
class Report:
    """The measurements of a segment.

    Arrays have one element per worker: n in the simulator, and 1 on a worker of a cluster.
    """

    stop: int  # the step after the last finished one: before Segment.stop if an exchange failed
    loss: np.ndarray  # sum over the steps of the segment
    not_finite_at: np.ndarray  # the first step whose loss is not finite, or inf
    deviation: np.ndarray | None  # ||x_i - xbar||^2 before the last averaging, if recorded
    bytes_sent: int  # by these workers, since the start of the run
    events: list[Event]  # a worker's actions in order, which are the same for all workers
    lr: float  # at the last step
    next_lr: float  # at the step after it
    moved: np.ndarray | None = None  # ||(W x)_i - x_i||^2 of the last averaging, if watched
    gradient_square: np.ndarray | None = None  # ||g_i||^2 at the last step, if watched or measured
    variance: np.ndarray | None = None  # of one batch's gradient at the last step, if measured
    drift: np.ndarray | None = None  # ||x_i - anchor_i||^2 before the last averaging, if measured
    sketch: np.ndarray | None = None  # [n, K]: projections of x_i, to estimate `deviation`
    compute_s: np.ndarray | None = None  # seconds in gradients; only on a cluster
    step_compute_s: np.ndarray | None = None  # [n, steps]: `compute_s` by step, if synchronous
    data_s: np.ndarray | None = None  # seconds in gradients in which the device waits for data
    wait_s: np.ndarray | None = None  # seconds in exchanges; only on a cluster
    busy_s: np.ndarray | None = None  # seconds outside exchanges; only on a cluster
    ended: float | None = None  # end of the segment, by the driver's clock; only on a cluster
    unclipped_square: np.ndarray | None = None  # ||g||^2 before clipping, at a recorded last step
    targets: np.ndarray | None = None  # number in all steps, with `gradient.mean_over=targets`
    target_loss: np.ndarray | None = None  # sum of the losses of these targets
    gpu_bytes: int = 0  # the peak memory of the tensors on any one GPU so far
    order: DataOrder | None = None  # after the last step, if workers have failed meanwhile
    # For each other scalar that the loss returns: its weighted sum, and the sum of weights, [n, 2].
    loss_parts: Mapping[str, np.ndarray] = field(default_factory=dict)


def combine_reports(first: Report, second: Report) -> Report:
    """Merge the measurements of two consecutive ranges of steps into one report."""
    sums = {name: (getattr(first, name), getattr(second, name)) for name in SUMS}
    square = first.unclipped_square if second.unclipped_square is None else second.unclipped_square
    step_compute_s = None
    if first.step_compute_s is not None and second.step_compute_s is not None:
        step_compute_s = np.hstack([first.step_compute_s, second.step_compute_s])
    return replace(
        second,
        step_compute_s=step_compute_s,
        loss=first.loss + second.loss,
        not_finite_at=np.minimum(first.not_finite_at, second.not_finite_at),
        events=[*first.events, *second.events],
        unclipped_square=square,
        loss_parts=_merged_parts([first, second], sum),
        **{name: None if a is None or b is None else a + b for name, (a, b) in sums.items()},
    )


def merge_workers(reports: Sequence[Report]) -> Report:
    """Merge several workers' reports of the same steps, concatenating their arrays in order."""
    first = reports[0]
    arrays = {}
    for name in (*PER_WORKER, *SQUARES, "sketch", "step_compute_s"):
        values = [getattr(report, name) for report in reports]
        complete = all(value is not None for value in values)  # a step may have been interrupted
        complete = complete and len({value.shape[1:] for value in values}) == 1
        arrays[name] = np.concatenate(values) if complete else None
    sent = sum(report.bytes_sent for report in reports)
    ended = max((report.ended for report in reports if report.ended is not None), default=None)
    gpu_bytes = max(report.gpu_bytes for report in reports)
    arrays["loss_parts"] = _merged_parts(reports, np.concatenate)
    return replace(first, bytes_sent=sent, ended=ended, gpu_bytes=gpu_bytes, **arrays)


def merge_processes(parts: Sequence[Report]) -> Report:
    """Merge the reports of a worker's processes, which cover the same steps, into one report."""

    def merge(one: Report, other: Report) -> Report:
        sums = {name: getattr(one, name) for name in (*SQUARES, "target_loss")}
        return replace(
            one,
            loss=one.loss + other.loss,
            not_finite_at=np.minimum(one.not_finite_at, other.not_finite_at),
            bytes_sent=one.bytes_sent + other.bytes_sent,
            gpu_bytes=max(one.gpu_bytes, other.gpu_bytes),
            loss_parts=_merged_parts([one, other], sum),
            events=_with_sizes_of(one.events, other.events),
            **{name: v + getattr(other, name) for name, v in sums.items() if v is not None},
        )

    merged = reduce(merge, parts)
    sketches = [part.sketch for part in parts if part.sketch is not None]
    sketch = np.hstack(sketches) if sketches else None
    target_loss = None if merged.target_loss is None else merged.target_loss / len(parts)
    return replace(merged, loss=merged.loss / len(parts), target_loss=target_loss, sketch=sketch)


def _merged_parts(reports: Sequence[Report], merge: Callable[[list], Any]) -> dict[str, np.ndarray]:
    """Apply `merge` to the reports' sums of each loss part, with zeros where one lacks it."""
    names = {name for report in reports for name in report.loss_parts}
    return {
        name: merge([each.loss_parts.get(name, np.zeros((len(each.loss), 2))) for each in reports])
        for name in names
    }


def _with_sizes_of(events: Sequence[Event], others: Sequence[Event]) -> list[Event]:
    """Add to `events` the sizes of the same events in another process.

    That process lacks an exchange if it has failed there, or if its shard is empty.
    """
    sizes = defaultdict(list)
    for event in others:
        sizes[event.step, event.kind].append(event.size)
    merged = []
    for event in events:
        remaining = sizes[event.step, event.kind]
        merged.append(event._replace(size=event.size + (remaining.pop(0) if remaining else 0)))
    return merged
