"""`Method`, which joins a step rule and a schedule, and the functions that follow this schedule.

The coordinator of a run and the optimizer of `wrap` both use these functions.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, field

from decentral.core.comm import Averaging
from decentral.core.rule import Rule
from decentral.core.schedules import Never, Schedule
from decentral.core.segment import Segment
from decentral.core.topology import Topology


@dataclass(frozen=True)
class Method:
    """What a worker does in a step, and with whom it averages. `Algorithm` adds optional parts.

    Attributes:
        rule: Defines what a worker does in one step.
        between: Whom a worker averages with between global averages.
        schedule: Decides which steps end in a global average. By default, none does.
    """

    rule: Rule
    between: Averaging
    schedule: Schedule = field(default_factory=Never)
    gossip_period = 1  # steps between two averages with neighbours

    @property
    def needs_topology(self) -> bool:
        """Whether workers average with their neighbours."""
        return self.between is Averaging.NEIGHBOURS

    def averaging_at(self, step: int, segment: Segment) -> Averaging:
        """Return who averages at `step`: all workers, each group, neighbours or nobody."""
        if step == segment.stop - 1 and segment.global_average:
            return Averaging.EVERYONE
        if (period := self.schedule.group_period) is not None and (step + 1) % period == 0:
            return Averaging.GROUP
        if segment.between is Averaging.NEIGHBOURS and (step + 1) % self.gossip_period:
            return Averaging.NOBODY
        return segment.between


def next_segment(method: Method, start: int, stops: Collection[int]) -> Segment:
    """Return the next range of steps for the workers to run, beginning at step `start`.

    The range ends with the schedule's next global average or measurement, or just before the
    smallest step in `stops`, whichever comes first.
    """
    schedule = method.schedule
    average, watch = schedule.next_average(start), schedule.next_watch(start)
    stop = min([*stops, *(step + 1 for step in (average, watch) if step is not None)])
    averages = average is not None and stop == average + 1
    return Segment(
        start=start,
        stop=stop,
        between=method.between,
        global_average=averages,
        record=False,
        # After a global average the consensus distance is zero, so there is nothing to measure.
        informs_schedule=watch is not None and stop == watch + 1 and not averages,
    )


def adapt_to_consensus(
    method: Method,
    topology: Topology,
    step: int,
    moved: float,
    gradient_square: float,
    lr: float,
) -> None:
    """Estimate the consensus distance at `step`, and pass it to the method's schedule.

    `moved` is the squared distance that gossip moved a model, and `gradient_square` the squared
    gradient norm. Both are averaged over the present workers, which `topology` connects.
    """
    turn = step // method.gossip_period
    distance = math.sqrt(moved) * topology.disagreement(turn)
    method.schedule.watch(step, distance, math.sqrt(gradient_square), lr)
