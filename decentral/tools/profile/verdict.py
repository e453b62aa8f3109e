"""Whether DDP should stay, or which method is faster: a pure function of the measurements."""

from typing import NamedTuple

from decentral.tools.plan.advice import Advice, advise
from decentral.tools.plan.cluster import Cluster
from decentral.tools.plan.language_models import clock_of_hosts
from decentral.tools.profile.measurements import Measurements

# Fewer averages cost some percent of loss, which a smaller gain in time does not make up for.
LEAST_SPEED_UP = 1.2
# DDP's own work and the system's scheduler take about so long, also if the network takes no time.
LEAST_WAITING_S = 0.005


class Verdict(NamedTuple):
    """What to do.

    advice           None if DDP should stay
    speed_up         of the best method, over DDP
    network_is_slow  whether a step waits for it long enough to matter
    """

    advice: Advice | None
    speed_up: float
    network_is_slow: bool


def decide(measured: Measurements) -> Verdict:
    """The advice of `plan` for the measured step and link, if it is worth following."""
    link, local_s = measured.link, max(measured.local_s)
    network = {"latency_ms": link.latency_ms, "bandwidth_gbps": link.bandwidth_gbps}
    cluster = Cluster(measured.workers, local_s, network)
    # Workers also wait for each other on a fast link, because their steps vary.
    sending_s = measured.averages * clock_of_hosts(cluster).all_reduce_s(measured.size)
    matters_s = max(LEAST_WAITING_S, (LEAST_SPEED_UP - 1) * local_s)
    is_slow = measured.machines > 1 and min(measured.waiting_s, sending_s) >= matters_s
    advice = advise(cluster, measured.size, measured.loop.steps)
    speed_up = measured.ddp_s / advice.step_s
    return Verdict(advice if is_slow and speed_up >= LEAST_SPEED_UP else None, speed_up, is_slow)
