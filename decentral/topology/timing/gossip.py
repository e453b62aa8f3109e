"""The duration of the messages of one gossip step on the simulated links."""

import copy
from collections.abc import Hashable

import networkx as nx
import numpy as np

from decentral.topology.facts import messages_of
from decentral.topology.timing.links import Links
from decentral.topology.timing.tcp import IDLE_S, halvings, slow_start_s

# The attributes of `GossipStep` that have one entry per message.
PER_MESSAGE = (
    *("senders", "receivers", "_out", "_into"),
    *("_latency_s", "_round_trip_s", "_bandwidth", "_tcp_byte_s"),
)


class GossipStep:
    """The messages of one gossip step, as arrays, and their timing.

    A message starts when both its sender and its receiver are ready. Senders wait too, because they
    may not change what they send. A message takes latency + size / bandwidth. Its bandwidth is the
    minimum of the link's, and of its share of the sender's and the receiver's network card.
    Simultaneous messages share a card equally.

    A card is full duplex, and as fast as the worker's fastest link, used or not. Messages inside a
    node do not use it. Messages also share their nodes' cards, and the cables on their paths.
    """

    def __init__(self, graph: nx.Graph, links: Links, members: np.ndarray):
        ends = members[messages_of(graph)]
        self.senders, self.receivers = ends[:, 0], ends[:, 1]
        self._latency_s, self._bandwidth, inside = links.of_messages(ends)
        self._round_trip_s = links.latencies * self._latency_s * (1 - inside)
        distinct_s = np.unique(self._round_trip_s)
        tcp_byte_s = np.array([*map(links.tcp_byte_s, distinct_s.tolist())])
        self._tcp_byte_s = tcp_byte_s[np.searchsorted(distinct_s, self._round_trip_s)]
        self._links = links
        self._out, self._into = 2 * self.senders + inside, 2 * self.receivers + inside
        self._card = card = np.zeros(2 * links.n)
        for ends in (self._out, self._into):
            np.maximum.at(card, ends, self._bandwidth)
        for (u, v), (_, bandwidth) in links.cables.items():
            for end in (2 * u, 2 * v):
                index = end + links.share_node(u, v)
                card[index] = max(card[index], bandwidth)
        self._share_bandwidth()

    def without(self, lost: np.ndarray) -> GossipStep:
        """Return a copy without the messages in the bool mask `lost`, with bandwidths updated."""
        remaining = copy.copy(self)
        for name in PER_MESSAGE:
            setattr(remaining, name, getattr(self, name)[~lost])
        remaining._share_bandwidth()
        return remaining

    def _share_bandwidth(self) -> None:
        """Compute the seconds per byte of each message. Messages share a worker's network card."""
        out, into, card = self._out, self._into, self._card
        sent, received = (np.bincount(ends, minlength=len(card)) for ends in (out, into))
        shares = [self._bandwidth, card[out] / sent[out], card[into] / received[into]]
        self._byte_s = np.maximum(1 / np.minimum.reduce(shares), self._tcp_byte_s)
        # The senders and receivers on each node's card and each cable, by (resource, bandwidth).
        self._users: dict[tuple[Hashable, float], list[tuple[int, int]]] = {}
        if not self._links.may_share:
            return
        pairs = [*zip(self.senders.tolist(), self.receivers.tolist(), strict=True)]
        self._byte_s = np.maximum(self._byte_s, self._links.shared_byte_s(pairs))
        for pair in pairs:
            for resource in self._links.resources(*pair).items():
                self._users.setdefault(resource, []).append(pair)

    def queue_(
        self, done: np.ndarray, began: np.ndarray, size: float, busy: dict[Hashable, float]
    ) -> None:
        """Delay `done` where cards or cables are still `busy` with an earlier step; update `busy`.

        Workers that share a card need not be neighbours, so they can be at different steps.
        """
        ready = began.tolist() if self._users else []
        for (resource, bandwidth), pairs in self._users.items():
            first = min(max(ready[i], ready[j]) for i, j in pairs)
            start = max(first, busy.get(resource, 0.0))
            busy[resource] = end = start + len(pairs) * size / bandwidth
            if start > first:
                np.maximum.at(done, np.ravel(pairs), end)

    def done(self, began: np.ndarray, size: float, idle_from: np.ndarray) -> np.ndarray:
        """Return the time at which each worker has sent and received all its messages, [n].

        Args:
            began: When each worker is ready to exchange, [n].
            size: Bytes per message.
            idle_from: Since when each worker's connections have been idle, [n].
        """
        done = began.copy()
        _, sent, received = self._times(began, size, idle_from)
        np.maximum.at(done, self.senders, sent)
        np.maximum.at(done, self.receivers, received)
        return done

    def last(
        self, began: np.ndarray, size: float, idle_from: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray]:
        """Return when each worker's last-finishing message started, and its peer, [n] each."""
        start, sent, received = self._times(began, size, idle_from)
        worker = np.concatenate([self.senders, self.receivers])
        peer = np.concatenate([self.receivers, self.senders])
        order = np.lexsort((np.tile(start, 2), np.concatenate([sent, received])))
        started, waits_for = began.copy(), np.arange(len(began))
        started[worker[order]] = np.tile(start, 2)[order]  # the last assignment wins
        waits_for[worker[order]] = peer[order]
        return started, waits_for

    def _times(
        self, began: np.ndarray, size: float, idle_from: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the times at which each message of `size` bytes starts, is sent, and arrives."""
        start = np.maximum(began[self.senders], began[self.receivers])
        sent = start + size * self._byte_s
        if start.max(initial=0.0) - idle_from.min() > IDLE_S:  # otherwise no TCP window has shrunk
            pause_s = start - np.maximum(idle_from[self.senders], idle_from[self.receivers])
            halved = halvings(pause_s, self._round_trip_s)
            link = self._byte_s, self._round_trip_s
            sent += slow_start_s(size, *link, halved, self._links.connections)
        return start, sent, sent + self._latency_s
