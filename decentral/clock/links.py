"""Links between workers, and how long messages and all-reduces take on them."""

import copy
import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import networkx as nx
import numpy as np

from decentral.clock.paths import Link, Pair, Paths
from decentral.network.tcp.distance import (
    IDLE_S,
    carried,
    connections_for,
    connections_to_each,
    halvings,
    is_far,
    pieces_of,
    slow_start_s,
)


@dataclass(frozen=True)
class AllReduce:
    """The algorithm that averages over all workers.

    bandwidth: what it achieves between nodes, in bytes a second. None: that of the links.

    ring          2 (n-1) hops, each latency + size / n / bandwidth. Between workers that are far
                  apart it is what they really do: see `Links.pipelined_s`
    tree          up a binomial tree and down again: 2 ceil(log2 n) (latency + size / bandwidth)
    hierarchical  a ring inside each node, a ring over the nodes, and a broadcast inside
    """

    kind: str = "ring"
    bandwidth: float | None = None


RING = AllReduce()


class Hop(NamedTuple):
    """What a message meets on its way. round_trip_s: 0 inside a node, where it needs no network."""

    latency_s: float
    byte_s: float
    round_trip_s: float


@dataclass(frozen=True)
class Nodes:
    """The node of each worker, `of` [n], and the link between two workers on the same node."""

    of: np.ndarray
    link: Link

    def groups(self, members: Sequence[int]) -> list[list[int]]:
        of, those = self.of[np.asarray(members)], np.asarray(members)
        return [those[of == node].tolist() for node in np.unique(of)]


