"""Determines which processes average with each other, and which train one model together.

By default each process is a worker. A worker can also be a replica group: several processes that
share its model by FSDP, tensor parallelism or DDP. Process r of a replica group averages its shard
of the model with process r of the other replica groups. See resharding.py for replica groups of
different sizes.
"""

import math
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from decentral.core.mixing import Mixing
from decentral.errors import UserError
from decentral.network.agreement import default_store, gather
from decentral.network.leader_ranks import LeaderRanks, ReshardingComm
from decentral.network.peer import PeerComm
from decentral.network.tcp.gloo_sockets import OwnSockets
from decentral.network.tcp.groups import (
    for_distance,
    lazy_nccl_options,
    open_groups,
    sends_from_host,
)
from decentral.network.transport import Transport
from decentral.topology.timing.tcp import MAX_RING_LATENCY_S
from decentral.utils.messages import warn
from decentral.wrapper.core.resharding import Shards

CONNECT_TIMEOUT_S = 30.0  # for connecting the gloo group of `open_header_group`
LATENCY_PROBES = 3  # number of all-reduces that are timed to estimate the latency


class ReplicaGroups(NamedTuple):
    """The position of this process among the workers, each of which is a replica group.

    Attributes:
        workers: The ranks that hold the same shard as this process, one per worker, in order.
        local_ranks: The ranks of this replica group. Sums count replicated tensors on the first.
        number: The index of this worker in `workers`.
        group: The process group of `workers`, or None for the default group.
        local_group: The process group of `local_ranks`, or None for a single process.
        sizes: The size of each replica group. Empty if all sizes are equal.
        leaders: The ranks that exchange with other workers, if the sizes differ or at a site.
    """

    workers: list[int]
    local_ranks: list[int]
    number: int
    group: dist.ProcessGroup | None
    local_group: dist.ProcessGroup | None
    sizes: tuple[int, ...] = ()
    leaders: LeaderRanks | None = None

    @property
    def process(self) -> int:
        """The index of this process in `local_ranks`."""
        return self.local_ranks.index(dist.get_rank())

    @property
    def is_first_process(self) -> bool:
        """Whether this is the first process of the first worker, which prints for all."""
        return self.number == 0 and dist.get_rank() == self.local_ranks[0]

    def sum(self, values: Tensor) -> Tensor:
        """Sum `values` in place over the processes of this replica group."""
        if self.local_group is not None:
            dist.all_reduce(values, group=self.local_group)
        return values

    def mean(self, values: Tensor) -> Tensor:
        """Average `values` in place over the processes of this replica group."""
        return self.sum(values).div_(len(self.local_ranks))

    def share(self, values: Tensor) -> Tensor:
        """Broadcast `values` in place from this worker's first process to its idle processes.

        Idle processes take no part in exchanges with other workers, so they receive the results
        this way. Without idle processes, this does nothing.
        """
        return values if self.leaders is None else self.leaders.share(values)

    def mean_of_all(self, value: Tensor, mean_over_workers: Callable[[Tensor], Tensor]) -> Tensor:
        """Return the mean of `value` over all processes, bitwise identical on each.

        `mean_over_workers` must return the mean of a tensor across workers.
        """
        if self.leaders is None:
            return self.mean(mean_over_workers(value))
        # Averaging within the worker first gives all processes the same bits.
        return self.share(mean_over_workers(self.mean(value)))

    @property
    def processes(self) -> int | list[int]:
        """The number of processes per worker, or a list of these numbers if they differ."""
        return [*self.sizes] or len(self.local_ranks)

    @property
    def exchanges(self) -> bool:
        """Whether this process exchanges with other replica groups."""
        return self.leaders is None or not self.leaders.is_idle

    @property
    def have_same_shards(self) -> bool:
        """Whether all replica groups are known to shard the model in the same way."""
        return self.leaders is None

    @property
    def reshards(self) -> bool:
        """Whether this worker must gather its shards onto fewer processes for each exchange."""
        return self.leaders is not None and self.leaders.has_idle

    def shards(self, tensors: Sequence[Tensor]) -> Shards:
        """Return the flat layout of the shards of `tensors` that this process exchanges."""
        return Shards(tensors, self.leaders)


