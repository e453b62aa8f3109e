"""The simulated links between workers, and the duration of messages and all-reduces on them."""

import itertools
from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import networkx as nx
import numpy as np

from decentral.topology.facts import messages_of
from decentral.topology.timing.paths import Link, Pair, Paths
from decentral.topology.timing.tcp import (
    MAX_RING_LATENCY_S,
    connections_for,
    needs_pipeline,
    needs_ring,
    pieces_of,
    slow_start_s,
    tcp_byte_s,
)

MAX_ROUTED = 64  # workers, up to which the clock follows each message over the cables


@dataclass(frozen=True)
class AllReduce:
    """The all-reduce algorithm of the simulated network.

        ring          2 (n-1) hops, each latency + size / n / bandwidth. Distant workers use the
                      pipelined all-reduce instead, as real ones do: see `Links.pipelined_s`
        tree          up a binomial tree and down again: 2 ceil(log2 n) (latency + size / bandwidth)
        hierarchical  a ring inside each node, a ring over the nodes, and a broadcast inside

    Attributes:
        kind: "ring", "tree" or "hierarchical".
        bandwidth: Its measured bandwidth between nodes, in bytes per second. If None, the bandwidth
            of the links is used.
    """

    kind: str = "ring"
    bandwidth: float | None = None


RING = AllReduce()


class Hop(NamedTuple):
    """The cost of sending between two workers.

    Attributes:
        latency_s: Seconds per message.
        byte_s: Seconds per byte.
        round_trip_s: The TCP round trip, which is 0 inside a node.
    """

    latency_s: float
    byte_s: float
    round_trip_s: float


@dataclass(frozen=True)
class Nodes:
    """The node of each worker, `of` [n], and the link between two workers on the same node."""

    of: np.ndarray
    link: Link

    def groups(self, members: Sequence[int]) -> list[list[int]]:
        """Group the worker ids `members` by their node."""
        ids = np.asarray(members)
        of = self.of[ids]
        return [ids[of == node].tolist() for node in np.unique(of)]


