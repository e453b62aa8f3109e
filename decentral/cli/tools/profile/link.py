"""Measures the network between workers, with the same global average that `wrap` uses."""

import time

import torch
import torch.distributed as dist

from decentral.cli.tools.profile.measurements import Link
from decentral.network.timeout import FixedTimeout
from decentral.network.transport import Transport
from decentral.wrapper.core.replica_groups import ReplicaGroups, create_comm, open_exchange_groups

FIRST_BYTES, MAX_BYTES = 2**18, 2**26  # of a probe; the script may leave little memory free
MIN_PROBE_S = 1.0  # the probe grows until it takes this much longer than an empty one
TRIES = 3


def measure_link(
    replica_groups: ReplicaGroups, device: torch.device, size: int, timeout_s: float
) -> Link:
    """Measure latency and bandwidth by averaging messages of up to `size` bytes.

    All processes must call this function.
    """
    group, _ = open_exchange_groups(replica_groups, device, timeout_s) or (
        replica_groups.group,
        None,
    )
    comm = create_comm(replica_groups, None, Transport(group, str(device), FixedTimeout(timeout_s)))

    def seconds(probe: int) -> float:
        """Return the slowest process's median time to average `probe` bytes, on all processes."""
        x = torch.zeros(max(1, probe // 4), dtype=torch.float32, device=device)
        durations = []
        for _ in range(TRIES):
            dist.barrier()
            began = now(device)
            comm.start_mean(x, 0, counted=False)(x)
            durations.append(now(device) - began)
        slowest = torch.tensor(durations, dtype=torch.float32, device=device)
        dist.all_reduce(slowest, dist.ReduceOp.MAX)
        return float(slowest.median())

    empty_s = seconds(0)
    largest = min(size, MAX_BYTES)
    probe = min(FIRST_BYTES, largest)
    while (probe_s := seconds(probe)) < empty_s + MIN_PROBE_S and probe < largest:
        probe = min(4 * probe, largest)
    is_far = comm.transport.is_far
    comm.close()
    return link_of(len(replica_groups.workers), empty_s, probe, probe_s, is_far)


def link_of(workers: int, empty_s: float, size: int, size_s: float, is_far: bool = False) -> Link:
    """Fit a link's latency and bandwidth to the measured times of two averages.

    The clock's ring all-reduce has 2 (n-1) hops, each with 1/n of the bytes. Distant workers wait
    only for one round trip, or for half a round trip if the message is large.

    Args:
        workers: The number of workers, n.
        empty_s: The duration of an average of one number.
        size: The size of the large message, in bytes.
        size_s: The duration of an average of the large message.
        is_far: Whether the transport treats the workers as distant.
    """
    hops = 2 * (workers - 1)
    if is_far:
        latency_s = waiting_s = min(empty_s, size_s) / 2
    else:
        waiting_s = min(empty_s, size_s / 2)  # for few bytes, the difference is noise
        latency_s = waiting_s / hops
    return Link(latency_s * 1e3, hops * size / workers / (size_s - waiting_s) * 8e-9)


def now(device: torch.device) -> float:
    """Wait for the work queued on `device`, and return `time.perf_counter()`."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter()
