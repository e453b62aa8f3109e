"""The settings of the simulated clock, from a config."""

from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np

from decentral.algorithms import Algorithm
from decentral.algorithms.selection import participation_of
from decentral.clock.jitter import JITTERS, Variation
from decentral.clock.links import AllReduce, Nodes, bytes_per_second
from decentral.config.options import call
from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.network.comm import consecutive_groups
from decentral.network.faults import Faults
from decentral.topology import Topology, read
from decentral.topology.describe import warn_of_unknown_columns


def clock_options(
    config: Config, topology: Topology | None, algorithm: Algorithm
) -> dict[str, Any]:
    """The keyword arguments of `Clock` that follow from a config, all but `timeline`. Raises
    UserError, naming the key, if the network's settings do not fit each other or the method."""
    network = config.network
    overlaps = algorithm.rule.overlaps
    if network.overlap and not overlaps:
        raise UserError(
            f"{config.algorithm.name} cannot exchange while it computes; use gossip_cta, or false",
            "network.overlap",
        )
    cluster = _cluster(config, topology)
    nodes = _nodes(config, cluster)
    if network.all_reduce == "hierarchical" and nodes is None:
        raise UserError(
            "hierarchical needs network.nodes, such as {workers_per_node: 8, bandwidth_gbps: 400}",
            "network.all_reduce",
        )
    reached = network.all_reduce_gbps
    if reached is not None:  # it counts payload, the clock counts bytes on the wire
        reached = bytes_per_second(reached) * (1 + network.overhead)
    return {
        "latency_s": network.latency_ms * 1e-3,
        "bandwidth": bytes_per_second(network.bandwidth_gbps),
        "variation": _variation(config),
        "overlap": overlaps if network.overlap is None else network.overlap,
        "delay": algorithm.rule.delay,
        "overhead": network.overhead,
        "all_reduce": AllReduce(network.all_reduce, reached),
        "nodes": nodes,
        "groups": consecutive_groups(config.workers, algorithm.schedule.groups),
        "faults": Faults(config.faults, config.seed, config.workers) if config.faults else None,
        "participation": participation_of(config, algorithm),
        "turn_steps": algorithm.gossip_period,
        "cluster": cluster if network.file is not None else None,
        "compute_scale": _compute_scale(cluster, config.workers),
    }


def describes_network(file: str) -> bool:
    """Whether a graph file says more to the clock than who is whose neighbour. True if nobody can
    read it."""
    try:
        graph = read(file)
    except UserError:
        return True
    links = {name for *_, data in graph.edges(data=True) for name in data}
    workers = {name for _, data in graph.nodes(data=True) for name in data}
    return bool(links & {"latency_ms", "bandwidth_gbps"} or workers & {"compute_scale", "node"})


def _variation(config: Config) -> Variation | None:
    jitter, stragglers = config.network.jitter, config.network.stragglers
    if jitter is None and stragglers is None:
        return None
    draw, key = None, "network.jitter"
    if jitter is not None:
        draw = call(JITTERS, jitter.kind, jitter.options, key, "jitter", beside=("kind",))
    slow = {} if stragglers is None else stragglers.model_dump()
    return Variation(config.seed, draw, **slow)


def _nodes(config: Config, cluster: nx.Graph | None) -> Nodes | None:
    """Which workers share a node: consecutive ones, or as the attributes of the graph say."""
    nodes = config.network.nodes
    if nodes is None:
        return None
    link = nodes.latency_ms * 1e-3, bytes_per_second(nodes.bandwidth_gbps)
    if nodes.workers_per_node is not None:
        return Nodes(np.arange(config.workers) // nodes.workers_per_node, link)
    said = dict(cluster.nodes(data="node")) if cluster is not None else {}
    missing = [i for i in range(config.workers) if said.get(i) is None]
    if missing:
        raise UserError(
            f"needs the node of each worker, and no graph file has that of worker {missing[0]}; set"
            " network.nodes.workers_per_node, or the attribute `node` in the file",
            "network.nodes",
        )
    names = [str(said[i]) for i in range(config.workers)]
    return Nodes(np.unique(names, return_inverse=True)[1], link)


def _cluster(config: Config, topology: Topology | None) -> nx.Graph | None:
    """The graph whose attributes describe workers and links: network.file, or the topology's."""
    file = config.network.file
    if file is None:
        if topology is None:
            return None
        warn_of_unknown_columns(topology)
        return topology.graphs[0]
    graph = read(file, "network.file", config.workers)
    if columns := graph.graph.get("unknown_columns"):
        raise UserError(
            f"{Path(file).name} must have a column latency_ms or bandwidth_gbps, but has"
            f" {', '.join(columns)}; rename these columns, or remove them",
            "network.file",
        )
    if len(graph) != config.workers:
        raise UserError(
            f"{Path(file).name} has {len(graph)} nodes, but workers is {config.workers}; set"
            f" workers: {len(graph)}",
            "network.file",
        )
    if not nx.is_strongly_connected(graph.to_directed()):
        raise UserError(
            f"{Path(file).name} must be connected, but is not; add edges",
            "network.file",
        )
    return graph


def _compute_scale(cluster: nx.Graph | None, n: int) -> np.ndarray:
    """How many times slower than usual each worker computes, from the graph's nodes, [n]."""
    if cluster is None:
        return np.ones(n)
    scales = cluster.nodes(data="compute_scale", default=1.0)
    return np.array([float(scale) for _, scale in sorted(scales)])
