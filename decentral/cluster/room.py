"""Whether the workers of a run fit on a cluster. Ray would wait for more nodes for ever."""

import math
from collections.abc import Mapping, Sequence

import ray

from decentral.config.schema import Config, RayConfig
from decentral.errors import UserError

Resources = Mapping[str, float]
ROUNDING = 1e-6
KEYS = {"CPU": "ray.cpus_per_worker", "GPU": "ray.gpus_per_worker"}


def as_equal(config: RayConfig, workers: int) -> int:
    """How many workers of size 1 need as much as so many workers, which may be the largest ones."""
    return sum(sorted(config.sizes or [1] * workers, reverse=True)[:workers])


def needs_of_worker(config: RayConfig) -> dict[str, float]:
    """What a worker of size 1 needs, by Ray's name for it."""
    needs = {"CPU": config.cpus_per_worker, "GPU": config.gpus_per_worker}
    return {name: need for name, need in (needs | (config.resources or {})).items() if need}


def places(needs: Resources, nodes: Sequence[Resources]) -> float:
    """How many processes with these needs the nodes hold. A share of a GPU is of a single one."""

    def on(node: Resources, name: str) -> int:
        there, need = node.get(name, 0.0), needs[name]
        if name == "GPU" and need < 1:
            return int(there) * int(1 / need + ROUNDING)
        return int(there / need + ROUNDING)

    return sum(min((on(node, name) for name in needs), default=math.inf) for node in nodes)


def _fit(config: RayConfig, needs: Resources, nodes: Sequence[Resources]) -> float:
    """How many workers of size 1 with these needs the nodes hold."""
    processes = config.processes_per_worker
    return places({name: need / processes for name, need in needs.items()}, nodes) / processes


def _nodes() -> list[Resources]:
    return [node["Resources"] for node in ray.nodes() if node["Alive"]]


def check_resources(
    config: RayConfig, workers: int, nodes: Sequence[Resources] | None = None
) -> None:
    """Raise UserError if the `nodes`, by default the cluster's, cannot hold so many workers."""
    nodes, workers = _nodes() if nodes is None else nodes, as_equal(config, workers)
    needs = needs_of_worker(config)
    for name, each in needs.items():
        takers = workers - config.cpu_workers * (name == "GPU")
        if takers > (fit := _fit(config, {name: each}, nodes)):
            there, key = sum(node.get(name, 0.0) for node in nodes), KEYS.get(name, "ray.resources")
            found = f"{there:g}" + (f", in which {int(fit)} fit" if takers * each <= there else "")
            raise UserError(
                f"{takers} workers x {each:g} {name} needed, the cluster has {found}; lower workers"
                f" or {key}, or add nodes",
                key,
            )
    if (takers := workers - config.cpu_workers) > (fit := _fit(config, needs, nodes)):
        told = " and ".join(f"{need:g} {name}" for name, need in needs.items())
        raise UserError(
            f"{takers} workers need {told} each, and the nodes that have all of it hold {int(fit)};"
            " lower workers, or add nodes",
            "workers",
        )


def workers_to_start(config: Config, nodes: Sequence[Resources] | None = None) -> int:
    """How many workers to start: all, or, if the config has `min_workers`, as many as fit.

    Raises UserError if the cluster is too small.
    """
    nodes = _nodes() if nodes is None else nodes
    check_resources(config.ray, config.min_workers or config.workers, nodes)
    if config.min_workers is None:
        return config.workers
    most = _fit(config.ray, needs_of_worker(config.ray), nodes)
    return max(n for n in range(1, config.workers + 1) if as_equal(config.ray, n) <= most)
