"""Places, starts, monitors and stops the processes of workers, as Ray actors.

`WorkerGroup` decides when. It uses Ray only through `RayProcesses`, so tests can use threads.
"""

import math
import random
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import ray
import torch.distributed as dist
from ray.util.placement_group import (
    PlacementGroup,
    placement_group,
    placement_group_table,
    remove_placement_group,
)
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from decentral.engines.cluster.processes.actor import Place, ProcessActor
from decentral.engines.cluster.processes.capacity import live_addresses
from decentral.engines.cluster.processes.open_files import check_driver_limit
from decentral.engines.cluster.processes.ray_cluster import CHECK_S, ClusterHead
from decentral.engines.cluster.processes.watchdog import STALL_FACTOR
from decentral.engines.inheritance import Inheritance
from decentral.network.tcp.keepalive import Watcher
from decentral.network.tcp.sockets import open_store

PLACEMENT_TIMEOUT_S = 5.0  # time in which Ray places a worker if resources are free
MOVE_S = 1.0  # timeout for placing a worker on one specific other node
MAX_NODES_TRIED = 4  # when a worker is moved


@dataclass(frozen=True)
class Needs:
    """The number of workers, their resource requirements, and the failure policy.

    Attributes:
        workers: The number of workers.
        processes: The number of processes of each worker.
        cpus: CPUs per process.
        gpus: GPUs per process.
        cpu_workers: The number of workers without a GPU; they have the highest numbers.
        on_failure: The response to a worker failure: "replace", "shrink" or "stop".
        min_workers: The run stops when fewer workers are left.
        resources: Custom Ray resources per process.
        variables: The names of the environment variables that workers get from the driver.
        allows_nccl: Whether the processes of a worker may communicate through NCCL.
        has_nccl_peers: Whether workers communicate with each other through NCCL.
        is_users_loop: Whether the processes run the user's own training loop.
        timeout_s: How long workers wait for a worker that makes no progress.
        is_elastic: Whether the run may start with `min_workers`.
    """

    workers: int
    processes: Sequence[int]
    cpus: float
    gpus: float
    cpu_workers: int = 0
    on_failure: str = "replace"
    min_workers: int = 1
    resources: Mapping[str, float] = field(default_factory=dict)
    variables: Sequence[str] = ()
    allows_nccl: bool = True
    has_nccl_peers: bool = False
    is_users_loop: bool = False
    timeout_s: float = 600.0
    is_elastic: bool = False


