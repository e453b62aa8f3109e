"""Places, starts, watches and ends the processes of workers, as Ray actors.

`WorkerGroup` decides when. It reaches Ray only through this class, so tests can give it threads.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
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
from decentral.cluster.ray_cluster import ClusterHead
from decentral.network.sockets import open_store


@dataclass(frozen=True)
class Needs:
    """How many workers there are, and what each of them needs of the cluster.

    processes: of each worker. `cpus`, `gpus`: of each process.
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
        self._store_at = address, port
        return store

    def start(self, worker: int, incarnation: str) -> list[Any]:
        """Start the processes of a worker, and return their actors."""
        processes, each = self._needs.processes[worker], self._each(worker)
        if worker not in self._places:
            bundle = each or {"CPU": 0.001}
            self._places[worker] = placement_group([bundle] * processes, strategy="PACK")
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
        each = {"CPU": needs.cpus, "GPU": gpus}
        return {name: need for name, need in each.items() if need}

    def _actor(
        self, worker: int, incarnation: str, process: int, each: dict[str, float], strategy: Any
    ) -> Any:
        needs, make = self._needs, ray.remote(Process)
        place = Place(incarnation, process, needs.processes[worker], max(1, int(needs.cpus)))
        return make.options(  # pyright: ignore
            num_cpus=each.get("CPU", 0),
            num_gpus=each.get("GPU", 0),
            max_restarts=0,
            scheduling_strategy=strategy,
        ).remote(worker, place, self._store_at, self._paths)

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
        if self._stays:  # else Ray does it, once this process has left
            for place in self._places.values():
                remove_placement_group(place)
