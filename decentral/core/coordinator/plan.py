"""`RunPlan`, which is all that the coordinator knows about a run before it starts."""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Protocol

from decentral.core.coordinator.norm_test import NormTest
from decentral.core.method import Method
from decentral.core.topology import Topology
from decentral.core.weighting import Weighting


@dataclass(frozen=True)
class Changes:
    """The sorted ids of the workers that are killed, leave or join before a step."""

    killed: tuple[int, ...] = ()
    left: tuple[int, ...] = ()
    joined: tuple[int, ...] = ()


class ScriptedChanges(Protocol):
    """Says in advance when workers leave and join: see `Faults` in network/faults.py."""

    def next_change(self, step: int, members: Collection[int]) -> int | None: ...

    def changes(self, step: int, members: Collection[int]) -> Changes: ...


@dataclass(frozen=True)
class RunPlan:
    """The final values of a run. The defaults describe workers that never change.

    Attributes:
        method: The step rule and the schedule of global averages.
        workers: The maximum number of workers.
        steps: The number of steps of each worker.
        record_every: The number of steps between two records.
        topology_of: Returns the topology of the given workers. An adaptive schedule needs it.
        weighting_of: Returns their weights in a global average, or None if these are equal.
        initial_lr: The learning rate of the first step, for an adaptive schedule.
        accumulate: The number of batches in a step.
        norm_test: Increases that number during the run.
        pause_every: The number of steps between two pauses with a record, for diagnostics.
        measures_drift: Whether these records have the distance from the last global average.
        evaluates_workers: Whether the caller evaluates the workers' own models before an average.
        stops_if_not_finite: Whether the first loss that is not finite makes the run fail.
        stops_if_lost: Whether the run fails once no worker has a finite model.
        initial_workers: The number of workers with which the run has begun. By default, all.
        scripted: The scripted kills, departures and joins.
        on_worker_failure: "stop", "shrink" or "replace".
        is_elastic: Whether absent workers join as soon as they can.
    """

    method: Method
    workers: int
    steps: int
    record_every: int | None
    topology_of: Callable[[Sequence[int]], Topology | None] = lambda members: None
    weighting_of: Callable[[Sequence[int]], Weighting | None] = lambda members: None
    initial_lr: float = math.nan
    accumulate: int = 1
    norm_test: NormTest | None = None
    pause_every: int | None = None
    measures_drift: bool = False
    evaluates_workers: bool = False
    stops_if_not_finite: bool = False
    stops_if_lost: bool = True
    initial_workers: int | None = None
    scripted: ScriptedChanges | None = None
    on_worker_failure: str = "stop"
    is_elastic: bool = False
