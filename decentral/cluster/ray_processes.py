"""Places, starts, watches and ends the processes of workers, as Ray actors.

`WorkerGroup` decides when. It reaches Ray only through this class, so tests can give it threads.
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
from ray.exceptions import RayActorError
from ray.util.placement_group import (
    PlacementGroup,
    placement_group,
    placement_group_table,
    remove_placement_group,
)
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from decentral.cluster.actor import DriverPaths, Place, Process
from decentral.cluster.ray_cluster import CHECK_S, ClusterHead
from decentral.network.tcp.keepalive import Watcher
from decentral.network.tcp.sockets import open_store

ROOM_S = 5.0  # in which Ray finds room for a worker, if there is some
MOVE_S, MAX_TRIED = 1.0, 4  # for a place on another node, and on how many nodes it is looked for


@dataclass(frozen=True)
class Needs:
    """How many workers there are, and what each of them needs of the cluster.

    processes: of each worker. `cpus`, `gpus`, and custom `resources`: of each process.
    cpu_workers: so many, the last ones, have no GPU.
    on_failure: what to do without a failed worker: "replace", "shrink" or "stop".
    least: the run stops when fewer workers are left.
    """

    workers: int
    processes: Sequence[int]
    cpus: float
    gpus: float
    cpu_workers: int = 0
    on_failure: str = "replace"
    least: int = 1
    resources: Mapping[str, float] = field(default_factory=dict)


class ProcessDied(Exception):
    """A process has died before it answered a call."""


class RayProcesses:
    """The processes of one run. Call `open_store` first.

    stays: whether this process stays in the cluster after the run.
    """

    def __init__(self, needs: Needs, stays: bool):
        self._needs, self._stays = needs, stays
        self._head = ClusterHead()
        self._paths = DriverPaths.of_this_process()
        # Where Ray places each worker, and later the one that takes its place.
        self._places: dict[int, PlacementGroup] = {}

    def open_store(self) -> dist.Store:
        """The store to which the processes connect. It closes once nobody refers to it."""
        address = ray.util.get_node_ip_address()
        store, port = open_store(address, timedelta(seconds=300))
        self._store_at, self._watcher = (address, port), Watcher(address)
        return store

    def reserve(self, workers: Sequence[int], waits: Callable[[], None]) -> None:
        """Take room for all these workers, or for none: two runs must not each keep a part.

        waits: is called if the cluster is busy. Then this returns once it has room.
        """
        while True:
            places = [placement_group(self._bundles(w), strategy="PACK") for w in workers]
            if self._are_placed(places, ROOM_S):
                self._places |= dict(zip(workers, places, strict=True))
                return
            for place in places:
                remove_placement_group(place)
            # Ray gives one group all its room at once, and keeps none for it until then.
            whole = placement_group([each for w in workers for each in self._bundles(w)])
            try:
                waits()
                self._are_placed([whole], math.inf)
            finally:
                remove_placement_group(whole)

    def move(self, worker: int, avoided: Collection[str]) -> bool:
        """Let a worker's next start be on a node with another address, if one has room."""
        nodes = {node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]} - {*avoided}
        for node in random.Random().sample(sorted(nodes), min(len(nodes), MAX_TRIED)):
            bundles = [each | {f"node:{node}": 0.001} for each in self._bundles(worker)]
            place = placement_group(bundles, strategy="PACK")
            if self._are_placed([place], MOVE_S):
                place, self._places[worker] = self._places[worker], place
                remove_placement_group(place)
                return True
            remove_placement_group(place)
        return False

    def _are_placed(self, places: Sequence[PlacementGroup], patience_s: float) -> bool:
        """Wait until Ray has found room for all. Each one that it finds renews the patience."""
        for place in places:
            end = time.monotonic() + patience_s
            while not place.wait(min(CHECK_S, patience_s)):
                self._head.check()
                if time.monotonic() >= end:
                    return False
        return True

    def _bundles(self, worker: int) -> list[dict[str, float]]:
        return [self._each(worker) or {"CPU": 0.001}] * self._needs.processes[worker]

    def vanished(self) -> list[str]:
        """The incarnations of workers whose machines have fallen silent since the last call."""
        return self._watcher.vanished()

    def start(self, worker: int, incarnation: str) -> list[Any]:
        """Start the processes of a worker, and return their actors."""
        processes, each = self._needs.processes[worker], self._each(worker)
        if worker not in self._places:
            self._places[worker] = placement_group(self._bundles(worker), strategy="PACK")
        place = self._places[worker]
        return [
            self._actor(
                worker, incarnation, process, each, PlacementGroupSchedulingStrategy(place, process)
            )
            for process in range(processes)
        ]

    def start_spare(self, worker: int, incarnation: str) -> Any:
        """Start a process that needs no room, and return its actor."""
        return self._actor(worker, incarnation, 0, {}, "DEFAULT")

    def _each(self, worker: int) -> dict[str, float]:
        """What each process of a worker needs."""
        needs = self._needs
        gpus = 0 if worker >= needs.workers - needs.cpu_workers else needs.gpus
        each = {"CPU": needs.cpus, "GPU": gpus, **needs.resources}
        return {name: need for name, need in each.items() if need}

    def _actor(
        self, worker: int, incarnation: str, process: int, each: dict[str, float], strategy: Any
    ) -> Any:
        needs, make = self._needs, ray.remote(Process)
        place = Place(incarnation, process, needs.processes[worker], max(1, int(needs.cpus)))
        return make.options(  # pyright: ignore
            num_cpus=each.get("CPU", 0),
            num_gpus=each.get("GPU", 0),
            resources={name: each[name] for name in needs.resources if name in each},
            max_restarts=0,
            scheduling_strategy=strategy,
        ).remote(worker, place, self._store_at, self._watcher.port, self._paths)

    def rename(self, names: Mapping[int, int]) -> None:
        """Give the places of workers other numbers."""
        self._places |= {new: self._places.pop(old) for old, new in names.items()}

    def wait(self, calls: list[Any], timeout_s: float) -> list[Any]:
        """Wait for one of the calls, and return all that have ended by then."""
        done, waiting = self._head.wait(calls, timeout_s)
        if done and waiting:
            done += ray.wait(waiting, num_returns=len(waiting), timeout=0)[0]
        return done

    def answer(self, call: Any) -> Any:
        """What a call that has ended returned. Raises ProcessDied if it returned nothing."""
        try:
            return ray.get(call)
        except RayActorError as error:
            raise ProcessDied from error

    def has_room(self, worker: int) -> bool:
        """Whether Ray has found a place for the worker."""
        return placement_group_table(self._places[worker])["state"] == "CREATED"

    def free_resources(self) -> Mapping[str, float]:
        return ray.available_resources()

    def end(self, actors: Iterable[Any]) -> None:
        for actor in actors:
            ray.kill(actor)

    def close(self) -> None:
        """Give the places back."""
        self._watcher.close()
        if self._stays:  # else Ray does it, once this process has left
            for place in self._places.values():
                remove_placement_group(place)
