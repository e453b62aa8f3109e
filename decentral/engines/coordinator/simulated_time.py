"""The simulated time of a run, with the event queue of workers that are not in lockstep."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from decentral.core.coordinator.columns import Record
from decentral.core.coordinator.extensions import RunClock
from decentral.core.pace import pace_of
from decentral.core.segment import Report, Segment
from decentral.core.topology import Topology
from decentral.engines.clock.backward import early_sending
from decentral.engines.clock.event_heap import EventHeap
from decentral.engines.clock.event_queue import EventQueue
from decentral.engines.engine import RunEngine
from decentral.engines.experiment import Experiment
from decentral.errors import StorageError
from decentral.topology.timing.clock import Clock
from decentral.topology.timing.timeline import Timeline
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.model.flat_model import trained_parts
from decentral.utils.messages import say


class SimulatedTime(RunClock):
    """Advances the simulated clock by the workers' reports, and decides who trains when.

    Attributes:
        timeline: The trace of the workers' activity, or None if it is disabled.
        queue: Orders asynchronous events. None for a synchronous run.
    """

    def __init__(self, experiment: Experiment, engine: RunEngine):
        config = experiment.config
        super().__init__(config.workers)
        self._is_simulated = config.engine == "sim"
        self._clock = clock_of(experiment, step_seconds(experiment, engine))
        self.timeline = self._clock.timeline
        self.queue = queue_of(experiment, self._clock, engine)
        self.has_rounds = self.queue is None
        if config.pace == "by_speed":
            self._set_pace(pace_of(self._clock.usual_s))

    @property
    def time_s(self) -> float:
        return self._clock.time_s

    def prepare(self, segment: Segment) -> Segment:
        if self.queue is not None and self._is_simulated:  # such runs plan one segment at a time
            events = self.queue.run(segment.stop, together=segment.global_average)
            segment = replace(segment, async_events=events)
        return replace(segment, pace=self._clock.pace)

    def advance(self, segment: Segment, report: Report) -> None:
        clock, queue = self._clock, self.queue
        if queue is not None:
            if not self._is_simulated:  # real workers need the queue only for the clock
                queue.run(segment.stop, together=segment.global_average)
            clock.now = np.full_like(clock.now, queue.time_s)
        for event in report.events:
            clock.advance(event)
        if queue is not None:
            queue.time_s = clock.time_s

    def regroup(self, members: Sequence[int], topology: Topology | None) -> None:
        self._clock.regroup(members, topology)

    def columns(self) -> Record:
        return {} if self.queue is None else {**self.queue.metrics()}

    def state(self) -> dict[str, Any]:
        pace = self._clock.pace
        queue = None if self.queue is None else self.queue.state()
        return self._clock.state() | {"queue": queue, "pace": pace and [*pace]}

    def restore(self, state: dict[str, Any]) -> None:
        self._clock.restore(state)
        if self.queue is not None:
            self.queue.restore(state["queue"])
        # If the number of workers has changed, keep the pace computed from the clock.
        if state["pace"] is not None and len(state["pace"]) == self._workers:
            self._set_pace(tuple(state["pace"]))

    def restore_links(self, state: dict[str, Any]) -> None:
        try:
            if state["links"]:
                self._clock.restore_links(state["links"])
        except TypeError, ValueError, OverflowError:
            raise StorageError("the state of the simulated clock is invalid") from None

    def _set_pace(self, pace: tuple[float, ...]) -> None:
        """Set the fraction of steps in which each worker trains, and report slow workers."""
        self._clock.pace = pace
        if min(pace) < 1:
            slow = ", ".join(f"{i}: {share:.0%}" for i, share in enumerate(pace) if share < 1)
            say(f"slow workers and the share of steps in which they train: {slow}")


def step_seconds(experiment: Experiment, engine: RunEngine) -> np.ndarray:
    """Return each worker's seconds per step, [n]: `network.compute_ms`, or else a measurement."""
    config = experiment.config
    if config.network.compute_ms is None:
        return engine.step_seconds()
    return np.full(config.workers, config.network.compute_ms * 1e-3)


def tensor_bytes_of(experiment: Experiment) -> list[int]:
    """Return the size of each trained parameter in bytes, in the order of the flat model."""
    parts = trained_parts(experiment.task.model).values()
    return [part.numel() * experiment.dtype.itemsize for part in parts]


def clock_of(experiment: Experiment, compute_s: np.ndarray) -> Clock:
    """Build a run's simulated clock from each worker's nominal seconds per step, shape [n]."""
    steps = experiment.config.record.timeline
    timeline = Timeline(steps) if steps else None
    early = early_sending(experiment.config, experiment.algorithm, tensor_bytes_of(experiment))
    return Clock(
        compute_s,
        topology=experiment.topology,
        timeline=timeline,
        early=early,
        participation=experiment.participation,
        **experiment.clock,
    )


def queue_of(experiment: Experiment, clock: Clock, engine: RunEngine) -> EventHeap | None:
    """Build the queue of simulated events. Return None for a synchronous run."""
    rule = experiment.algorithm.rule
    if experiment.matchings is None:
        return engine.event_queue(clock)
    assert isinstance(rule, AsynchronousRule)
    size = experiment.message_size

    def link_s(i: int, j: int) -> float:
        return max(clock.link_s(i, j, size), clock.link_s(j, i, size))

    return EventQueue(
        experiment.matchings,
        rule.exchanges,
        clock.compute_s_of,
        link_s,
        clock.timeline,
        lambda pairs: clock.shared_s(pairs, size),
    )
