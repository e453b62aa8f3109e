"""The simulated clock: how long a run takes on a given network.

Each worker has its own time. It computes, and then waits for the workers with whom it exchanges:
its neighbours in a gossip step, everyone in a global average. The coordinator replays the events of
a run on the clock, so both engines report the same time for the same run.
"""

from collections import deque
from collections.abc import Sequence
from typing import Any

import networkx as nx
import numpy as np

from decentral.clock.jitter import Variation
from decentral.clock.links import RING, AllReduce, GossipStep, Links, Nodes
from decentral.clock.timeline import Slice, Timeline
from decentral.network.comm import Event, consecutive_groups
from decentral.network.faults import Faults, MessageFaults
from decentral.network.tcp.distance import halvings
from decentral.topology import Topology
from decentral.training.pace import trains
from decentral.training.weighting import Participation


class Clock:
    """The time of each of n workers: `now`, [n], in seconds from 0.

    compute_s: seconds of a local step of each worker, [n], times `compute_scale` and `variation`.
    latency_s, bandwidth: of every link, in bytes a second. The edges of a graph file may have their
        own `latency_ms` and `bandwidth_gbps`, and links inside one of the `nodes` have theirs.
    overlap: the share of a step's computation, at its end, during which its exchanges already run.
        0: they start after it. 1 or True: they start together with it.
    delay: workers may go on for so many steps while an exchange is in flight. It starts when
        `overlap` says, or when the last exchange is over.
    overhead: what the network protocol adds to a message, as a share of its size.
    groups: the members of each group that averages by itself, around a ring.
    turn_steps: for how many steps each graph of the topology's sequence is used.
    cluster: the cables between workers, if they are not the topology's edges. A message between two
        workers without a cable takes the path of least latency.
    faults: lost messages are not sent, and slow workers take longer.
    participation: workers that are not drawn are idle. The drawn ones average with one of these,
        which stands for the server.
    """

    def __init__(
        self,
        compute_s: np.ndarray,
        latency_s: float,
        bandwidth: float,
        topology: Topology | None = None,
        *,
        compute_scale: np.ndarray | float = 1.0,
        variation: Variation | None = None,
        overlap: float = 0.0,
        delay: int = 0,
        overhead: float = 0.0,
        all_reduce: AllReduce = RING,
        nodes: Nodes | None = None,
        timeline: Timeline | None = None,
        groups: Sequence[np.ndarray] = (),
        turn_steps: int = 1,
        cluster: nx.Graph | None = None,
        faults: Faults | None = None,
        participation: Participation | None = None,
    ):
        self.now = np.zeros(len(compute_s))
        self._everyone = np.arange(len(compute_s))
        self.timeline = timeline
        self._compute_s = np.asarray(compute_s * compute_scale, dtype=float)
        self.pace: tuple[float, ...] | None = None  # of each worker, see training/pace.py
        self._variation = variation
        self._overlap = overlap
        # The last steps, and when the exchanges of each could start.
        self._computed: deque[tuple[int, np.ndarray]] = deque(maxlen=delay + 1)
        self._free = 0.0  # when the last exchange between all workers is over
        self._on_wire = 1 + overhead  # bytes on the wire for a byte of a message
        self._faults, self._participation = faults, participation
        self._all_reduce = all_reduce
        self._groups, self._turn_steps = groups, turn_steps
        graphs: Sequence[nx.Graph] = topology.graphs if topology else ()
        # Edges are cables only if they have attributes.
        if cluster is None and len(graphs) == 1:
            attributes = {name for *_, edge in graphs[0].edges(data=True) for name in edge}
            if attributes & {"latency_ms", "bandwidth_gbps"}:
                cluster = graphs[0]
        self._links = Links(len(self.now), (latency_s, bandwidth), cluster, nodes)
        self._connect(self._everyone, topology)

    def _connect(self, members: np.ndarray, topology: Topology | None) -> None:
        """Let only these workers go on, over their topology."""
        self._members, self._is_member = members, np.isin(self._everyone, members)
        graphs: Sequence[nx.Graph] = topology.graphs if topology else ()
        self._exchanges = [GossipStep(graph, self._links, members) for graph in graphs]
        self._messages: dict[int, MessageFaults] = {}  # of the exchanges
        self._all_reduces: dict[tuple[int, int], float] = {}  # seconds by size and `halved`
        self._computed.clear()
        self._idle_from: np.ndarray | None = None  # when they began to compute, after an exchange
        # With overlap, when the next exchange can start: during the computation of the step, or
        # when the last exchange was over.
        self._exchange_from: np.ndarray | None = None

    def restart(self) -> None:
        """Set the time of all workers back to 0."""
        self.now = np.zeros_like(self.now)
        self._computed.clear()
        self._free, self._exchange_from, self._idle_from = 0.0, None, None

    def regroup(self, members: Sequence[int], topology: Topology | None) -> None:
        """Continue with these workers only, over their topology. The times of the others stop. New
        members start when the last of the old ones is done."""
        new = sorted(set(members) - set(self._members.tolist()))
        self.now[new] = self.now[self._members].max()
        if self._groups:
            groups = consecutive_groups(len(members), len(self._groups))
            self._groups = [np.asarray(members)[group] for group in groups]
        self._connect(np.asarray(members), topology)

    @property
    def time_s(self) -> float:
        return float(self.now.max())

    @property
    def usual_s(self) -> np.ndarray:
        """Seconds of each worker's local step at the start, [n], without random variation."""
        slowdown = 1.0 if self._faults is None else self._faults.slowdown(0, self._everyone)
        return self._compute_s * slowdown

    def compute_s_at(self, step: int) -> np.ndarray:
        """Seconds of each worker's local step `step`, [n]."""
        return self._compute_s * self._factors(self._everyone, step)

    def compute_s_of(self, worker: int, step: int) -> float:
        return float(self._compute_s[worker] * self._factors(np.array([worker]), step)[0])

    def _factors(self, ids: np.ndarray, step: int) -> np.ndarray:
        """How many times as long as usual the step takes on each of these workers."""
        factors = np.ones(len(ids))
        if self._variation is not None:
            factors *= self._variation.factors(ids, step)
        if self._faults is not None:
            factors *= self._faults.slowdown(step, ids)
        return factors

    def link_s(self, i: int, j: int, size: int) -> float:
        """Seconds that `size` bytes take from worker i to worker j on an idle link."""
        hop = self._links.hop(i, j, self._links.direct([(i, j)])[0])
        return hop.latency_s + size * self._on_wire * hop.byte_s

    def bucket_s(self, worker: int, size: int) -> float:
        """Seconds until a worker has written `size` bytes into a bucket, or read them."""
        hop = self._links.to_bucket(worker)
        return hop.round_trip_s + size * self._on_wire * hop.byte_s

    def all_reduce_s(self, size: int, halved: int = 0) -> float:
        """Seconds of an all-reduce of `size` bytes, once the last worker is ready. `halved`: by a
        pause, see `slow_start_s`."""
        key = size, halved
        if key not in self._all_reduces:
            self._all_reduces[key] = self._links.all_reduce_s(
                size * self._on_wire, self._all_reduce, self._members.tolist(), halved
            )
        return self._all_reduces[key]

    def advance(self, event: Event) -> None:
        now = self.now
        if event.kind == "compute":
            takes = self.compute_s_at(event.step) * event.load
            takes = np.where(self._is_member, takes, 0.0)
            if self.pace is not None:
                takes *= trains(self.pace, event.step)
            if self._participation is not None:
                members = self._members
                takes[members] *= self._participation.drawn(event.step, members.tolist())
            self.now = now + takes
            if self._idle_from is None:
                self._idle_from = now
            self._exchange_from = now + (1 - self._overlap) * takes
            self._computed.append((event.step, self._exchange_from))
            self._draw(event, "compute", now, self.now)
            return
        began = now
        if self._overlap and self._exchange_from is not None:
            began = self._exchange_from
        if self._computed and self._computed[-1][0] > event.step:
            # After a checkpoint the step itself may be unknown.
            computed = dict(self._computed).get(event.step, self._computed[0][1])
            began = np.maximum(computed, self._free)
        idle_from = began if self._idle_from is None else self._idle_from
        self._idle_from = None
        if event.kind == "neighbours":
            exchange = self._exchange(event.step)
            done = exchange.done(began, event.size * self._on_wire, idle_from)
        else:
            exchange = None
            done = began.copy()
            for members in self._averaging(event):
                start = began[members].max()
                pause_s = start - idle_from[members].max()
                done[members] = start + self._mean_s(event, members, pause_s)
        self.now, self._exchange_from = np.maximum(now, done), done
        if event.kind != "neighbours":
            self._free = float(done[self._members].max())
        if self.timeline is not None and self.timeline.covers(event.step):
            if exchange is not None:
                kind = "exchange"
                started, peer = exchange.last(began, event.size * self._on_wire, idle_from)
            else:
                kind, started, peer = "all-reduce", began.copy(), np.arange(len(now))
                for members in self._averaging(event):
                    last = members[began[members].argmax()]
                    started[members], peer[members] = began[last], last
            if began is not now:
                self._draw(event, kind, started, done, hidden=True)
            shown = np.clip(started, now, self.now)  # when it no longer computes or waits
            self._draw(event, "wait", now, shown, waits_for=peer)
            self._draw(event, kind, shown, self.now)

    def _exchange(self, step: int) -> GossipStep:
        """The messages of `step`: those of its graph without the lost ones."""
        turn = step // self._turn_steps % len(self._exchanges)
        exchange = self._exchanges[turn]
        if self._faults is None or not self._faults.touches_links(step):
            return exchange
        if turn not in self._messages:
            ends = exchange.senders, exchange.receivers
            self._messages[turn] = self._faults.of_messages(*ends)
        lost = self._messages[turn].lost(step)
        return exchange.without(lost) if lost.any() else exchange

    def _averaging(self, event: Event) -> Sequence[np.ndarray]:
        """Who averages with whom: everyone, or the members of each group."""
        return self._groups if event.kind == "group" else [self._members]

    def _mean_s(self, event: Event, members: np.ndarray, pause_s: float) -> float:
        """Seconds of a mean over everyone, or over the members of a group, after a pause."""
        halved = max(0, int(halvings(pause_s, self._links.round_trip_s)))
        size = event.size * self._on_wire
        if event.kind == "everyone" and self._participation is not None:
            drawn = self._participation.drawn(event.step, members.tolist())
            with_server = np.union1d(members[drawn], members[~drawn][:1]).tolist()
            return self._links.all_reduce_s(size, self._all_reduce, with_server, halved)
        if event.kind == "everyone":
            return self.all_reduce_s(event.size, halved)
        if event.kind == "direct":
            return self._links.direct_s(size, members.tolist(), halved)
        return self._links.ring_s(size, members.tolist(), self._all_reduce.bandwidth, halved)

    def _draw(
        self,
        event: Event,
        kind: str,
        start: np.ndarray,
        end: np.ndarray,
        hidden: bool = False,
        waits_for: np.ndarray | None = None,
    ) -> None:
        if self.timeline is None or not self.timeline.covers(event.step):
            return
        for i in self._members.tolist():
            facts: dict[str, Any] = {}
            if waits_for is not None:
                facts["waits for worker"] = int(waits_for[i])
            elif kind != "compute":
                facts["bytes a message"] = event.size
            span = float(start[i]), float(end[i])
            self.timeline.add(Slice(i, kind, event.step, *span, facts, hidden))
