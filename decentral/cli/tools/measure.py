"""Measure a cluster: how fast its workers compute, and how fast the links between them are.

The workers of a config start as for a run, and exchange messages as in a run: through PeerComm, in
both directions at the same time. The result is a graph file for `network.file`.
"""

import datetime
import importlib.metadata
import itertools
import math
import platform
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path

import networkx as nx
import torch
from rich.table import Table

from decentral.cli.tools.profile.link import duration_s, time_large_message
from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.engines.cluster.worker import ClusterWorker
from decentral.engines.experiment import build
from decentral.engines.preflight import prepare
from decentral.errors import UserError
from decentral.network.peer import PeerComm
from decentral.network.tcp.kernel import send_buffer
from decentral.topology import Topology
from decentral.topology.timing.tcp import carried
from decentral.utils.messages import say

Pair = tuple[int, int]
Pairs = list[Pair]

ROUND_S = 2.0  # maximum time for a round of pairs; very slow links take longer
COMPUTE_S = 1.0  # all workers compute for this long
MAX_PINGS = 20  # small messages per pair
# A large message takes at least this many latencies, because of TCP's slow start.
MIN_LATENCY_MULTIPLE = 8


def measure(config: Config, seconds: float = 60) -> nx.Graph:
    """Measure the workers of `config` and their links, in about `seconds` seconds.

    Returns:
        A complete graph. Nodes have `compute_scale` (step time relative to the fastest worker) and
        `node` (the machine's index). Edges have `latency_ms` and `bandwidth_gbps`, which are equal
        for all links between the same two machines. Edges between machines also have
        `round_trip_ms` and `connection_gbps` (the throughput of one connection). The graph has
        `compute_ms` (the fastest worker's step), `all_reduce_gbps`, and the measurement's settings.

    Raises:
        UserError: If the config is invalid or has only one worker.
        WorkerError: If a worker fails.
    """
    # This is slow to import, and not needed to read a file.
    from decentral.engines.cluster.engine import RayEngine

    n = config.workers
    if n < 2:
        raise UserError("a link needs two workers, but there is 1; set workers=2", "workers")
    if (processes := config.ray.processes_per_worker) > 1:
        key = "ray.processes_per_worker"
        raise UserError(f"must be 1 to measure; got {processes}", key)
    experiment = build(config) if config.ray.gpus_per_worker else prepare(config)
    engine = RayEngine(experiment)
    try:
        nodes = [*engine.machines.values()]
        rounds = rounds_of(nodes)
        round_s = min(ROUND_S, seconds / (len(rounds) + 1))
        say(f"measuring {math.comb(n, 2)} links, about {round_s * len(rounds):.0f} s")
        began = time.monotonic()
        steps_s = engine.ask(_step_s)
        distances = engine.ask(_distances)
        links: dict[Pair, tuple[float, float]] = {}
        for pairs in rounds:
            for worker_links in engine.ask(_links, pairs, round_s):
                links |= worker_links
        mean_bandwidth = statistics.median(engine.ask(_all_reduce, round_s))
        say(f"measured in {time.monotonic() - began:.0f} s")
    finally:
        engine.close()
    fastest = min(steps_s)
    graph = nx.complete_graph(n)
    graph.graph.update(
        compute_ms=_rounded(fastest * 1e3),
        all_reduce_gbps=_gbps(mean_bandwidth),
        parameters=experiment.parameters,
        task=config.task.name,
        batch_size=config.task.batch_size,
        backend=config.ray.peer_backend,
        date=datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        versions={
            "python": platform.python_version(),
            **{name: importlib.metadata.version(name) for name in ("decentral", "torch", "ray")},
        },
    )
    numbers = {node: number for number, node in enumerate(dict.fromkeys(nodes))}
    for worker, (node, step_s) in enumerate(zip(nodes, steps_s, strict=True)):
        graph.nodes[worker].update(node=numbers[node], compute_scale=_rounded(step_s / fastest))
    for u, v, edge in graph.edges(data=True):
        if nodes[u] != nodes[v]:  # the first workers of both machines have measured the link
            u, v = sorted((nodes.index(nodes[u]), nodes.index(nodes[v])))
            if nodes[v] in distances[u]:
                round_trip_s, throughput = distances[u][nodes[v]]
                edge.update(round_trip_ms=_rounded(round_trip_s * 1e3))
                edge.update(connection_gbps=_gbps(throughput))
        latency_s, bandwidth = links[u, v]
        edge.update(latency_ms=_rounded(latency_s * 1e3), bandwidth_gbps=_gbps(bandwidth))
    return graph