class Links:
    """The links between n workers, and the duration of all-reduces over them.

    Between nodes, TCP limits the bytes per round trip: see topology/timing/tcp.py. That limit is
    not applied to a measured graph (one with `all_reduce_gbps`), whose bandwidths include it.

    In all methods, `halved` is how often TCP has halved its congestion window in the preceding idle
    time. `measured` is the measured bytes per second between nodes, or None to use the links' own.

    Args:
        n: Number of workers.
        default: The link between any two workers, unless `cluster` or `nodes` gives another.
        cluster: The graph of the cables between workers.
        nodes: The assignment of workers to nodes.
    """

    def __init__(self, n: int, default: Link, cluster: nx.Graph | None, nodes: Nodes | None):
        self.n = n
        self._default = default
        self._nodes = nodes
        self._paths: Paths | None = None
        self._searched: dict[Pair, Link] = {}
        self.cables: dict[Pair, Link] = {}
        if cluster is not None:
            pairs = messages_of(cluster).tolist()
            self.cables = {(u, v): self._edge(cluster, u, v) for u, v in pairs}
            self._paths = Paths(cluster, self.cables)
        latencies_s = [latency_s for latency_s, _ in self.cables.values() or [default]]
        is_measured = cluster is not None and "all_reduce_gbps" in cluster.graph
        # The latency from `decentral measure` is the time of an exchange of small messages. That is
        # a full round trip, because gloo sends only after the receiver has announced itself.
        self.latencies = 1 if is_measured else 2  # per round trip
        self.round_trip_s = self.latencies * max(latencies_s)
        self.connections = connections_for(self.round_trip_s)
        self._min_round_trip_s = self.latencies * min(latencies_s)  # between different nodes
        self.has_tcp_window = not is_measured
        self._is_routed = cluster is not None and n <= MAX_ROUTED
        self.may_share = nodes is not None or self._is_routed  # cards or cables, between workers
        self._direct_hops: dict[tuple[Hashable, ...], list[Hop]] = {}
        self._cards: dict[int, float] = {}  # the bandwidth of each node's fastest cable to another
        for (u, v), (_, bandwidth) in self.cables.items():
            if nodes is not None and not self.share_node(u, v):
                for node in nodes.of[[u, v]].tolist():
                    self._cards[node] = max(self._cards.get(node, 0.0), bandwidth)

    def tcp_byte_s(self, round_trip_s: float, peers: int = 1) -> float:
        """Return TCP's minimum seconds per byte, to each of `peers` at once."""
        return tcp_byte_s(round_trip_s, peers) if self.has_tcp_window else 0.0

    def shared_byte_s(self, pairs: Sequence[Pair], prefers_cable: bool = True) -> list[float]:
        """Return each message's seconds per byte on the busiest node's card or cable that it uses.

        All `pairs` send at once, and share equally. `prefers_cable` routes them as `direct` does.
        """
        if not self.may_share:
            return [0.0] * len(pairs)
        used = [self.resources(i, j, prefers_cable) for i, j in pairs]
        counts = Counter(resource for each in used for resource in each)
        return [max((counts[r] / rate for r, rate in each.items()), default=0.0) for each in used]

    def resources(self, i: int, j: int, prefers_cable: bool = True) -> dict[Hashable, float]:
        """Return the bandwidth of each node's card and each cable between workers `i` and `j`."""
        used: dict[Hashable, float] = {}
        if self.share_node(i, j):
            return used
        if self._nodes is not None:
            for direction, node in zip(("out", "in"), self._nodes.of[[i, j]].tolist(), strict=True):
                used[direction, node] = self._card(node)
        if self._paths is not None and self._is_routed:
            route = [i, j] if prefers_cable and (i, j) in self.cables else self._paths.route(i, j)
            used |= {cable: self.cables[cable][1] for cable in itertools.pairwise(route)}
        return used

    def _card(self, node: int) -> float:
        """Return the bandwidth of a node's network card."""
        return self._cards.get(node, self._default[1])

    def are_distant(self, members: Sequence[int]) -> bool:
        """Return whether real workers would need several connections: see `for_distance`."""
        if self._nodes is not None and len(self._nodes.groups(members)) == 1:
            return False
        return self.connections > 1

    def share_node(self, i: int, j: int) -> bool:
        return self._nodes is not None and self._nodes.of[i] == self._nodes.of[j]

    def _edge(self, graph: nx.Graph, u: int, v: int) -> Link:
        """Return the (latency, bandwidth) of edge (u, v), using defaults for missing attributes."""
        edge = graph.edges[u, v]
        latency_s, bandwidth = self._default
        if self._nodes is not None and self.share_node(u, v):
            latency_s, bandwidth = self._nodes.link
        if "latency_ms" in edge:
            latency_s = edge["latency_ms"] * 1e-3
        if "bandwidth_gbps" in edge:
            bandwidth = bytes_per_second(edge["bandwidth_gbps"])
        return latency_s, bandwidth

    def direct(self, pairs: Sequence[Pair]) -> list[Link]:
        """Return the (latency, bandwidth) of each pair of workers, preferring a direct cable.

        A pair without a cable gets the link from `between`: normally the path of least latency.
        """
        others = iter(self.between([pair for pair in pairs if pair not in self.cables]))
        return [self.cables.get(pair) or next(others) for pair in pairs]

    def of_messages(self, ends: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return `direct`'s latency and bandwidth, and `share_node`, of the pairs `ends` [m, 2]."""
        inside = np.zeros(len(ends), dtype=bool)
        near = self._default
        if self._nodes is not None:
            inside = np.equal(*self._nodes.of[ends.T])
            near = self._nodes.link
        if self._paths is None:
            links = np.where(inside[:, None], near, self._default)
        else:
            links = np.reshape(self.direct([(i, j) for i, j in ends.tolist()]), (-1, 2))
        return links[:, 0], links[:, 1], inside

    def between(self, pairs: Sequence[Pair]) -> list[Link]:
        """Return the (latency, bandwidth) between each pair of workers.

        Workers on one node use the node's internal link. Others use the path of least latency in
        the cluster graph, or the default link if there is no graph. One call with many pairs is
        much faster than a call for each pair.
        """
        near = self._nodes.link if self._nodes else self._default
        if self._paths is not None:
            new = [ij for ij in pairs if ij not in self._searched and not self.share_node(*ij)]
            self._searched.update(zip(new, self._paths.between(new), strict=True))
        return [
            near if self.share_node(i, j) else self._searched.get((i, j), self._default)
            for i, j in pairs
        ]

    def hop(self, i: int, j: int) -> Hop:
        """Return the latency, time per byte and round trip of the `direct` link from `i` to `j`."""
        return self._hop_over(self.direct([(i, j)])[0], is_near=self.share_node(i, j))

    def to_bucket(self, i: int) -> Hop:
        """Return the latency, time per byte and round trip from worker `i` to the bucket.

        The worker uses its fastest cable, or the default link if it has no cable. The workers of a
        node share its bandwidth.
        """
        outgoing = [link for (u, _), link in self.cables.items() if u == i]
        latency_s, bandwidth = max(outgoing, key=lambda link: link[1], default=self._default)
        if (nodes := self._nodes) is not None:
            share = self._card(int(nodes.of[i])) / np.count_nonzero(nodes.of == nodes.of[i])
            bandwidth = min(bandwidth, float(share))
        return self._hop_over((latency_s, bandwidth))

    def _hop_over(self, link: Link, is_near: bool = False) -> Hop:
        """Return the latency, time per byte and round trip of `link`.

        TCP's throughput limit applies unless `is_near`, which means that both ends share a node.
        """
        latency_s, bandwidth = link
        round_trip_s = 0.0 if is_near else self.latencies * latency_s
        return Hop(latency_s, max(1 / bandwidth, self.tcp_byte_s(round_trip_s)), round_trip_s)

    def all_reduce_s(
        self,
        size: float,
        chosen: AllReduce,
        members: list[int],
        halved: int = 0,
    ) -> float:
        """Return the seconds of an all-reduce of `size` bytes over the workers `members`.

        Distant workers replace the ring by the pipelined all-reduce.
        """
        groups = self._nodes.groups(members) if self._nodes else [[i] for i in members]
        if chosen.kind == "tree":
            return self._tree_s(size, chosen.bandwidth, members, halved)
        if chosen.kind == "ring":
            ring = list(itertools.chain(*groups))
            is_distant = len(groups) > 1 and needs_pipeline(self.round_trip_s, len(ring))
            if not is_distant:
                return self.ring_s(size, ring, chosen.bandwidth, halved)
            nearest_s = 0.0 if len(groups) < len(members) else self._min_round_trip_s
            is_direct = not needs_ring([nearest_s, self.round_trip_s])
            # The pipeline has costs of its own, so it never beats the ring on a nearer network.
            nearer = MAX_RING_LATENCY_S / ((len(ring) - 1) * self.round_trip_s)
            return max(
                self.pipelined_s(size, ring, chosen.bandwidth, is_direct, halved),
                self.ring_s(size, ring, chosen.bandwidth, distance=nearer),
            )
        inside = max(self.ring_s(size, group, None) for group in groups)
        over = self.ring_s(size, [group[0] for group in groups], chosen.bandwidth, halved)
        back = max(self._broadcast_s(size, group) for group in groups)
        return inside + over + back

    def direct_s(self, size: float, members: list[int], halved: int = 0) -> float:
        """Return the seconds in which all `members` send `size` bytes to each other at once."""
        n = len(members)
        if n == 1:
            return 0.0
        hops = self._hops_to_all(members, None)
        slowest, farthest = max(hop.byte_s for hop in hops), max(hop.latency_s for hop in hops)
        return size * slowest + farthest + self._slow_start_s(size, hops, halved)

    def ring_s(
        self,
        size: float,
        ring: list[int],
        measured: float | None,
        halved: int = 0,
        distance: float = 1.0,
        rings: Sequence[list[int]] = (),
    ) -> float:
        """Return the seconds of a ring all-reduce, which has 2 (n-1) rounds of size / n bytes.

        `distance` multiplies the latencies between nodes. `rings` lists all rings that reduce at
        the same time, if there are several.
        """
        n = len(ring)
        if n == 1:
            return 0.0
        others = [pair for each in rings if each != ring and each[1:] for pair in _around(each)]
        hops = self._hops(_around(ring) + others, measured, distance=distance)[:n]
        slowest = max(hop.byte_s for hop in hops)
        sending_s = 2 * size * (n - 1) / n * slowest + self._slow_start_s(size / n, hops, halved)
        return sending_s + _twice_around_s([hop.latency_s for hop in hops])

    def pipelined_s(
        self, size: float, ring: list[int], measured: float | None, is_direct: bool, halved: int
    ) -> float:
        """Return the seconds of the pipelined all-reduce of network/tcp/pipelined.py.

        Each piece of the message is forwarded as soon as it arrives. The result is the longer of
        the time to send all bytes, and the time until the last piece has passed all stages.

        If `is_direct`, there are two stages, each with a message to all other workers. Otherwise
        there are 2 (n-1) stages around `ring`.
        """
        n = len(ring)
        stages = 2 if is_direct else 2 * (n - 1)
        hops = (
            self._hops_to_all(ring, measured) if is_direct else self._hops(_around(ring), measured)
        )
        one_way = [hop.round_trip_s / 2 or hop.latency_s for hop in hops]
        way_s = 2 * max(one_way) if is_direct else _twice_around_s(one_way)
        stage_s = size / n * max(hop.byte_s for hop in hops)
        late_s = self._slow_start_s(stages * size / n, hops, halved)
        if measured is not None:  # measured as the time that bytes add to an empty all-reduce
            return late_s + stages * stage_s + way_s
        last_piece_s = stage_s + (stages - 1) * stage_s / pieces_of(size / n) + way_s
        return late_s + max(stages * stage_s + max(one_way), last_piece_s)

    def _tree_s(
        self, size: float, measured: float | None, members: list[int], halved: int
    ) -> float:
        """Return the seconds of an all-reduce up a binomial tree to `members[0]`, and down."""
        seconds = 0.0
        stride = 1
        while stride < len(members):
            senders = range(stride, len(members), 2 * stride)
            for pairs in ([(i, i - stride) for i in senders], [(i - stride, i) for i in senders]):
                hops = self._hops([(members[i], members[j]) for i, j in pairs], measured)
                seconds += max(hop.latency_s + size * hop.byte_s for hop in hops)
                seconds += self._slow_start_s(size, hops, halved)
            stride *= 2
        return seconds

    def _broadcast_s(self, size: float, chain: list[int]) -> float:
        """Return the seconds of a pipelined broadcast of `size` bytes along `chain`."""
        links = self.between(list(itertools.pairwise(chain)))
        if not links:
            return 0.0
        slowest = min(bandwidth for _, bandwidth in links)
        return size / slowest + sum(latency_s for latency_s, _ in links)

    def _hops(
        self, pairs: Sequence[Pair], measured: float | None, at_once: int = 1, distance: float = 1.0
    ) -> list[Hop]:
        """Return the latency, time per byte and round trip of simultaneous messages.

        `at_once` messages share a worker's link. `distance` multiplies the latencies between nodes.
        """
        hops = []
        links = zip(pairs, self.between(pairs), self.shared_byte_s(pairs, False), strict=True)
        for (i, j), (latency_s, bandwidth), shared_s in links:
            if self.share_node(i, j):
                hops.append(Hop(latency_s, at_once / bandwidth, 0.0))
                continue
            round_trip_s = self.latencies * latency_s * distance
            byte_s = max(at_once / bandwidth, shared_s, self.tcp_byte_s(round_trip_s, at_once))
            byte_s = byte_s if measured is None else at_once / measured
            hops.append(Hop(latency_s * distance, byte_s, round_trip_s))
        return hops

    def _hops_to_all(self, members: list[int], measured: float | None) -> list[Hop]:
        """Return the distinct costs of messages from each of `members` to all others at once."""
        key, n = (measured, *members), len(members)
        if key not in self._direct_hops:
            pairs = [*itertools.permutations(members, 2)] if self._is_routed else _around(members)
            hops = {*self._hops(pairs, measured, at_once=n - 1)}
            if self._nodes is not None and measured is None:
                counts = Counter(self._nodes.of[members].tolist())
                card_s = max(k * (n - k) / self._card(node) for node, k in counts.items())
                hops = {hop._replace(byte_s=max(hop.byte_s, card_s)) for hop in hops}
            self._direct_hops = {key: [*hops]}
        return self._direct_hops[key]

    def _slow_start_s(self, size: float, hops: Sequence[Hop], halved: int) -> float:
        """Return the longest delay that TCP slow start adds to `size` bytes on any of `hops`."""
        _, byte_s, round_trip_s = np.array(hops).T
        return float(slow_start_s(size, byte_s, round_trip_s, halved, self.connections).max())


def _around(ring: list[int]) -> list[Pair]:
    """Return the pairs of consecutive workers in `ring`, including (last, first)."""
    return list(itertools.pairwise([*ring, ring[0]]))


def _twice_around_s(latencies: list[float]) -> float:
    """Return the total latency of a ring all-reduce, given the latency of each hop of the ring.

    A shard travels 2 (n-1) hops: two laps minus two adjacent hops. The slowest shard counts.
    """
    spared = min(a + b for a, b in zip(latencies, latencies[1:] + latencies[:1], strict=True))
    return 2 * sum(latencies) - spared


def compute_scale(cluster: nx.Graph | None, n: int) -> np.ndarray:
    """Return each worker's factor on compute time, from the graph's `compute_scale`, [n]."""
    if cluster is None:
        return np.ones(n)
    scales = cluster.nodes(data="compute_scale", default=1.0)
    return np.array([float(scale) for _, scale in sorted(scales)])


def bytes_per_second(bandwidth_gbps: float) -> float:
    """Convert Gbit/s (1e9 bits per second) to bytes per second."""
    return bandwidth_gbps * 1e9 / 8
