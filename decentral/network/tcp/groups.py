"""Opens the process groups for exchanges between workers, outside of torch's group registry."""

import os
import threading
from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, NamedTuple
from weakref import WeakSet, finalize

import numpy as np
import torch
import torch.distributed as dist

from decentral.network.tcp import pipelined
from decentral.network.tcp.gloo_sockets import OwnSockets
from decentral.network.tcp.kernel import send_buffer
from decentral.network.tcp.sockets import LOCAL
from decentral.topology.timing.tcp import connections_for, needs_pipeline, needs_ring
from decentral.utils.environment import with_variables

_Gloo: Any = dist.ProcessGroupGloo  # torch's type stubs are incomplete
# Waits have deadlines, as with gloo, and an error raises instead of ending the process.
NCCL_VARIABLES = {"TORCH_NCCL_BLOCKING_WAIT": "1", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0"}
_aborted: WeakSet[dist.ProcessGroup] = WeakSet()
_started: WeakSet[dist.ProcessGroup] = WeakSet()  # those that have a communicator


def connections_of(group: dist.ProcessGroup) -> int:
    """Return the number of TCP connections between each pair of processes in `group`."""
    if not sends_from_host(group):
        return 1
    backend: Any = group._get_backend(torch.device("cpu"))
    return len(backend.options._devices) if isinstance(backend, _Gloo) else 1


def sends_from_host(group: dist.ProcessGroup) -> bool:
    """Return whether `group` can send CPU tensors. A group with only NCCL cannot."""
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
    """Open a process group that is independent of the default group, and unknown to torch.

    gloo's connections close when no reference to the group remains. An NCCL group requires
    `start_communicator` before its first operation on a GPU, and `abort_groups` after its last.

    Args:
        store: The store in which the processes meet.
        rank: The rank of this process in the new group.
        n: Number of processes.
        timeout: The timeout for connecting, and the default for operations.
        backend: "gloo", or "nccl" for NCCL on GPU tensors and gloo on CPU tensors.
        connections: Number of gloo connections between each pair of processes. Without `address`,
            there is at least one per network interface.
        address: The address on which gloo listens. Defaults to the first of each interface.
    """
    group = dist.ProcessGroup(store, rank, n)
    options = _Gloo._Options()
    devices = _devices(connections, address)
    options._timeout = timeout
    options._threads = 2 * len(devices)
    options._devices = devices
    gloo = dist.ProcessGroupGloo(dist.PrefixStore("cpu", store), rank, n, options)
    kinds = dist.ProcessGroup.BackendType
    group._set_default_backend(kinds.GLOO)
    group._register_backend(torch.device("cpu"), kinds.GLOO, gloo)
    if backend == "nccl":  # gloo sends the headers
        options = dist.ProcessGroupNCCL.Options()  # pyright: ignore
        # An abort then only revokes the communicator, which another thread may still be using.
        options.enable_reconfigure = True
        options._timeout = timeout
        options.global_ranks_in_group = [*range(n)]
        # NCCL's start may block on the store, and with it all other users of that connection.
        nccl_store = dist.PrefixStore("cuda", store.clone())  # pyright: ignore
        # Without a device, torch would derive one from the rank.
        device = group.bound_device_id = torch.device("cuda", torch.cuda.current_device())
        with with_variables(NCCL_VARIABLES):  # only the constructor reads them
            nccl = dist.ProcessGroupNCCL(nccl_store, rank, n, options, device)  # pyright: ignore
        group._register_backend(torch.device("cuda"), kinds.NCCL, nccl)
    return group


def lazy_nccl_options() -> Any:
    """Return the options for an NCCL group that starts with its first operation.

    By default, a group starts when it is created, and all processes of the job must take part.
    """
    options: Any = dist.ProcessGroupNCCL.Options()
    options.lazy_init = True
    return options


def start_communicator(group: dist.ProcessGroup, device: torch.device, timeout: timedelta) -> None:
    """Create the NCCL communicator of `group`, and run its first collective.

    This blocks until all processes of `group` have called it, or until `timeout`. An abort does not
    end that wait, so call this in a thread that can be abandoned.
    """
    group.set_timeout(timeout)
    nccl: Any = group._get_backend(device)
    store = group.get_group_store().clone()  # pyright: ignore
    store.set(f"nccl/{group.rank()}", nccl.get_reconfigure_handle())
    keys = [f"nccl/{rank}" for rank in range(group.size())]
    store.wait(keys, timeout)
    _reconfigure(nccl, 0, [handle.decode() for handle in store.multi_get(keys)])
    _started.add(group)
    finalize(group, _free_communicator, nccl).atexit = False
    if is_aborted(group):
        group.abort()  # `abort_groups` has skipped it
    group.allreduce([torch.zeros(1, device=device)]).wait()


def _reconfigure(nccl: Any, uuid: int, handles: list[str]) -> None:
    """Replace the communicator of the backend `nccl` by one of the processes with `handles`."""
    options: Any = dist.distributed_c10d.ReconfigureOptions()  # experimental
    options.uuid = uuid
    options.handles = handles
    nccl.reconfigure(options)


def _free_communicator(nccl: Any) -> None:
    """Free the communicator of the backend `nccl`, once no thread refers to its group.

    A shutdown alone would report the failed operations, or wait for a dead peer. A reconfiguration
    to only this process discards both.
    """
    with suppress(RuntimeError):  # torch's destructor frees what remains, with a warning
        _reconfigure(nccl, 1 + nccl.rank(), [nccl.get_reconfigure_handle()])
        nccl.shutdown()


def abort_groups(groups: list[dist.ProcessGroup]) -> None:
    """Abort the NCCL `groups`, and remove them from the list. Two threads may do so at once.

    An abort revokes the communicator: pending operations fail, and new operations are refused. It
    may wait for all kernels on the GPU, including those that only the abort of another group ends.
    So the aborts run concurrently.
    """
    _aborted.update([*groups])  # first, because an abort ends the waits of other threads
    threads = []
    with suppress(IndexError):
        while True:
            group = groups.pop()
            if group in _started:  # during the start, torch holds the lock that an abort requires
                thread = threading.Thread(target=group.abort, name="decentral-abort", daemon=True)
                thread.start()
                threads.append(thread)
    for thread in threads:
        thread.join()


def is_aborted(group: dist.ProcessGroup) -> bool:
    """Return whether `group` was aborted. Its waits then raise, or return without a result."""
    return group in _aborted


def group_of_one() -> dist.ProcessGroup:
    """Open a process group with only this process, which no other machine can reach."""
    return open_group(dist.HashStore(), 0, 1, timedelta(seconds=1), address=LOCAL)


def _devices(connections: int, address: str | None) -> list[Any]:
    """Create one gloo device per connection, at `address` or on torch's default interfaces."""
    if address is not None:
        return [_Gloo.create_device(hostname=address) for _ in range(connections)]
    names = [name for name in os.environ.get("GLOO_SOCKET_IFNAME", "").split(",") if name]
    if not names:
        return [_Gloo.create_default_device() for _ in range(connections)]
    count = max(connections, len(names))
    return [_Gloo.create_device(interface=names[n % len(names)]) for n in range(count)]


class Tuning(NamedTuple):
    """The settings of a process group on long links.

    Attributes:
        connections: Number of TCP connections between each pair of processes.
        around_ring: Whether the pipelined all-reduce goes around a ring.
    """

    connections: int
    around_ring: bool

    def apply(self, group: dist.ProcessGroup, sockets: OwnSockets) -> None:
        """Enable pacing and the pipelined all-reduce for `group`, which has these `sockets`."""
        sockets.pace()
        pipelined.use_for(group, self.connections, self.around_ring)


def agree_on_tuning(
    group: dist.ProcessGroup, round_trips_s: Collection[float], timeout: timedelta
) -> Tuning | None:
    """Return the tuning for the longest links in `group`, or None if all processes are near.

    All processes must call this, each with its `round_trips_s` to the others.
    """
    options = dist.AllreduceOptions()
    options.reduceOp = dist.ReduceOp(dist.ReduceOp.MAX)
    options.timeout = timeout
    farthest_s = max(round_trips_s, default=0.0)
    needed = connections_for(farthest_s, send_buffer())
    is_distant = needs_pipeline(farthest_s, group.size())
    needs = torch.tensor([needed, is_distant, needs_ring(round_trips_s)])
    group.allreduce([needs], options).wait()
    connections, is_distant, around_ring = needs.tolist()
    if connections == 1 and not is_distant:
        return None
    return Tuning(connections, bool(around_ring))


def reopen(
    group: dist.ProcessGroup,
    connections: int,
    store: dist.Store,
    timeout: timedelta,
    address: str | None = None,
) -> dist.ProcessGroup:
    """Open another gloo group of the processes in `group`, with `connections` between each pair.

    The `timeout` applies to each of these connections.
    """
    store = dist.PrefixStore("far", store)
    patience = timeout * connections
    return open_group(store, group.rank(), group.size(), patience, "gloo", connections, address)


def for_distance(
    group: dist.ProcessGroup,
    round_trips_s: Collection[float],
    store: dist.Store,
    timeout: timedelta,
) -> dist.ProcessGroup:
    """Return a process group tuned for long links if any processes are distant, else `group`.

    The new group uses the pipelined all-reduce, over several connections if needed. It connects
    through `store`. All processes must call this, each with its `round_trips_s` to the others.
    """
    tuning = agree_on_tuning(group, round_trips_s, timeout)
    if tuning is None:
        return group
    with OwnSockets() as sockets:
        far = reopen(group, tuning.connections, store, timeout)
    tuning.apply(far, sockets)
    sockets.forget()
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
    """Open a process group of all `n` workers, and another for this worker's subgroup.

    `groups` lists the ranks of each subgroup, and `address` is where gloo listens.

    Returns:
        The group of all workers, and the subgroup that contains `rank` (None if there is none).
    """
    everyone = open_group(store, rank, n, timeout, backend, address=address)
    subgroup = None
    for number, members in enumerate(groups):
        if rank in members:
            group_store = dist.PrefixStore(f"group/{number}", store)
            size, group_rank = len(members), members.tolist().index(rank)
            subgroup = open_group(group_store, group_rank, size, timeout, backend, address=address)
    return everyone, subgroup