def thin(cluster: nx.Graph, topology: Topology) -> nx.Graph:
    """Return a copy of `cluster` with only the links that `topology` uses."""
    used = nx.Graph(edge for graph in topology.graphs for edge in graph.edges())
    thinned = cluster.copy()
    thinned.remove_edges_from([edge for edge in cluster.edges() if not used.has_edge(*edge)])
    return thinned


def measure_command(config: Config, out: Path, seconds: float = 60, used: bool = False) -> nx.Graph:
    """Measure a cluster, write its graph to the GML file `out`, and return the graph.

    If `used` is set, the graph has only the links that the config's topology uses.

    Raises:
        UserError: If `out` is not a .gml file in an existing folder. This is checked first.
    """
    if out.suffix != ".gml":
        raise UserError(f"must end in .gml; got {out.name}", "out")
    if not out.parent.is_dir():
        raise UserError(f"there is no folder {out.parent}; create it first", "out")
    topology = prepare(config).topology if used else None
    if used and topology is None:
        raise UserError("--used needs a topology; set one, or remove --used", "topology")
    cluster = measure(config, seconds)
    if topology is not None:
        cluster = thin(cluster, topology)
    nx.write_gml(cluster, out)
    return cluster


def measure_for_plan(config: Path, out: Path | None) -> None:
    """Measure the workers of `config` for `decentral plan --measure`, into the new file `out`."""
    if out is None:
        raise UserError("needs a graph file to write to; add --cluster FILE.gml", "--measure")
    if out.exists():
        raise UserError(
            f"{out} exists already; choose another name, or remove --measure to use it", "--cluster"
        )
    measure_command(load(config), out)
    say(f"written to {out}")


def overrides(cluster: nx.Graph, out: Path) -> list[str]:
    """Return the KEY=VALUE overrides that give a run's clock the `cluster` in the file `out`."""
    keys = ("compute_ms", "all_reduce_gbps")
    measured = [f"network.{key}={cluster.graph[key]}" for key in keys]
    return [f"network.file={out}", *measured]


def cluster_table(cluster: nx.Graph) -> Table:
    """Build a table of the minimum, median and maximum of each measured value."""
    table = Table("", title=f"{len(cluster)} workers, {cluster.number_of_edges()} links")
    for column in ("lowest", "median", "highest"):
        table.add_column(column, justify="right")
    scales = [scale for _, scale in cluster.nodes(data="compute_scale")]

    def of_links(key: str) -> list[float]:
        return [*nx.get_edge_attributes(cluster, key).values()]

    rows = {
        "time of a step, ms": [cluster.graph["compute_ms"] * scale for scale in scales],
        "latency, ms": of_links("latency_ms"),
        "bandwidth, Gbit/s": of_links("bandwidth_gbps"),
        "round trip between machines, ms": of_links("round_trip_ms"),
        "one connection carries, Gbit/s": of_links("connection_gbps"),
        "bandwidth of an all-reduce, Gbit/s": [cluster.graph["all_reduce_gbps"]],
    }
    for name, values in rows.items():
        if not values:  # all workers are on one machine
            continue
        spread = (min(values), statistics.median(values), max(values))
        table.add_row(name, *(f"{value:.4g}" for value in spread))
    return table


def rounds_of(nodes: Sequence[str]) -> list[Pairs]:
    """Schedule the link measurements as rounds of simultaneous pairs. Worker i is on `nodes[i]`.

    The pairs within each node come first. Links between nodes are then measured by one worker per
    node, so that no two pairs share a network card.
    """
    members: dict[str, list[int]] = defaultdict(list)
    for worker, node in enumerate(nodes):
        members[node].append(worker)
    inside = itertools.zip_longest(*map(tournament, members.values()), fillvalue=[])
    together = [list(itertools.chain(*rounds)) for rounds in inside]
    across = tournament([group[0] for group in members.values()])
    return [pairs for pairs in together + across if pairs]


