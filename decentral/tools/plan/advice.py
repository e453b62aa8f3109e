"""One method with all its options for a training with DDP whose step and link were measured."""

from typing import NamedTuple

from decentral.tools.plan.candidates import Candidate
from decentral.tools.plan.cluster import Cluster
from decentral.tools.plan.estimate import NEARLY
from decentral.tools.plan.language_models import clock_of_hosts, seconds_of_step
from decentral.tools.plan.quality import cost_in_words

PERIODS = (10, 20, 30, 50, 100, 200, 500)
FEWEST_ROUNDS = 10  # the outer settings were not measured for fewer


class Advice(NamedTuple):
    """What to train with.

    candidate  its `method` and `options` are the arguments of `decentral.wrap`
    step_s     mean seconds of a step with it, on the simulated clock
    cost       sentences on what such settings have cost in loss, with its source
    """

    candidate: Candidate
    step_s: float
    cost: str


def advise(cluster: Cluster, size: float, steps: float | None) -> Advice:
    """DiLoCo with the shortest period whose step takes at most 10% longer than computing alone. If
    there is none, with the longest period that leaves the training ten rounds.

    cluster: its `network` has `latency_ms` and `bandwidth_gbps`. size: bytes of an average.
    steps: of the whole training; None if they are not known.
    """
    periods = [p for p in PERIODS if steps is None or p * FEWEST_ROUNDS <= steps] or PERIODS[:1]
    these = [Candidate("diloco", None, p).tuned(steps, cluster.workers) for p in periods]
    step_s = {each: seconds_of_step(each, clock_of_hosts(cluster), size) for each in these}
    limit_s = (1 + NEARLY) * cluster.compute_s
    best = next((each for each in these if step_s[each] <= limit_s), these[-1])
    return Advice(best, step_s[best], cost_in_words(cluster.workers))