class Links:
    """The link between any two of n workers, and the time of all-reduces over them.

    cluster: the cables between workers. Without it every two workers have a `default` link.

    Between nodes, TCP connections carry only so much in a round trip: see
    network/tcp/distance.py. A
    graph with the bandwidth of an all-reduce was measured, so its links have what they carry.
    """

    def __init__(self, n: int, default: Link, cluster: nx.Graph | None, nodes: Nodes | None):
        self.n = n
        self._default = default
        self._nodes = nodes
        self._paths: Paths | None = None
        self._searched: dict[Pair, Link] = {}
        self.cables: dict[Pair, Link] = {}
        if cluster is not None:
            self.cables = {(u, v): self._edge(cluster, u, v) for u, v in messages_of(cluster)}
            self._paths = Paths(cluster, self.cables)
        farthest_s = max((latency_s for latency_s, _ in self.cables.values()), default=default[0])
        nearest_s = min((latency_s for latency_s, _ in self.cables.values()), default=default[0])
        is_measured = cluster is not None and "all_reduce_gbps" in cluster.graph
        # What `measure` calls latency is an exchange of small messages. It takes a round trip,
        # because gloo sends a message once the other end has said that it waits for it.
        self.latencies = 1 if is_measured else 2  # in a round trip
        self.round_trip_s = self.latencies * farthest_s
        self.connections = connections_for(self.round_trip_s)
        self._all_are_far = is_far(self.latencies * nearest_s)  # unless they share a node
        # Seconds that a byte takes at least, for each second of a round trip.
        self.byte_s = 0.0 if is_measured else 1 / (self.connections * carried(1.0))

    def share_node(self, i: int, j: int) -> bool:
        return self._nodes is not None and self._nodes.of[i] == self._nodes.of[j]

    def _edge(self, graph: nx.Graph, u: int, v: int) -> Link:
        """The attributes of edge (u, v). The network's values replace missing ones."""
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
        """For each pair (i, j), its cable. A pair without a cable gets its link from `between`."""
        others = iter(self.between([pair for pair in pairs if pair not in self.cables]))
        return [self.cables.get(pair) or next(others) for pair in pairs]

    def between(self, pairs: Sequence[Pair]) -> list[Link]:
        """For each pair (i, j), the path of least latency from i to j, if there is a cluster graph.

        Many pairs in one call take much less time than a call for each.
        """
        near = self._nodes.link if self._nodes else self._default
        if self._paths is not None:
            new = [ij for ij in pairs if ij not in self._searched and not self.share_node(*ij)]
            self._searched.update(zip(new, self._paths.between(new), strict=True))
        return [
            near if self.share_node(i, j) else self._searched.get((i, j), self._default)
            for i, j in pairs
        ]

    def hop(self, i: int, j: int, link: Link) -> Hop:
        return self._of(link, is_near=self.share_node(i, j))

    def to_bucket(self, i: int) -> Hop:
        """Between a worker and storage: its fastest cable, if there is a cluster graph."""
        own = [link for (u, _), link in self.cables.items() if u == i]
        link = max(own, key=lambda link: link[1], default=self._default)
        return self._of(link)

    def _of(self, link: Link, is_near: bool = False) -> Hop:
        latency_s, bandwidth = link
        round_trip_s = 0.0 if is_near else self.latencies * latency_s
        return Hop(latency_s, max(1 / bandwidth, self.byte_s * round_trip_s), round_trip_s)

    def all_reduce_s(
        self, size: float, chosen: AllReduce, members: list[int], halved: int = 0
    ) -> float:
        """Seconds of an all-reduce of `size` bytes over `members`. `halved`: see `slow_start_s`."""
        groups = self._nodes.groups(members) if self._nodes else [[i] for i in members]
        if chosen.kind == "tree":
            return self._tree_s(size, chosen.bandwidth, members, halved)
        if chosen.kind == "ring":
            ring = list(itertools.chain(*groups))
            if len(groups) == 1 or not is_far(self.round_trip_s):
                return self.ring_s(size, ring, chosen.bandwidth, halved)
            is_direct = self._all_are_far and len(groups) == len(members)
            return self.pipelined_s(size, ring, chosen.bandwidth, is_direct, halved)
        inside = max(self.ring_s(size, group, None) for group in groups)
        over = self.ring_s(size, [group[0] for group in groups], chosen.bandwidth, halved)
        back = max(self._broadcast_s(size, group) for group in groups)
        return inside + over + back

    def direct_s(self, size: float, members: list[int], halved: int = 0) -> float:
        """Seconds until each member has sent `size` bytes to each other one, at the same time."""
        n = len(members)
        if n == 1:
            return 0.0
        hops = self._hops(_around(members), None, at_once=n - 1)
        slowest, farthest = max(hop.byte_s for hop in hops), max(hop.latency_s for hop in hops)
        return size * slowest + farthest + self._slow_start_s(size, hops, halved)

    def ring_s(self, size: float, ring: list[int], reached: float | None, halved: int = 0) -> float:
        """Seconds of an all-reduce around `ring`: 2 (n-1) rounds, in which each member sends the
        next one an n-th of the message.

        A part makes 2 (n-1) hops: twice around the ring, without two hops. The slowest part counts.
        """
        n = len(ring)
        if n == 1:
            return 0.0
        hops = self._hops(_around(ring), reached)
        slowest = max(hop.byte_s for hop in hops)
        sending_s = 2 * size * (n - 1) / n * slowest + self._slow_start_s(size / n, hops, halved)
        return sending_s + _twice_around_s([hop.latency_s for hop in hops])

    def pipelined_s(
        self, size: float, ring: list[int], reached: float | None, is_direct: bool, halved: int
    ) -> float:
        """Seconds of the all-reduce of distant workers, which network/tcp/pipelined.py has.

        is_direct: in two stages, each with a message to all others. Else in 2 (n-1), around `ring`.
        A piece travels on when it has arrived. So the links decide, which send without a pause, or
        the way of the last piece through all stages.
        """
        n = len(ring)
        stages = 2 if is_direct else 2 * (n - 1)
        peers = n - 1 if is_direct else 1
        hops = self._hops(_around(ring), reached, at_once=peers)
        if reached is None:
            byte_s = self.byte_s * self.connections / connections_to_each(self.connections, peers)
            hops = [h._replace(byte_s=max(h.byte_s, byte_s * h.round_trip_s)) for h in hops]
        one_way = [hop.round_trip_s / 2 or hop.latency_s for hop in hops]
        way_s = 2 * max(one_way) if is_direct else _twice_around_s(one_way)
        stage_s = size / n * max(hop.byte_s for hop in hops)
        late_s = self._slow_start_s(stages * size / n, hops, halved)
        if reached is not None:  # measured as the time that bytes add to an empty all-reduce
            return late_s + stages * stage_s + way_s
        last_piece_s = stage_s + (stages - 1) * stage_s / pieces_of(size / n) + way_s
        return late_s + max(stages * stage_s + max(one_way), last_piece_s)

    def _tree_s(self, size: float, reached: float | None, members: list[int], halved: int) -> float:
        """Up a binomial tree to the first member, round by round, and down again."""
        seconds, stride = 0.0, 1
        while stride < len(members):
            senders = range(stride, len(members), 2 * stride)
            for pairs in ([(i, i - stride) for i in senders], [(i - stride, i) for i in senders]):
                hops = self._hops([(members[i], members[j]) for i, j in pairs], reached)
                seconds += max(hop.latency_s + size * hop.byte_s for hop in hops)
                seconds += self._slow_start_s(size, hops, halved)
            stride *= 2
        return seconds

    def _broadcast_s(self, size: float, chain: list[int]) -> float:
        """Down a chain in small pieces: size / bandwidth + the latency of its hops."""
        links = self.between(list(itertools.pairwise(chain)))
        if not links:
            return 0.0
        slowest = min(bandwidth for _, bandwidth in links)
        return size / slowest + sum(latency_s for latency_s, _ in links)

    def _hops(self, pairs: Sequence[Pair], reached: float | None, at_once: int = 1) -> list[Hop]:
        """Hops of an all-reduce. `reached`: its bandwidth between nodes, if it was measured.

        at_once: so many messages share a worker's link.
        """
        hops = []
        for (i, j), (latency_s, bandwidth) in zip(pairs, self.between(pairs), strict=True):
            hop = self.hop(i, j, (latency_s, bandwidth / at_once))
            if reached is not None and not self.share_node(i, j):
                hop = hop._replace(byte_s=at_once / reached)
            hops.append(hop)
        return hops

    def _slow_start_s(self, size: float, hops: Sequence[Hop], halved: int) -> float:
        """The longest delay of messages that start together after a pause."""
        _, byte_s, round_trip_s = np.array(hops).T
        return float(slow_start_s(size, byte_s, round_trip_s, halved, self.connections).max())


