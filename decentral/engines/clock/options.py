"""Translates a config into the arguments of the simulated clock."""

from collections.abc import Collection
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np

from decentral.algorithms import Algorithm
from decentral.algorithms.rules.outer_steps import OuterSteps
from decentral.config.options import call
from decentral.config.schema import CODEC_SHARE, Config, NetworkConfig
from decentral.core.averaging.overlap import MAX_DELAY
from decentral.core.events import consecutive_groups
from decentral.engines.clock.backward import backward_share
from decentral.engines.clock.jitter import JITTERS, Variation
from decentral.errors import UserError
from decentral.network.codecs.compression import BFloat16, Identity
from decentral.network.codecs.encoding import count_pieces
from decentral.network.codecs.quantization import BFLOAT16_BITS
from decentral.network.faults import Faults
from decentral.topology import Topology, nodes_in_words, read
from decentral.topology.facts import warn_of_unknown_columns
from decentral.topology.files import EDGE_ATTRIBUTES
from decentral.topology.timing.links import AllReduce, Nodes, bytes_per_second, compute_scale
from decentral.utils.messages import warn_once


def clock_options(
    config: Config, topology: Topology | None, algorithm: Algorithm, resumes: bool
) -> dict[str, Any]:
    """Return the keyword arguments of `Clock` for `config`.

    The caller adds `compute_s`, `topology`, `timeline` and `participation`. A run that `resumes`
    keeps a `network.file` with unknown units, which earlier releases have accepted.

    Raises:
        UserError: If the network settings conflict with each other or with the method.
    """
    network = config.network
    cluster = _cluster(config, topology, resumes)
    nodes = _nodes(config, cluster)
    if network.all_reduce == "hierarchical" and nodes is None:
        raise UserError(
            "hierarchical needs network.nodes, such as {workers_per_node: 8, bandwidth_gbps: 400}",
            "network.all_reduce",
        )
    measured = network.all_reduce_gbps
    if measured is not None:  # the setting counts payload, but the clock counts bytes on the wire
        measured = bytes_per_second(measured) * (1 + network.overhead)
    return {
        "latency_s": network.latency_ms * 1e-3,
        "bandwidth": bytes_per_second(network.bandwidth_gbps),
        "variation": _variation(config),
        "overlap": _overlap(config, algorithm),
        "delay": MAX_DELAY if algorithm.overlap else algorithm.rule.delay,
        "starts_late": algorithm.overlap,
        "overhead": network.overhead,
        "all_reduce": AllReduce(network.all_reduce, measured),
        "nodes": nodes,
        "groups": consecutive_groups(config.workers, algorithm.schedule.groups),
        "faults": Faults(config.faults, config.seed, config.workers) if config.faults else None,
        "turn_steps": algorithm.gossip_period,
        "cluster": cluster if network.file is not None else None,
        "compute_scale": compute_scale(cluster, config.workers),
        "codec_s": _codec_s(config, algorithm),
        "codec_in_steps": network.codec_ms == "auto",
    }


def unused_all_reduce(config: Config, algorithm: Algorithm) -> str | None:
    """Return a warning if `network.all_reduce` cannot apply to the method's global averages."""
    kind, rule = config.network.all_reduce, algorithm.rule
    is_encoded = rule.wire if isinstance(rule, OuterSteps) else algorithm.quantized_bits
    if kind == "ring" or not is_encoded or rule.custom_gossip:
        return None
    return f"network.all_reduce={kind} does not apply to encoded averages, which are sent directly"


def _codec_s(config: Config, algorithm: Algorithm) -> dict[str, float]:
    """Divide `network.codec_ms` among the encoded exchanges of one average, by their kind.

    The values are seconds, or steps for the default.
    """
    given, rule = config.network.codec_ms, algorithm.rule
    is_cast = isinstance(algorithm.codec, BFloat16 | Identity)
    if given == "auto" and (config.over or is_cast or algorithm.quantized_bits == BFLOAT16_BITS):
        return {}
    seconds = CODEC_SHARE if given == "auto" else given * 1e-3
    if seconds and config.over is not None:
        raise UserError("is not simulated with a bucket (over); remove it", "network.codec_ms")
    if isinstance(rule, OuterSteps) and rule.wire is not None:
        seconds /= rule.fragments
        return {"neighbours": seconds, "direct": seconds / (1 if rule.wire.sparse else 2)}
    if algorithm.quantized_bits is not None:
        return {"neighbours": seconds, "direct": seconds / min(2, count_pieces(config.workers))}
    return {"neighbours": seconds} if algorithm.wire or rule.custom_gossip else {}


def _overlap(config: Config, algorithm: Algorithm) -> float:
    """Return the fraction of a step's computation that overlaps the same step's exchanges."""
    chosen, rule = config.network.overlap, algorithm.rule
    if algorithm.overlap:
        if chosen is False:
            raise UserError(
                "contradicts algorithm.overlap; remove one of the two", "network.overlap"
            )
        return 0.0
    if chosen and rule.averages_gradients:  # DDP sends during the last batch's backward pass
        return backward_share(config)
    if chosen and not rule.overlaps:
        raise UserError(
            f"{config.algorithm.name} cannot exchange while it computes; remove this key, and set"
            " algorithm.overlap=true with gossip_pga, gossip_sgd or local_sgd",
            "network.overlap",
        )
    return rule.overlaps if chosen is None else chosen


