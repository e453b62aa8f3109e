"""Checks that the workers of a run fit on a cluster. Ray itself would wait for nodes forever."""

import math
from collections.abc import Mapping, Sequence

import psutil
import ray

from decentral.config.schema import Config, RayConfig
from decentral.engines.cluster.processes.call_errors import converting_ray_errors
from decentral.errors import UserError
from decentral.utils.messages import say, warn
from decentral.utils.resources import allowed_memory

Resources = Mapping[str, float]
ROUNDING = 1e-6
KEYS = {"CPU": "ray.cpus_per_worker", "GPU": "ray.gpus_per_worker"}
PROCESS_BYTES = 100e6  # a forked actor with a tiny model has 75 MB of its own
MODEL_COPIES = 6  # the peak of a worker with AdamW: benchmarks/networks/memory.py


def unit_workers(config: RayConfig, workers: int) -> int:
    """Return how many standard workers need the same resources as `workers` actual workers.

    `config.sizes` gives each worker's resources as a multiple of a standard worker's (default: 1).
    The result is the sum of the `workers` largest sizes.
    """
    return sum(sorted(config.sizes or [1] * workers, reverse=True)[:workers])


def needs_of_worker(config: RayConfig) -> dict[str, float]:
    """Return the Ray resources that one worker requires, before scaling by `config.sizes`."""
    needs = {"CPU": config.cpus_per_worker, "GPU": config.gpus_per_worker}
    return {name: need for name, need in (needs | (config.resources or {})).items() if need}


def count_slots(needs: Resources, nodes: Sequence[Resources]) -> float:
    """Return how many processes that each require `needs` fit on `nodes`.

    A fraction of a GPU must lie on a single GPU.
    """

    def slots_on(node: Resources, name: str) -> int:
        available, need = node.get(name, 0.0), needs[name]
        if name == "GPU" and need < 1:
            return int(available) * int(1 / need + ROUNDING)
        return int(available / need + ROUNDING)

    return sum(min((slots_on(node, name) for name in needs), default=math.inf) for node in nodes)


def _capacity(config: RayConfig, needs: Resources, nodes: Sequence[Resources]) -> float:
    """Return how many workers fit on `nodes` if each worker requires the resources `needs`.

    The resources are divided evenly among a worker's processes, which may be on different nodes.
    """
    processes = config.processes_per_worker
    return count_slots({name: need / processes for name, need in needs.items()}, nodes) / processes


@converting_ray_errors()
def _nodes() -> list[Resources]:
    return [node["Resources"] for node in ray.nodes() if node["Alive"]]


@converting_ray_errors()
def live_addresses() -> set[str]:
    """Return the address of each live node of the cluster."""
    return {node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]}


def check_resources(config: RayConfig, workers: int, nodes: Sequence[Resources]) -> None:
    """Raise UserError if `workers` workers do not fit on `nodes`."""
    workers = unit_workers(config, workers)
    needs = needs_of_worker(config)
    for name, each in needs.items():
        count = workers - config.cpu_workers * (name == "GPU")
        if count > (fit := _capacity(config, {name: each}, nodes)):
            total = sum(node.get(name, 0.0) for node in nodes)
            key = KEYS.get(name, "ray.resources")
            supply = f"{total:g}" + (f", in which {int(fit)} fit" if count * each <= total else "")
            raise UserError(
                f"{count} workers x {each:g} {name} needed, the cluster has {supply}; lower workers"
                f" or {key}, or add nodes",
                key,
            )
    if (count := workers - config.cpu_workers) > (fit := _capacity(config, needs, nodes)):
        demand = " and ".join(f"{need:g} {name}" for name, need in needs.items())
        raise UserError(
            f"{count} workers need {demand} each, but the suitable nodes have room for"
            f" {int(fit)}; reduce workers, or add nodes",
            "workers",
        )


def warn_about_memory(config: RayConfig, workers: int, model_bytes: int) -> None:
    """Warn if the actors of a local cluster are unlikely to fit into the free memory."""
    copies = 1 if config.gpus_per_worker else MODEL_COPIES
    processes = unit_workers(config, workers) * config.processes_per_worker
    needed = processes * PROCESS_BYTES + workers * copies * model_bytes
    if needed > (free := min(allowed_memory(), psutil.virtual_memory().available)):
        warn(
            f"{workers} workers on this machine need about {needed / 1e9:,.1f} GB of memory, but"
            f" only {free / 1e9:,.1f} GB are free; join a cluster with ray.address, or simulate the"
            " run with engine=sim"
        )


def report_unused_gpus(config: RayConfig, setting: str) -> None:
    """If the workers use none of the cluster's GPUs, name the `setting` that gives each one."""
    gpus = sum(node.get("GPU", 0.0) for node in _nodes())
    if gpus and not config.gpus_per_worker:
        count = "1 GPU of the cluster is" if gpus == 1 else f"{gpus:g} GPUs of the cluster are"
        say(f"{count} unused, because workers train on CPUs by default; set {setting}")


def workers_to_start(config: Config) -> int:
    """Return the number of workers to start if the whole cluster is free.

    This is `config.workers`. If `config.min_workers` is set, it is reduced to the number that fit.

    Raises:
        UserError: If the cluster is too small.
    """
    nodes = _nodes()
    check_resources(config.ray, config.min_workers or config.workers, nodes)
    if config.min_workers is None:
        return config.workers
    capacity = _capacity(config.ray, needs_of_worker(config.ray), nodes)
    return max(n for n in range(1, config.workers + 1) if unit_workers(config.ray, n) <= capacity)
