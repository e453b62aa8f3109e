"""Builds the simulated clock of a run, and the event queue of workers that are not in lockstep."""

import numpy as np

from decentral.engines.clock.backward import early_sending
from decentral.engines.clock.event_heap import EventHeap
from decentral.engines.clock.event_queue import EventQueue
from decentral.engines.engine import Engine
from decentral.engines.experiment import Experiment
from decentral.topology.timing.clock import Clock
from decentral.topology.timing.timeline import Timeline
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.model.flat_model import trained_parts


def step_seconds(experiment: Experiment, engine: Engine) -> np.ndarray:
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
        compute_s, topology=experiment.topology, timeline=timeline, early=early, **experiment.clock
    )


def queue_of(experiment: Experiment, clock: Clock, engine: Engine) -> EventHeap | None:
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