def has_network(config: Config) -> bool:
    """Return whether the user has described a network, in `network` or in the topology's file."""
    given = config.network.model_fields_set
    # A stored config has all keys, so only a value other than the default shows a choice there.
    # Up to release 0.16, the default of `codec_ms` was 0.
    is_stored = given >= NetworkConfig().model_dump(exclude_none=True).keys()
    chosen = config.network.model_dump(exclude_defaults=True)
    if chosen not in ({}, {"codec_ms": 0}) or (given and not is_stored):
        return True
    file = config.topology and config.topology.file
    return file is not None and describes_network(file)


def describes_network(file: str) -> bool:
    """Return whether a graph file has attributes that the clock uses, such as latencies.

    An unreadable file also gives True.
    """
    try:
        graph = read(file, both_ways=True)
    except UserError:
        return True
    links = {name for *_, data in graph.edges(data=True) for name in data}
    workers = {name for _, data in graph.nodes(data=True) for name in data}
    return bool(links & {"latency_ms", "bandwidth_gbps"} or workers & {"compute_scale", "node"})


def _variation(config: Config) -> Variation | None:
    """Build the random variation of compute times, or return None if the config has none."""
    jitter, stragglers = config.network.jitter, config.network.stragglers
    if jitter is None and stragglers is None:
        return None
    draw = None
    key = "network.jitter"
    if jitter is not None:
        draw = call(JITTERS, jitter.kind, jitter.options, key, "jitter", beside=("kind",))
    slow = {} if stragglers is None else stragglers.model_dump()
    return Variation(config.seed, draw, **slow)


def _nodes(config: Config, cluster: nx.Graph | None) -> Nodes | None:
    """Assign workers to nodes, by `workers_per_node` or by the graph's attribute `node`."""
    nodes = config.network.nodes
    if nodes is None:
        return None
    link = nodes.latency_ms * 1e-3, bytes_per_second(nodes.bandwidth_gbps)
    if nodes.workers_per_node is not None:
        return Nodes(np.arange(config.workers) // nodes.workers_per_node, link)
    node_of = dict(cluster.nodes(data="node")) if cluster is not None else {}
    missing = [i for i in range(config.workers) if node_of.get(i) is None]
    if missing:
        raise UserError(
            f"needs the node of each worker, and no graph file has that of worker {missing[0]}; set"
            " network.nodes.workers_per_node, or the attribute `node` in the file",
            "network.nodes",
        )
    names = [str(node_of[i]) for i in range(config.workers)]
    return Nodes(np.unique(names, return_inverse=True)[1], link)


def _warn_of_unused_numbers(graph: nx.Graph, file: str, ignored: Collection[str] = ()) -> None:
    """Warn of numbers on a file's links that may be meant for the clock, except `ignored`."""
    items = [item for *_, data in graph.edges(data=True) for item in data.items()]
    # Some formats give every link an id, or the weight 1.
    numbers = [item for item in items if isinstance(item[1], int | float) and item != ("weight", 1)]
    names = {str(name) for name, _ in numbers} - {"id", "key", *ignored}
    unused = {*graph.graph.get("similar_columns", ())}
    if names.isdisjoint(EDGE_ATTRIBUTES):
        unused |= names
    if unused:
        warn_once(
            f"the links of {file} have {', '.join(sorted(unused))}, but the simulated clock uses"
            " only latency_ms and bandwidth_gbps"
        )


def _cluster(config: Config, topology: Topology | None, resumes: bool) -> nx.Graph | None:
    """Return the graph that describes workers and links: `network.file`, or the topology's."""
    file = config.network.file
    if file is None:
        if topology is None:
            return None
        graph = topology.graphs[0]
        warn_of_unknown_columns(topology)
        own_file = config.topology and config.topology.file
        if own_file and not graph.graph.get("unknown_columns"):
            _warn_of_unused_numbers(graph, Path(own_file).name, ignored=["mixing", "weight"])
        return graph
    graph = read(file, "network.file", config.workers, both_ways=True)
    if columns := graph.graph.get("unknown_columns"):
        error = UserError(
            f"the links of {Path(file).name} must have numbers named latency_ms or bandwidth_gbps,"
            f" in these units, but have {', '.join(columns)}; rename or remove these",
            "network.file",
        )
        if not resumes:
            raise error
        warn_once(str(error))
    else:
        _warn_of_unused_numbers(graph, Path(file).name)
    if len(graph) != config.workers:
        raise UserError(
            f"{Path(file).name} has {len(graph)} nodes, but workers is {config.workers};"
            f" set workers: {len(graph)}, or correct the file. {nodes_in_words(graph)}",
            "network.file",
        )
    if not nx.is_strongly_connected(graph.to_directed()):
        raise UserError(
            f"{Path(file).name} must be connected, but is not; add edges",
            "network.file",
        )
    return graph
