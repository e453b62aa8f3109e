"""Which processes average with each other, and which train one model together.

By default each process is a worker. A worker can also be a replica group: several processes that
share its model by FSDP, tensor parallelism or DDP. Process r of a replica group averages its shard
of the model with process r of the other replica groups. If some replica groups have more processes,
see resharding.py.
"""

import logging
import math
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from decentral.errors import UserError
from decentral.network.agreement import default_store, gather
from decentral.network.leader_ranks import LeaderRanks, ReshardingComm
from decentral.network.mixing import Mixing
from decentral.network.peer import PeerComm
from decentral.network.tcp.distance import is_far
from decentral.network.tcp.gloo_sockets import OwnSockets
from decentral.network.tcp.groups import for_distance, sends_from_host
from decentral.network.tcp.groups import open_group as open_apart
from decentral.network.transport import Transport
from decentral.wrapper.core.resharding import Shards

log = logging.getLogger(__name__)
CONNECT_S = 30.0  # how long the workers may need to connect a group of their own
TRIES = 3  # of the time that an answer takes


class ReplicaGroups(NamedTuple):
    """The place of this process among the replica groups: the processes of each worker.

    workers: the ranks with the same shard of the model, one of each replica group, in the order of
        workers.
    own: the ranks of this process's replica group. Its first one counts what all have.
    number: of this worker, its place in `workers`.
    sizes: of the replica groups, if they differ.
    """

    workers: list[int]
    own: list[int]
    number: int
    group: dist.ProcessGroup | None  # of `workers`; None: the default group
    own_group: dist.ProcessGroup | None  # of `own`; None if the process is alone
    sizes: tuple[int, ...] = ()
    leaders: LeaderRanks | None = None  # if the sizes differ

    def sum(self, values: Tensor) -> Tensor:
        """The sum over the processes of the replica group, in place."""
        if self.own_group is not None:
            dist.all_reduce(values, group=self.own_group)
        return values

    def mean(self, values: Tensor) -> Tensor:
        return self.sum(values).div_(len(self.own))

    def share(self, values: Tensor) -> Tensor:
        """Let the processes that exchange nothing with other replica groups have the `values` that
        the others have got, in place."""
        return values if self.leaders is None else self.leaders.share(values)

    def mean_of_all(self, value: Tensor, of_workers: Callable[[Tensor], Tensor]) -> Tensor:
        """The mean over all processes, the same on each. of_workers: takes that over workers."""
        if self.leaders is None:
            return self.mean(of_workers(value))
        return self.share(of_workers(self.mean(value)))  # in this order all get the same bits

    @property
    def processes(self) -> int | list[int]:
        """Of each replica group; a number for each if they differ."""
        return [*self.sizes] or len(self.own)

    @property
    def exchanges(self) -> bool:
        """Whether this process exchanges with other replica groups."""
        return self.leaders is None or not self.leaders.is_idle

    @property
    def have_same_shards(self) -> bool:
        """Whether all replica groups are known to cut the model in the same way."""
        return self.leaders is None

    @property
    def reshards(self) -> bool:
        """Whether the processes of this replica group move shards between them to exchange."""
        return self.leaders is not None and self.leaders.has_idle

    def shards(self, tensors: Sequence[Tensor]) -> Shards:
        """What this process exchanges of the tensors."""
        return Shards(tensors, self.leaders)


def find_replica_groups(
    mesh: DeviceMesh | dist.ProcessGroup | None, model: nn.Module, timeout_s: float
) -> ReplicaGroups:
    """The replica groups that `mesh` connects, or else those whose processes share a sharded
    `model`. All processes of the default group must call it.

    Raises UserError on all of them if the meshes do not fit together.
    """
    rank, world = dist.get_rank(), list(range(dist.get_world_size()))
    try:
        group = _group(mesh)
    except UserError as error:
        gather(str(error), timeout_s)
        raise
    meshes = gather(None if group is None else dist.get_process_group_ranks(group), timeout_s)
    if group is None and not any(meshes):
        return _sharing(model, timeout_s)
    groups: list[tuple[int, ...]] = sorted({tuple(ranks or ()) for ranks in meshes})
    if sorted(r for ranks in groups for r in ranks) != world or len({*map(len, groups)}) > 1:
        raise UserError(
            "must connect one process of each worker, and each process must be in one such group;"
            f" got the groups {', '.join(str([*ranks]) for ranks in groups)}. If fully_shard shares"
            " the models, leave it out",
            "mesh",
        )
    workers = meshes[rank]
    number = workers.index(rank)
    own = [ranks[number] for ranks in groups]
    return ReplicaGroups(workers, own, number, group, open_group(own) if len(own) > 1 else None)


def _sharing(model: nn.Module, timeout_s: float) -> ReplicaGroups:
    """The replica groups whose processes share a model, as its sharded parameters say."""
    rank, world = dist.get_rank(), list(range(dist.get_world_size()))
    sharded = [p for p in model.parameters() if isinstance(p, DTensor)]
    meshes = [parameter.device_mesh.mesh.flatten().tolist() for parameter in sharded]
    found = gather(max(meshes, key=len, default=[rank]), timeout_s)
    replica_groups = sorted({tuple(ranks) for ranks in found})
    if (
        len(replica_groups) in (1, len(world))
        or sorted(r for own in replica_groups for r in own) != world
    ):
        return ReplicaGroups(
            world, [rank], rank, None, None
        )  # `wrap` refuses a model that others share
    # torch names a group after how many its members have opened, which may differ between workers.
    opened = len(dist.distributed_c10d._world.pg_names)
    for _ in range(opened, max(gather(opened, timeout_s))):
        open_group([rank])
    own, sizes = found[rank], tuple(map(len, replica_groups))
    number, count = replica_groups.index(tuple(own)), min(sizes)
    workers = [ranks[own.index(rank) % count] for ranks in replica_groups]
    group, own_group = open_group(workers), open_group(own)
    if len({*sizes}) == 1:
        return ReplicaGroups(workers, own, number, group, own_group)
    leaders = LeaderRanks(count, own, number, own_group)
    return ReplicaGroups(workers, own, number, group, own_group, sizes, leaders)