def tournament(players: Sequence[int]) -> list[Pairs]:
    """Schedule a round robin: every two players meet once, and nobody plays twice in a round.

    This is the circle method: one player keeps their seat, the others rotate by one seat per round,
    and players in opposite seats meet.
    """
    empty = -1
    seats = [*players, *([empty] if len(players) % 2 else [])]
    rounds = []
    for _ in range(len(seats) - 1):
        opposite = list(zip(seats, reversed(seats), strict=True))[: len(seats) // 2]
        rounds.append([(min(pair), max(pair)) for pair in opposite if empty not in pair])
        seats[1:] = [seats[-1], *seats[1:-1]]
    return rounds


def _step_s(worker: ClusterWorker) -> float:
    """Return the worker's median step time. All workers measure at the same time."""
    steps = [worker.step_seconds()]
    began = time.perf_counter()
    while time.perf_counter() - began < COMPUTE_S:
        steps.append(worker.step_seconds())
    return statistics.median(steps)


def _distances(worker: ClusterWorker) -> dict[str, tuple[float, float]]:
    """Return (round-trip seconds, maximum bytes per second of one connection) by node address.

    The values are for this worker's links. Nodes for which the operating system reports no
    round-trip time are omitted.
    """
    seconds = worker.round_trips()
    buffer = send_buffer()
    return {address: (s, carried(s, buffer)) for address, s in seconds.items() if s > 0}


def _links(worker: ClusterWorker, pairs: Pairs, seconds: float) -> dict[Pair, tuple[float, float]]:
    """Return the results of `link` for this worker's links among `pairs`."""
    comm = worker.new_comm()  # a new one, because it keeps buffers of all sizes that it received
    return {pair: link(comm, sum(pair) - comm.rank, seconds) for pair in pairs if comm.rank in pair}


def _all_reduce(worker: ClusterWorker, seconds: float) -> float:
    return all_reduce(worker.new_comm(), seconds)


def link(comm: PeerComm, peer: int, seconds: float) -> tuple[float, float]:
    """Measure the link to `peer`: its latency in seconds, and bytes per second in each direction.

    An exchange of S bytes takes latency + S / bandwidth. Both ends return the same values.
    """
    device = comm.transport.device

    def trade_s(message: torch.Tensor) -> float:
        value = duration_s(lambda: comm.trade(message, peer, 0), device)
        local = torch.tensor([value], dtype=torch.float64, device=device)
        return (value + comm.trade(local, peer, 0).item()) / 2

    tiny = torch.zeros(8, dtype=torch.uint8, device=device)
    trade_s(tiny)  # opens the connection
    pings_s = [trade_s(tiny)]
    while len(pings_s) < MAX_PINGS and 2 * sum(pings_s) < seconds / 4:
        pings_s.append(trade_s(tiny))
    latency_s = statistics.median(pings_s)
    return latency_s, _bandwidth(trade_s, latency_s, device, seconds)


def all_reduce(comm: PeerComm, seconds: float) -> float:
    """Measure the all-reduce bandwidth b, in bytes per second.

    An all-reduce of S bytes takes t(0) + 2 S (n-1)/n / b.
    """
    device = comm.transport.device

    def mean_s(message: torch.Tensor) -> float:
        value = duration_s(lambda: comm.mean(message, 0, counted=False), device)
        local = torch.tensor([value], dtype=torch.float64, device=device)
        return comm.mean(local, 0, counted=False).item()

    tiny = torch.zeros(2, device=device)
    latency_s = statistics.median(mean_s(tiny) for _ in range(5))
    return 2 * (comm.n - 1) / comm.n * _bandwidth(mean_s, latency_s, device, seconds)


def _bandwidth(
    exchange_s: Callable[[torch.Tensor], float],
    latency_s: float,
    device: torch.device,
    seconds: float,
) -> float:
    """Measure bytes per second for about `seconds`. A tiny exchange takes `latency_s`."""
    enough_s = max(seconds / 8, MIN_LATENCY_MULTIPLE * latency_s)
    size, durations = time_large_message(exchange_s, device, enough_s)
    taken_s = min(durations)  # other programs can only slow an exchange down
    return size / max(taken_s - latency_s, 0.01 * taken_s)


def _gbps(bytes_per_second: float) -> float:
    return _rounded(bytes_per_second * 8 / 1e9)


def _rounded(value: float) -> float:
    """Round to four significant digits, which is more than a measurement's precision."""
    return float(f"{value:.4g}")
