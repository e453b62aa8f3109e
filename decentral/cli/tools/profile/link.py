"""Measures the network between workers, with the same global average that `wrap` uses."""

import time
from collections.abc import Callable
from statistics import median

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

    def mean_s(x: torch.Tensor) -> float:
        dist.barrier()
        seconds = duration_s(lambda: comm.start_mean(x, 0, counted=False)(x), device)
        slowest = torch.tensor([seconds], dtype=torch.float32, device=device)
        dist.all_reduce(slowest, dist.ReduceOp.MAX)
        return slowest.item()

    empty_s = median(mean_s(_message(0, device)) for _ in range(TRIES))
    probe, durations = time_large_message(mean_s, device, empty_s + MIN_PROBE_S, size)
    is_far = comm.transport.is_far
    comm.close()
    return link_of(len(replica_groups.workers), empty_s, probe, median(durations), is_far)


def time_large_message(
    exchange_s: Callable[[torch.Tensor], float],
    device: torch.device,
    enough_s: float,
    max_bytes: int = MAX_BYTES,
) -> tuple[int, list[float]]:
    """Double a message until it takes `enough_s`. Return its size, and the seconds of more tries.

    `exchange_s` must return the same duration on all workers, so that they agree on the next size.
    """
    largest = min(max_bytes, MAX_BYTES)
    size = min(FIRST_BYTES, largest)
    while exchange_s(message := _message(size, device)) < enough_s and size < largest:
        size = min(2 * size, largest)
    return size, [exchange_s(message) for _ in range(TRIES)]


def _message(size: int, device: torch.device) -> torch.Tensor:
    return torch.zeros(max(1, size // 4), dtype=torch.float32, device=device)


def link_of(workers: int, empty_s: float, size: int, size_s: float, is_far: bool = False) -> Link:
    """Fit a link's latency and bandwidth to the times of an empty average and one of `size`.

    The clock's ring all-reduce has 2 (n-1) hops, each with 1/n of the bytes. Distant workers wait
    only for one round trip, or for half a round trip if the message is large.
    """
    hops = 2 * (workers - 1)
    if is_far:
        latency_s = waiting_s = min(empty_s, size_s) / 2
    else:
        waiting_s = min(empty_s, size_s / 2)  # for few bytes, the difference is noise
        latency_s = waiting_s / hops
    return Link(latency_s * 1e3, hops * size / workers / (size_s - waiting_s) * 8e-9)


def duration_s(function: Callable[[], object], device: torch.device) -> float:
    """Return the duration of a call of `function`, including its work on `device`."""
    began = now(device)
    function()
    return now(device) - began


def now(device: torch.device) -> float:
    """Wait for the work queued on `device`, and return `time.perf_counter()`."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter()
