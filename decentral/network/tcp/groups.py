"""Opens the process groups in which workers exchange, beside those of torch.distributed."""

import os
from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from decentral.network.tcp import pipelined
from decentral.network.tcp.distance import connections_for, is_far, send_buffer
from decentral.network.tcp.gloo_sockets import OwnSockets
from decentral.network.tcp.sockets import LOCAL

_Gloo: Any = dist.ProcessGroupGloo  # torch declares a part of it only
BLOCKING_WAIT = "TORCH_NCCL_BLOCKING_WAIT"


def connections_of(group: dist.ProcessGroup) -> int:
    """How many connections each process of a group has to each other one."""
    if not sends_from_host(group):
        return 1
    backend: Any = group._get_backend(torch.device("cpu"))
    return len(backend.options._devices) if isinstance(backend, _Gloo) else 1


def sends_from_host(group: dist.ProcessGroup) -> bool:
    """Whether the group can send tensors in host memory. NCCL alone cannot."""
    return torch.device("cpu") in group._device_types


def open_group(
    store: dist.Store,
    rank: int,
    n: int,
    timeout: timedelta,
    backend: str = "gloo",
    connections: int = 1,
    address: str | None = None,
) -> dist.ProcessGroup:
    """A process group that torch.distributed does not know, beside the default one.

    Its processes meet in `store`. The connections of gloo close once nobody refers to the group;
    those of nccl need its `abort`.

    connections: of gloo, from each process to each other one; at least one for each interface.
    address: on which gloo listens. By default it takes the first one of each interface.
    """
    group = dist.ProcessGroup(store, rank, n)
    options = _Gloo._Options()
    devices = _devices(connections, address)
    options._timeout, options._threads, options._devices = timeout, 2 * len(devices), devices
    gloo = dist.ProcessGroupGloo(dist.PrefixStore("cpu", store), rank, n, options)
    kinds = dist.ProcessGroup.BackendType
    group._set_default_backend(kinds.GLOO)
    group._register_backend(torch.device("cpu"), kinds.GLOO, gloo)
    if backend == "nccl":  # gloo sends the headers
        options = dist.ProcessGroupNCCL.Options()
        options._timeout = timeout
        options.global_ranks_in_group = [*range(n)]
        # Its waits need deadlines, as gloo's have. It reads this once, here.
        before = os.environ.get(BLOCKING_WAIT)
        os.environ[BLOCKING_WAIT] = "1"
        nccl = dist.ProcessGroupNCCL(dist.PrefixStore("cuda", store), rank, n, options)
        os.environ.pop(BLOCKING_WAIT)
        if before is not None:
            os.environ[BLOCKING_WAIT] = before
        group._register_backend(torch.device("cuda"), kinds.NCCL, nccl)
    return group


def group_of_one() -> dist.ProcessGroup:
    """A group of this process alone, which no other machine can reach."""
    return open_group(dist.HashStore(), 0, 1, timedelta(seconds=1), address=LOCAL)


def _devices(connections: int, address: str | None) -> list[Any]:
    """Where gloo opens connections: at an address, or on the interfaces that torch would take."""
    if address is not None:
        return [_Gloo.create_device(hostname=address) for _ in range(connections)]
    names = [name for name in os.environ.get("GLOO_SOCKET_IFNAME", "").split(",") if name]
    if not names:
        return [_Gloo.create_default_device() for _ in range(connections)]
    count = max(connections, len(names))
    return [_Gloo.create_device(interface=names[n % len(names)]) for n in range(count)]


def for_distance(
    group: dist.ProcessGroup,
    round_trips_s: Collection[float],
    store: dist.Store,
    timeout: timedelta,
    address: str | None = None,
) -> dist.ProcessGroup:
    """`group`, or one for long links, if some of its processes are far from each other.

    That has several connections, and an all-reduce of its own. All processes must call this, each
    with its round trips to the others.
    """
    options = dist.AllreduceOptions()
    options.reduceOp, options.timeout = dist.ReduceOp(dist.ReduceOp.MAX), timeout
    needed = connections_for(max(round_trips_s, default=0.0), send_buffer())
    most = torch.tensor([needed, not all(map(is_far, round_trips_s))])
    group.allreduce([most], options).wait()
    connections, some_are_near = most.tolist()
    if connections == 1:
        return group
    store = dist.PrefixStore("far", store)
    patience, sockets = timeout * connections, OwnSockets()
    with sockets:
        far = open_group(store, group.rank(), group.size(), patience, "gloo", connections, address)
    sockets.pace()
    sockets.forget()
    pipelined.use_for(far, connections, around_ring=bool(some_are_near))
    return far


def open_groups(
    store: dist.Store,
    rank: int,
    n: int,
    groups: Sequence[np.ndarray],
    timeout: timedelta,
    backend: str = "gloo",
    address: str | None = None,
) -> tuple[dist.ProcessGroup, dist.ProcessGroup | None]:
    """As `open_group`: a process group of all, and another for this rank's own of `groups`."""
    everyone, own = open_group(store, rank, n, timeout, backend, address=address), None
    for number, members in enumerate(groups):
        if rank in members:
            place = dist.PrefixStore(f"group/{number}", store)
            size, own_rank = len(members), members.tolist().index(rank)
            own = open_group(place, own_rank, size, timeout, backend, address=address)
    return everyone, own
