"""Measures the network between workers, with the global average that `wrap` would take."""

import time

import torch
import torch.distributed as dist

from decentral.network.timeout import FixedTimeout
from decentral.network.transport import Transport
from decentral.tools.profile.measurements import Link
from decentral.wrapper.core.replica_groups import ReplicaGroups, comm_of, open_exchange_group

FIRST_BYTES, MAX_BYTES = 2**18, 2**26  # of a probe; the script may leave little memory free
LONG_ENOUGH_S = 1.0
TRIES = 3


def measure_link(
    replica_groups: ReplicaGroups, device: torch.device, size: int, timeout_s: float
) -> Link:
    """Time averages of one number, and of up to `size` bytes. All processes must call this."""
    group = open_exchange_group(replica_groups, device, timeout_s)
    comm = comm_of(replica_groups, None, Transport(group, str(device), FixedTimeout(timeout_s)))

    def seconds(probe: int) -> float:
        """The median over some tries, of the slowest process: the same number on all."""
        x, taken = torch.zeros(max(1, probe // 4), dtype=torch.float32, device=device), []
        for _ in range(TRIES):
            dist.barrier()
            began = now(device)
            comm.start_mean(x, 0, counted=False)(x)
            taken.append(now(device) - began)
        slowest = torch.tensor(taken, dtype=torch.float32, device=device)
        dist.all_reduce(slowest, dist.ReduceOp.MAX)
        return float(slowest.median())

    least_s, largest = seconds(0), min(size, MAX_BYTES)
    probe = min(FIRST_BYTES, largest)
    while (probe_s := seconds(probe)) < least_s + LONG_ENOUGH_S and probe < largest:
        probe = min(4 * probe, largest)
    is_far = comm.transport.is_far
    comm.close()
    return link_of(len(replica_groups.workers), least_s, probe, probe_s, is_far)


def link_of(workers: int, least_s: float, size: int, size_s: float, is_far: bool = False) -> Link:
    """The link on which the clock's ring needs `size_s` to average `size` bytes, and `least_s` for
    none. It has 2 (n-1) hops, each with an n-th of the bytes. Distant workers wait only for a round
    trip, and for half of one if they send much."""
    hops = 2 * (workers - 1)
    if is_far:
        latency_s = waiting_s = min(least_s, size_s) / 2
    else:
        waiting_s = min(least_s, size_s / 2)  # for few bytes, the difference is noise
        latency_s = waiting_s / hops
    return Link(latency_s * 1e3, hops * size / workers / (size_s - waiting_s) * 8e-9)


def now(device: torch.device) -> float:
    """Seconds on a clock, once the device has done what it was given."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter()