def comm_of(
    replica_groups: ReplicaGroups,
    mixing: Mixing | None,
    transport: Transport,
    own_group: dist.ProcessGroup | None = None,
    *,
    carries_on: bool = False,
    advice: str = "",
) -> PeerComm:
    """What connects this process to those with the same shard of the model on other workers."""
    leaders, make = replica_groups.leaders, PeerComm
    if leaders is not None and leaders.has_idle:
        make = partial(ReshardingComm, leaders, len(replica_groups.workers), replica_groups.number)
    return make(mixing, transport, own_group, carries_on=carries_on, advice=advice)


def replica_group_of_site() -> ReplicaGroups:
    """Of a site, whose processes all train one model. The first one exchanges all of it."""
    own = list(range(dist.get_world_size()))
    if len(own) == 1:
        return ReplicaGroups([0], own, 0, None, None)
    group = dist.group.WORLD
    return ReplicaGroups([0], own, 0, None, group, leaders=LeaderRanks(1, own, 0, group))


def launched_replica_groups(worker: int, processes: Sequence[int]) -> ReplicaGroups:
    """Under `decentral.launch`, where the default group has the processes of one worker."""
    own, workers = list(range(dist.get_world_size())), [*range(len(processes))]
    replica_groups = ReplicaGroups(
        workers, own, worker, None, dist.group.WORLD if own[1:] else None
    )
    if len({*processes}) == 1:
        return replica_groups
    leaders = LeaderRanks(min(processes), own, worker, replica_groups.own_group)
    return replica_groups._replace(sizes=tuple(processes), leaders=leaders)


def _group(mesh: DeviceMesh | dist.ProcessGroup | None) -> dist.ProcessGroup | None:
    if isinstance(mesh, DeviceMesh):
        if mesh.ndim != 1:
            raise UserError(
                f"must have one dimension, that of the workers; got {mesh.mesh_dim_names or mesh};"
                ' take a part of it, such as mesh["worker"]',
                "mesh",
            )
        return mesh.get_group()
    if mesh is None or isinstance(mesh, dist.ProcessGroup):
        return mesh
    raise UserError(f"must be a DeviceMesh or a process group; got {mesh!r}", "mesh")


def open_group(ranks: list[int]) -> dist.ProcessGroup:
    """A process group that only its members open. Others get a group of their own, so that all have
    opened as many."""
    rank = dist.get_rank()
    group = dist.new_group(ranks if rank in ranks else [rank], use_local_synchronization=True)
    assert isinstance(group, dist.ProcessGroup)
    return group


def open_exchange_group(
    replica_groups: ReplicaGroups, device: torch.device, timeout_s: float
) -> dist.ProcessGroup | None:
    """The group in which workers exchange tensors of `device`: one of their own if they are far
    from each other.

    None: the default group. All processes of that must call this.
    """
    group = replica_groups.group or dist.group.WORLD
    assert group is not None, "torch.distributed is initialised"
    uses_gloo = sends_from_host(group) and (
        device.type == "cpu" or dist.get_backend(group) == "gloo"
    )
    if not uses_gloo or len(replica_groups.workers) == 1:
        return replica_groups.group
    # An all-reduce takes longer than a round trip. If it is short, the workers are near.
    taken_s = math.inf
    for _ in range(TRIES):
        began = time.perf_counter()
        dist.all_reduce(torch.zeros(1), group=group)
        taken_s = min(taken_s, time.perf_counter() - began)
    if not is_far(max(gather(taken_s, timeout_s))) or not replica_groups.exchanges:
        return replica_groups.group
    # Counted in the store: a process may have opened groups under an earlier default group.
    number = default_store().add(f"decentral/exchange_groups/{dist.get_rank()}", 1)
    name = f"decentral/exchanges/{number}/{replica_groups.workers[0]}"
    place, timeout = dist.PrefixStore(name, default_store()), timedelta(seconds=timeout_s)
    sockets = OwnSockets()
    with sockets:
        near = open_apart(place, replica_groups.number, group.size(), timeout)
    round_trips_s = sockets.round_trips_s()
    sockets.forget()
    return for_distance(near, round_trips_s, place, timeout)


def open_header_group(replica_groups: ReplicaGroups, timeout_s: float) -> dist.ProcessGroup | None:
    """A gloo group of the workers, if theirs sends nothing from host memory: see `Transport`.

    All processes of the default group must call it. Where gloo cannot connect, they train without.
    """
    group = replica_groups.group or dist.group.WORLD
    assert group is not None, "torch.distributed is initialised"
    if sends_from_host(group):
        return None
    opened = None
    try:
        limit = timedelta(seconds=min(timeout_s, CONNECT_S))
        ranks = replica_groups.workers if replica_groups.exchanges else [dist.get_rank()]
        opened = dist.new_group(ranks, limit, "gloo", use_local_synchronization=True)
    except RuntimeError as error:
        log.warning("gloo cannot connect the workers: %s", error)
    if not all(gather(opened is not None, timeout_s)):
        log.warning(
            "Workers cannot tell each other what they average, so nobody notices if they do not"
            " average the same. GLOO_SOCKET_IFNAME names the network interface that gloo uses."
        )
        return None
    assert isinstance(opened, dist.ProcessGroup)
    return opened
