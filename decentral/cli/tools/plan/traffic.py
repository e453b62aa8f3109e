"""Finds what a synchronous method sends and when, by running it on a tiny model."""

from collections.abc import Iterator
from dataclasses import replace
from functools import cache

import torch

from decentral.cli.tools.plan.candidates import FRAGMENTS, Candidate
from decentral.config.reading import load
from decentral.core.events import Event
from decentral.core.method import next_segment
from decentral.core.synchronous import SynchronousReplica
from decentral.engines.experiment import Experiment, build
from decentral.engines.resolving import DTYPES
from decentral.engines.simulator.engine import Simulator
from decentral.tasks import Task
from decentral.utils.generators import forked_generators

MAX_WORKERS = 3  # more workers exchange in the same pattern, in smaller pieces
SHAPE = (2 * MAX_WORKERS * FRAGMENTS, 1024)  # all fragments and pieces have whole rows


class Traffic:
    """The events of each step of a method whose exchanges repeat after `period` steps."""

    def __init__(self, experiment: Experiment, period: int):
        self._period = period
        self._steps: list[list[Event]] = []
        algorithm = experiment.algorithm
        with forked_generators():
            replica = Simulator(experiment).replica
            assert isinstance(replica, SynchronousReplica)
            # The first periods differ, because nothing is in flight when they begin.
            for step in range(2 * period + 2):
                segment = next_segment(algorithm, step, [step + 1])
                is_local = not replica.exchanges(segment)
                events = (
                    [Event("compute", step, 0)] if is_local else replica.run_steps(segment).events
                )
                self._steps.append(events)

    def at(self, step: int) -> list[Event]:
        """Return the events that finish at `step`."""
        shift = max(0, (step - len(self._steps)) // self._period + 1) * self._period
        return [event._replace(step=event.step + shift) for event in self._steps[step - shift]]


def events_of(
    candidate: Candidate,
    step: int,
    workers: int,
    size: float,
    dtype: str = "float32",
    buffers: int = 0,
) -> Iterator[Event]:
    """Yield the events of a candidate at `step`, for the simulated clock.

    `size` is the size of the parameters as the method sends them, in bytes. `buffers` counts the
    numbers that are averaged beside them, such as the statistics of BatchNorm.
    """
    traced = min(workers, MAX_WORKERS)
    traffic, whole = _traffic(candidate, traced, dtype, buffers > 0)
    for event in traffic.at(step):
        share = traced / workers if event.kind == "direct" else 1
        scaled = buffers * event.size if event.beside else size * event.size / whole * share
        yield event._replace(size=round(scaled))


@cache
def _traffic(
    candidate: Candidate, workers: int, dtype: str, has_buffer: bool
) -> tuple[Traffic, int]:
    """Return the traffic of a tiny model, and the size in which that model is sent."""
    if candidate.topology not in (None, "ring"):  # the clock knows who the neighbours are
        return _traffic(replace(candidate, topology="ring"), workers, dtype, has_buffer)
    config = {
        "workers": workers,
        "steps": 1,
        "dtype": dtype,
        "buffers": "average" if has_buffer else "local",
        "task": {"name": _tiny_task, "batch_size": 1},
        "optimizer": {"name": "sgd", "lr": 0.1},
        **candidate.config,
    }
    traffic = Traffic(build(load(config), check=False), candidate.period or 1)
    return traffic, candidate.sent_bytes((SHAPE,), DTYPES[dtype], workers)


def _tiny_task(workers: int, seed: int) -> Task:
    model = torch.nn.Linear(SHAPE[1], SHAPE[0], bias=False)
    model.register_buffer("statistic", torch.zeros(1))
    data = torch.zeros(workers, SHAPE[1]), torch.zeros(workers, SHAPE[0])
    return Task(model, torch.nn.functional.mse_loss, data)