MESSAGES = (
    *("senders", "receivers", "_out", "_into"),
    *("_latency_s", "_round_trip_s", "_bandwidth"),
)


class GossipStep:
    """The messages of one gossip step, as arrays.

    A message starts when both its sender and its receiver are ready. Senders wait too, because they
    may not change what they send. A message takes latency + size / bandwidth. The bandwidth is that
    of the link or, if that is less, an equal share of either worker's network card among the
    messages that it sends, or receives, at the same time.

    A card works in both directions at once, and is as fast as the worker's fastest link, used or
    not. Messages inside a node do not use it. Where the paths of several messages share a cable,
    that does not slow them down.
    """

    def __init__(self, graph: nx.Graph, links: Links, members: np.ndarray):
        ends = members[np.array(messages_of(graph), dtype=np.int64).reshape(-1, 2)]
        messages = [(int(u), int(v)) for u, v in ends]
        self.senders, self.receivers = ends[:, 0], ends[:, 1]
        edges = np.array(links.direct(messages)).reshape(-1, 2)
        self._latency_s, self._bandwidth = edges[:, 0], edges[:, 1]
        inside = np.array([links.share_node(u, v) for u, v in messages], dtype=np.int64)
        self._round_trip_s = links.latencies * self._latency_s * (1 - inside)
        self._links = links
        self._out, self._into = 2 * self.senders + inside, 2 * self.receivers + inside
        self._card = card = np.zeros(2 * links.n)
        for ends in (self._out, self._into):
            np.maximum.at(card, ends, self._bandwidth)
        for (u, v), (_, reached) in links.cables.items():
            for end in (2 * u, 2 * v):
                card[end + links.share_node(u, v)] = max(
                    card[end + links.share_node(u, v)], reached
                )
        self._share()

    def without(self, lost: np.ndarray) -> "GossipStep":
        """The same without the `lost` messages, bool [k]. The others share the cards."""
        left = copy.copy(self)
        for name in MESSAGES:
            setattr(left, name, getattr(self, name)[~lost])
        left._share()
        return left

    def _share(self) -> None:
        out, into, card = self._out, self._into, self._card
        sent, heard = (np.bincount(ends, minlength=len(card)) for ends in (out, into))
        shares = [self._bandwidth, card[out] / sent[out], card[into] / heard[into]]
        limit = self._links.byte_s * self._round_trip_s
        self._byte_s = np.maximum(1 / np.minimum.reduce(shares), limit)

    def done(self, began: np.ndarray, size: float, idle_from: np.ndarray) -> np.ndarray:
        """When each worker has sent and received everything, [n], if it is ready at `began`, and
        has exchanged nothing since `idle_from`."""
        done = began.copy()
        _, sent, heard = self._times(began, size, idle_from)
        np.maximum.at(done, self.senders, sent)
        np.maximum.at(done, self.receivers, heard)
        return done

    def last(
        self, began: np.ndarray, size: float, idle_from: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray]:
        """For each worker's last message: when it could start, and the worker at the other end."""
        start, sent, heard = self._times(began, size, idle_from)
        worker = np.concatenate([self.senders, self.receivers])
        peer = np.concatenate([self.receivers, self.senders])
        order = np.lexsort((np.tile(start, 2), np.concatenate([sent, heard])))
        started, waits_for = began.copy(), np.arange(len(began))
        started[worker[order]] = np.tile(start, 2)[order]  # the last one stays
        waits_for[worker[order]] = peer[order]
        return started, waits_for

    def _times(
        self, began: np.ndarray, size: float, idle_from: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """For each message: when both ends are ready, when it is sent, and when it has arrived."""
        start = np.maximum(began[self.senders], began[self.receivers])
        sent = start + size * self._byte_s
        if start.max(initial=0.0) - idle_from.min() > IDLE_S:  # or else no window has shrunk
            pause_s = start - np.maximum(idle_from[self.senders], idle_from[self.receivers])
            halved = halvings(pause_s, self._round_trip_s)
            link = self._byte_s, self._round_trip_s
            sent += slow_start_s(size, *link, halved, self._links.connections)
        return start, sent, sent + self._latency_s


def _around(ring: list[int]) -> list[Pair]:
    return list(itertools.pairwise([*ring, ring[0]]))


def _twice_around_s(latencies: list[float]) -> float:
    """The latencies of the longest way twice around a ring, without two hops."""
    spared = min(a + b for a, b in zip(latencies, latencies[1:] + latencies[:1], strict=True))
    return 2 * sum(latencies) - spared


def messages_of(graph: nx.Graph) -> list[Pair]:
    edges = list(graph.edges())
    return edges if graph.is_directed() else edges + [(v, u) for u, v in edges]


def bytes_per_second(bandwidth_gbps: float) -> float:
    """Gbit/s as the wire counts, 1e9 bits, in bytes."""
    return bandwidth_gbps * 1e9 / 8
