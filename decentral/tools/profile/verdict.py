"""Whether DDP should stay, or which method is faster: a pure function of the measurements."""

from typing import NamedTuple

from decentral.tools.plan.advice import Advice, advise
from decentral.tools.plan.cluster import Cluster
from decentral.tools.profile.measurements import Measurements

# Fewer averages cost some percent of loss, which a smaller gain in time does not make up for.
LEAST_SPEED_UP = 1.2
# DDP's own work and the system's scheduler take about so long, also if the network takes no time.
LEAST_WAITING_S = 0.005


class Verdict(NamedTuple):
    """advice: None if DDP should stay. speed_up: of the best method, over DDP."""

    advice: Advice | None
    speed_up: float


def decide(measured: Measurements) -> Verdict:
    """The advice of `plan` for the measured step and link, if it is worth following."""
    link = measured.link
    network = {"latency_ms": link.latency_ms, "bandwidth_gbps": link.bandwidth_gbps}
    cluster = Cluster(measured.workers, max(measured.local_s), network)
    advice = advise(cluster, measured.size, measured.loop.steps)
    speed_up = measured.ddp_s / advice.step_s
    is_worth_it = (
        measured.machines > 1
        and speed_up >= LEAST_SPEED_UP
        and measured.waiting_s >= LEAST_WAITING_S
    )
    return Verdict(advice if is_worth_it else None, speed_up)