class RayProcesses:
    """The Ray actors of one run. Call `open_store` first.

    `stays_connected` says whether this process stays connected to the cluster after the run.
    """

    def __init__(self, needs: Needs, stays_connected: bool):
        self._needs = needs
        self._stays_connected = stays_connected
        self._head = ClusterHead()
        self._driver = Inheritance.of_this_process(needs.variables, needs.is_users_loop)
        # The placement group of each worker. A replacement reuses it.
        self._places: dict[int, PlacementGroup] = {}

    def open_store(self) -> dist.Store:
        """Open the store that the processes connect to. It closes when it is garbage-collected."""
        check_driver_limit(sum(self._needs.processes))  # `ray.init` has raised the soft limit
        address = ray.util.get_node_ip_address()
        store, port = open_store(address, timedelta(seconds=300))
        self._store_at = (address, port)
        self._watcher = Watcher(address)
        return store

    def reserve(self, workers: Sequence[int], on_wait: Callable[[], None]) -> None:
        """Reserve resources for all `workers` at once, waiting until they are free.

        Partial reservations are released, because two runs that each held a part would deadlock.
        `on_wait` is called before waiting if the cluster is busy.
        """
        while True:
            places = [placement_group(self._bundles(w), strategy="PACK") for w in workers]
            if self._are_placed(places, PLACEMENT_TIMEOUT_S):
                self._places |= dict(zip(workers, places, strict=True))
                return
            for place in places:
                remove_placement_group(place)
            # Ray grants a single placement group atomically, and holds nothing for it until then.
            whole = placement_group([each for w in workers for each in self._bundles(w)])
            try:
                on_wait()
                self._are_placed([whole], math.inf)
            finally:
                remove_placement_group(whole)

    def try_to_reserve(self, worker: int) -> bool:
        """Reserve resources for `worker` if they are free now. Return True on success."""
        place = placement_group(self._bundles(worker), strategy="PACK")
        if self._are_placed([place], PLACEMENT_TIMEOUT_S):
            self._places[worker] = place
            return True
        remove_placement_group(place)
        return False

    def count_free(self, limit: int) -> int:
        """Return for how many of the first `limit` workers resources are free. Reserve nothing."""
        try:
            for worker in range(limit):
                if not self.try_to_reserve(worker):
                    return worker
            return limit
        finally:
            while self._places:
                remove_placement_group(self._places.popitem()[1])

    def move(self, worker: int, avoided: Collection[str]) -> bool:
        """Move the reservation of `worker` to a node outside `avoided`. Return True on success."""
        nodes = live_addresses() - {*avoided}
        for node in random.Random().sample(sorted(nodes), min(len(nodes), MAX_NODES_TRIED)):
            bundles = [each | {f"node:{node}": 0.001} for each in self._bundles(worker)]
            place = placement_group(bundles, strategy="PACK")
            if self._are_placed([place], MOVE_S):
                place, self._places[worker] = self._places[worker], place
                remove_placement_group(place)
                return True
            remove_placement_group(place)
        return False

    def _are_placed(self, places: Sequence[PlacementGroup], patience_s: float) -> bool:
        """Return whether Ray schedules all placement groups, waiting `patience_s` for each."""
        for place in places:
            end = time.monotonic() + patience_s
            while not place.wait(min(CHECK_S, patience_s)):
                self._head.check()
                if time.monotonic() >= end:
                    return False
        return True

    def _bundles(self, worker: int) -> list[dict[str, float]]:
        """Return the bundles of the placement group of `worker`, one per process."""
        return [self._resources(worker) or {"CPU": 0.001}] * self._needs.processes[worker]

    def vanished(self) -> list[str]:
        """Return the workers whose machines have become unreachable since the last call.

        Each worker is identified by its incarnation, the unique name that was passed to `start`.
        """
        return self._watcher.vanished()

    def start(self, worker: int, incarnation: str) -> list[Any]:
        """Start the processes of `worker`, and return their Ray actors.

        `incarnation` is a unique name that distinguishes the worker from its later replacements.
        """
        needs = self._needs
        processes = needs.processes[worker]
        resources = self._resources(worker)
        if worker not in self._places or self._state_of(worker) == "REMOVED":
            self._places[worker] = placement_group(self._bundles(worker), strategy="PACK")
        threads = max(1, int(needs.cpus))
        # A user's loop may select the GPU `rank % device_count()`, so it sees only its own.
        nccl = needs.allows_nccl, needs.has_nccl_peers, not needs.is_users_loop
        # The watchdog decides whether a worker hangs, so its processes must not give up earlier.
        timeout_s = STALL_FACTOR * needs.timeout_s
        actors = []
        for process in range(processes):
            place = Place(incarnation, process, processes, threads, *nccl, timeout_s, needs.workers)
            actor = ray.remote(ProcessActor).options(  # pyright: ignore
                num_cpus=resources.get("CPU", 0),
                num_gpus=resources.get("GPU", 0),
                resources={name: resources[name] for name in needs.resources if name in resources},
                max_restarts=0,
                scheduling_strategy=PlacementGroupSchedulingStrategy(self._places[worker], process),
            )
            actors.append(
                actor.remote(worker, place, self._store_at, self._watcher.port, self._driver)
            )
        return actors

    def _resources(self, worker: int) -> dict[str, float]:
        needs = self._needs
        gpus = 0 if worker >= needs.workers - needs.cpu_workers else needs.gpus
        each = {"CPU": needs.cpus, "GPU": gpus, **needs.resources}
        return {name: need for name, need in each.items() if need}

    def rename(self, names: Mapping[int, int]) -> None:
        """Reassign the placement groups; `names` is a permutation of worker numbers."""
        self._places = {names.get(old, old): place for old, place in self._places.items()}

    def wait(self, calls: list[Any], timeout_s: float) -> list[Any]:
        """Wait up to `timeout_s` for one of `calls`, and return all calls that have finished."""
        done, waiting = self._head.wait(calls, timeout_s)
        if done and waiting:
            done += ray.wait(waiting, num_returns=len(waiting), timeout=0)[0]
        return done

    def result(self, call: Any) -> Any:
        """Return the result of a finished call, or raise what Ray raises for it."""
        return ray.get(call)

    def is_reserved(self, worker: int) -> bool:
        """Return whether Ray has reserved the resources of `worker`."""
        return self._state_of(worker) == "CREATED"

    def _state_of(self, worker: int) -> str:
        return placement_group_table(self._places[worker])["state"]

    def free_resources(self) -> Mapping[str, float]:
        return ray.available_resources()

    def kill(self, actors: Iterable[Any]) -> None:
        """Kill `actors`."""
        for actor in actors:
            ray.kill(actor)

    def close(self) -> None:
        """Stop monitoring the machines, and release the placement groups."""
        self._watcher.close()
        if self._stays_connected:  # otherwise Ray releases them when this process disconnects
            for place in self._places.values():
                remove_placement_group(place)
