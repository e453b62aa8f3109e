"""Gets the next segment from a method's schedule, and passes the workers' measurements to it.

The coordinator of a run and the optimizer of `wrap` both use these functions.
"""

import math
from collections.abc import Collection

from decentral.algorithms.algorithm import Algorithm
from decentral.core.segment import Segment
from decentral.topology import Topology


def next_segment(algorithm: Algorithm, start: int, stops: Collection[int]) -> Segment:
    """Return the next range of steps for the workers to run, beginning at step `start`.

    The range ends with the schedule's next global average or measurement, or just before the
    smallest step in `stops`, whichever comes first.
    """
    schedule = algorithm.schedule
    average, watch = schedule.next_average(start), schedule.next_watch(start)
    stop = min([*stops, *(step + 1 for step in (average, watch) if step is not None)])
    averages = average is not None and stop == average + 1
    return Segment(
        start=start,
        stop=stop,
        between=algorithm.between,
        global_average=averages,
        record=False,
        # After a global average the consensus distance is zero, so there is nothing to measure.
        informs_schedule=watch is not None and stop == watch + 1 and not averages,
    )


def adapt_to_consensus(
    algorithm: Algorithm,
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
    turn = step // algorithm.gossip_period
    distance = math.sqrt(moved) * topology.disagreement(turn)
    algorithm.schedule.watch(step, distance, math.sqrt(gradient_square), lr)