def find_replica_groups(
    mesh: DeviceMesh | dist.ProcessGroup | None, model: nn.Module, timeout_s: float
) -> ReplicaGroups:
    """Derive the replica groups from `mesh`, or without a mesh from the sharding of `model`.

    All processes of the default group must call this function.

    Raises:
        UserError: On all processes, if their meshes are inconsistent.
    """
    rank = dist.get_rank()
    world = list(range(dist.get_world_size()))
    try:
        group = _process_group(mesh)
    except UserError as error:
        gather(str(error), timeout_s)
        raise
    meshes = gather(None if group is None else dist.get_process_group_ranks(group), timeout_s)
    if group is None and not any(meshes):
        return _groups_from_sharding(model, timeout_s)
    groups: list[tuple[int, ...]] = sorted({tuple(ranks or ()) for ranks in meshes})
    if sorted(r for ranks in groups for r in ranks) != world or len({*map(len, groups)}) > 1:
        raise UserError(
            "must connect one process of each worker, and each process must be in one such group;"
            f" got the groups {', '.join(str([*ranks]) for ranks in groups)}. If fully_shard shards"
            " the models, omit this argument",
            "mesh",
        )
    workers = meshes[rank]
    number = workers.index(rank)
    local_ranks = [ranks[number] for ranks in groups]
    return ReplicaGroups(
        workers,
        local_ranks,
        number,
        group,
        open_group(local_ranks) if len(local_ranks) > 1 else None,
    )


def _groups_from_sharding(model: nn.Module, timeout_s: float) -> ReplicaGroups:
    """Derive the replica groups from the device meshes of the model's sharded parameters."""
    rank = dist.get_rank()
    world = list(range(dist.get_world_size()))
    sharded = [p for p in model.parameters() if isinstance(p, DTensor)]
    meshes = [parameter.device_mesh.mesh.flatten().tolist() for parameter in sharded]
    mesh_ranks = gather(max(meshes, key=len, default=[rank]), timeout_s)
    replica_groups = sorted({tuple(ranks) for ranks in mesh_ranks})
    if (
        len(replica_groups) in (1, len(world))
        or sorted(r for ranks in replica_groups for r in ranks) != world
    ):
        # One worker per process. `wrap` later rejects a model that is sharded across workers.
        return ReplicaGroups(world, [rank], rank, None, None)
    # torch names a new group after the number of groups that a process has created. That number
    # may differ between workers, so equalize it first.
    opened = dist.get_pg_count()
    for _ in range(opened, max(gather(opened, timeout_s))):
        open_group([rank])
    local_ranks = mesh_ranks[rank]
    sizes = tuple(map(len, replica_groups))
    number = replica_groups.index(tuple(local_ranks))
    count = min(sizes)
    workers = [ranks[local_ranks.index(rank) % count] for ranks in replica_groups]
    group = open_group(workers)
    local_group = open_group(local_ranks)
    if len({*sizes}) == 1:
        return ReplicaGroups(workers, local_ranks, number, group, local_group)
    leaders = LeaderRanks(count, local_ranks, number, local_group)
    return ReplicaGroups(workers, local_ranks, number, group, local_group, sizes, leaders)


def create_comm(
    replica_groups: ReplicaGroups,
    mixing: Mixing | None,
    transport: Transport,
    own_group: dist.ProcessGroup | None = None,
    *,
    survives_failure: bool = False,
    advice: str = "",
) -> PeerComm:
    """Create the communicator between this process and its counterparts on the other workers.

    `own_group` is the process group of this worker's group, if the method averages in groups. With
    `survives_failure`, a failed exchange is recorded instead of raising a PeerError with `advice`.
    """
    leaders = replica_groups.leaders
    make = PeerComm
    if leaders is not None and leaders.has_idle:
        make = partial(ReshardingComm, leaders, len(replica_groups.workers), replica_groups.number)
    return make(mixing, transport, own_group, survives_failure=survives_failure, advice=advice)


def replica_group_of_site() -> ReplicaGroups:
    """Return the replica group of a site: all processes train one model, and rank 0 uploads it."""
    local_ranks = list(range(dist.get_world_size()))
    if len(local_ranks) == 1:
        return ReplicaGroups([0], local_ranks, 0, None, None)
    group = dist.group.WORLD
    return ReplicaGroups(
        [0], local_ranks, 0, None, group, leaders=LeaderRanks(1, local_ranks, 0, group)
    )


def launched_replica_groups(worker: int, processes: Sequence[int]) -> ReplicaGroups:
    """Return the replica groups under `decentral.launch`, where the default group is one worker.

    `processes` holds the number of processes of each worker.
    """
    local_ranks = list(range(dist.get_world_size()))
    workers = [*range(len(processes))]
    replica_groups = ReplicaGroups(
        workers, local_ranks, worker, None, dist.group.WORLD if local_ranks[1:] else None
    )
    if len({*processes}) == 1:
        return replica_groups
    leaders = LeaderRanks(min(processes), local_ranks, worker, replica_groups.local_group)
    return replica_groups._replace(sizes=tuple(processes), leaders=leaders)


