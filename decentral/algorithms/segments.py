"""Asks a method's schedule for the next segment, and tells it what workers have measured.

The coordinator of a run and the optimizer of `wrap` both use these functions.
"""

import math
from collections.abc import Collection

from decentral.algorithms.algorithm import Algorithm
from decentral.topology import Topology
from decentral.training.segment import Segment


def next_segment(algorithm: Algorithm, start: int, stops: Collection[int]) -> Segment:
    """The segment from step `start` to the first of `stops`, or to where the schedule acts."""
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
        # A global average leaves no distance between the models to watch.
        watch=watch is not None and stop == watch + 1 and not averages,
    )


def show_distance(
    algorithm: Algorithm,
    topology: Topology,
    step: int,
    moved: float,
    gradient_square: float,
    lr: float,
) -> None:
    """Tell the schedule how far apart the models were at `step`.

    moved, gradient_square: how far averaging with neighbours moved the models, and the norm of
    their gradients; mean squares over the workers.
    """
    turn = step // algorithm.gossip_period
    distance = math.sqrt(moved) * topology.disagreement(turn)
    algorithm.schedule.watch(step, distance, math.sqrt(gradient_square), lr)