def _process_group(mesh: DeviceMesh | dist.ProcessGroup | None) -> dist.ProcessGroup | None:
    """Return the process group of the `mesh` argument of `wrap`. A DeviceMesh must be 1-D."""
    if isinstance(mesh, DeviceMesh):
        if mesh.ndim != 1:
            raise UserError(
                f"must have one dimension, that of the workers; got {mesh.mesh_dim_names or mesh};"
                ' pass a submesh, such as mesh["worker"]',
                "mesh",
            )
        return mesh.get_group()
    if mesh is None or isinstance(mesh, dist.ProcessGroup):
        return mesh
    raise UserError(f"must be a DeviceMesh or a process group; got {mesh!r}", "mesh")


def open_group(ranks: list[int]) -> dist.ProcessGroup:
    """Create a process group of `ranks`, synchronizing only its members.

    A caller outside `ranks` gets a group of itself alone, so that all processes have created the
    same number of groups.
    """
    rank = dist.get_rank()
    options = lazy_nccl_options() if "nccl" in dist.get_backend_config() else None
    members = ranks if rank in ranks else [rank]
    group = dist.new_group(members, pg_options=options, use_local_synchronization=True)
    assert isinstance(group, dist.ProcessGroup)
    return group


def uses_gloo(replica_groups: ReplicaGroups, device: torch.device) -> bool:
    """Return whether the script's process group sends tensors on `device` with gloo."""
    group = replica_groups.group or dist.group.WORLD
    assert group is not None, "torch.distributed is initialised"
    return sends_from_host(group) and (device.type == "cpu" or dist.get_backend(group) == "gloo")


def open_exchange_groups(
    replica_groups: ReplicaGroups,
    device: torch.device,
    timeout_s: float,
    subgroups: Sequence[np.ndarray] = (),
    is_required: bool = False,
) -> tuple[dist.ProcessGroup, dist.ProcessGroup | None] | None:
    """Open gloo groups of all workers and of this worker's subgroup, apart from the script's.

    The groups are opened if `is_required` is set, or if the workers use gloo and the latency
    between them is high. Otherwise the result is None. All processes must call this function.
    """
    group = replica_groups.group or dist.group.WORLD
    assert group is not None, "torch.distributed is initialised"
    if len(replica_groups.workers) == 1 or not (is_required or uses_gloo(replica_groups, device)):
        return None
    # An all-reduce waits for all hops of its ring, so a fast one shows that the workers are near.
    all_reduce_s = math.inf
    for _ in range(0 if is_required else LATENCY_PROBES):
        start = time.perf_counter()
        dist.all_reduce(torch.zeros(1), group=group)
        all_reduce_s = min(all_reduce_s, time.perf_counter() - start)
    is_near = max(gather(all_reduce_s, timeout_s)) <= MAX_RING_LATENCY_S
    if is_near or not replica_groups.exchanges:
        return None
    # Count in the store, because a process may have opened groups under an earlier default group.
    number = default_store().add(f"decentral/exchange_groups/{dist.get_rank()}", 1)
    name = f"decentral/exchanges/{number}/{replica_groups.workers[0]}"
    store = dist.PrefixStore(name, default_store())
    timeout = timedelta(seconds=timeout_s)
    sockets = OwnSockets()
    with sockets:
        near, subgroup = open_groups(store, replica_groups.number, group.size(), subgroups, timeout)
    round_trips_s = sockets.round_trips_s()
    sockets.forget()
    chosen = for_distance(near, round_trips_s, store, timeout)
    is_used = is_required or chosen is not near  # near workers may just have been busy
    return (chosen, subgroup) if is_used else None


def open_header_group(replica_groups: ReplicaGroups, timeout_s: float) -> dist.ProcessGroup | None:
    """Open a gloo group for message headers, with which workers verify that exchanges match.

    All processes of the default group must call this function.

    Returns:
        The new group. None if the workers' group can send CPU tensors itself, or if gloo cannot
        connect, in which case training continues without headers.
    """
    group = replica_groups.group or dist.group.WORLD
    assert group is not None, "torch.distributed is initialised"
    if sends_from_host(group):
        return None
    opened = None
    try:
        limit = timedelta(seconds=min(timeout_s, CONNECT_TIMEOUT_S))
        ranks = replica_groups.workers if replica_groups.exchanges else [dist.get_rank()]
        opened = dist.new_group(ranks, limit, "gloo", use_local_synchronization=True)
    except RuntimeError as error:
        warn("gloo cannot connect the workers: %s", error)
    if not all(gather(opened is not None, timeout_s)):
        warn(
            "Workers cannot compare what they average, so a mismatch between them would go"
            " undetected. GLOO_SOCKET_IFNAME names the network interface that gloo uses."
        )
        return None
    assert isinstance(opened, dist.ProcessGroup)
    return opened
