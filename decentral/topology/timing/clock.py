"""The simulated clock: how long a run takes on a given network.

Each worker has its own time. It computes, and then waits for the workers with whom it exchanges:
its neighbours in a gossip step, everyone in a global average. The coordinator replays the events of
a run on the clock, so both engines report the same time for the same run.
"""

from collections import deque
from collections.abc import Hashable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import networkx as nx
import numpy as np

from decentral.core.events import Event, consecutive_groups
from decentral.core.pace import trains
from decentral.core.topology import Topology
from decentral.topology.timing.gossip import GossipStep
from decentral.topology.timing.links import RING, AllReduce, Links, Nodes
from decentral.topology.timing.tcp import halvings
from decentral.topology.timing.timeline import Slice, Timeline

if TYPE_CHECKING:  # these import torch, which `decentral topology` does not need
    from decentral.core.weighting import Participation
    from decentral.engines.clock.backward import EarlySending
    from decentral.engines.clock.jitter import Variation
    from decentral.network.faults import Faults, MessageFaults

RECENT_STEPS = 4  # an exchange beside others finishes within this number of steps


class Clock:
    """Simulates the time of each of n workers. `now`, [n], holds it in seconds from 0.

    Args:
        compute_s: Seconds of each worker's local step, [n].
        latency_s: The default latency of a link.
        bandwidth: The default bandwidth of a link, in bytes per second. Graph edges may override
            both defaults with `latency_ms` and `bandwidth_gbps`.
        topology: The topology of gossip steps.
        compute_scale: A constant factor on `compute_s`, for all workers or for each.
        variation: Random factors on `compute_s`.
        overlap: The fraction of a step's computation, at its end, that overlaps with its exchanges.
            With 0 they start after the computation, and with 1 or True together with it.
        early: The buckets in which gossip and global averages leave during the backward pass.
        delay: Number of steps that workers may continue while an exchange is in flight. Such an
            exchange starts as `overlap` allows, but not before the previous one has ended.
        starts_late: Whether such an exchange starts with the computation of the following step
            instead, as with `algorithm.overlap`.
        overhead: The protocol overhead of a message, as a fraction of its size.
        all_reduce: The algorithm of global averages.
        nodes: The assignment of workers to nodes, and the link inside a node.
        timeline: Receives the activities of the workers.
        groups: The worker ids of each group. A group averages with a ring all-reduce.
        turn_steps: Number of steps for which each graph of the topology's sequence is used.
        cluster: The cables between workers, if they are not the topology's edges. A message between
            two workers without a cable takes the path of least latency.
        faults: Scripted faults. Lost messages are not sent, and slow workers take longer.
        participation: Selects the workers that train in a round. They average together with one
            idle worker, which stands for the server.
        codec_s: Seconds of encoding and decoding after each exchange, by `Event.kind`.
        codec_in_steps: Whether `codec_s` is in multiples of the median `compute_s` instead.
        has_tcp_window: False removes TCP's limit on the throughput, to find out what it costs.

    Attributes:
        window_may_limit: False if TCP's window certainly allows the bandwidth of all links.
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
        early: EarlySending | None = None,
        delay: int = 0,
        starts_late: bool = False,
        overhead: float = 0.0,
        all_reduce: AllReduce = RING,
        nodes: Nodes | None = None,
        timeline: Timeline | None = None,
        groups: Sequence[np.ndarray] = (),
        turn_steps: int = 1,
        cluster: nx.Graph | None = None,
        faults: Faults | None = None,
        participation: Participation | None = None,
        codec_s: Mapping[str, float] | None = None,
        codec_in_steps: bool = False,
        has_tcp_window: bool = True,
    ):
        self.now = np.zeros(len(compute_s))
        self._everyone = np.arange(len(compute_s))
        self.timeline = timeline
        self._compute_s = np.asarray(compute_s * compute_scale, dtype=float)
        self.pace: tuple[float, ...] | None = None  # of each worker, see pace.py
        self._variation = variation
        self._overlap = overlap
        self._early = early
        self._second_stage = 1.0  # the share of the next exchange that has not been sent early
        # The last steps, and when the exchanges of each could start.
        self._computed: deque[tuple[int, np.ndarray]] = deque(maxlen=delay + 1)
        self._starts_late = starts_late
        self._free: np.ndarray | float = 0.0  # when the link is free for a delayed exchange
        self._on_wire = 1 + overhead  # bytes on the wire for a byte of a message
        self._codec_s = codec_s or {}
        self._codec_unit = np.median(compute_s) if codec_in_steps else 1.0
        self._busy: dict[Hashable, float] = {}  # until when gossip occupies shared cards and cables
        # When the first exchange of each recent step began, for those that travel beside it.
        self._first_began: dict[int, np.ndarray] = {}
        self._faults = faults
        self._participation = participation
        self._all_reduce = all_reduce
        self._groups = groups
        self._turn_steps = turn_steps
        graphs: Sequence[nx.Graph] = topology.graphs if topology else ()
        # Edges are cables only if they have attributes.
        if cluster is None and len(graphs) == 1:
            attributes = {name for *_, edge in graphs[0].edges(data=True) for name in edge}
            if attributes & {"latency_ms", "bandwidth_gbps"}:
                cluster = graphs[0]
        self._links = Links(len(self.now), (latency_s, bandwidth), cluster, nodes)
        self._links.has_tcp_window &= has_tcp_window
        tcp_byte_s = self._links.tcp_byte_s(self._links.round_trip_s)
        self.window_may_limit = tcp_byte_s > (1 / bandwidth if cluster is None else 0)
        self._connect(self._everyone, topology)

    def _connect(self, members: np.ndarray, topology: Topology | None) -> None:
        """Set the active workers and their topology, and reset the cached timings."""
        self._members = members
        self._is_member = np.isin(self._everyone, members)
        graphs: Sequence[nx.Graph] = topology.graphs if topology else ()
        self._exchanges = [GossipStep(graph, self._links, members) for graph in graphs]
        self._messages: dict[int, MessageFaults] = {}  # by index in `_exchanges`
        self._all_reduces: dict[tuple[int, int], float] = {}  # seconds by size and `halved`
        self._are_distant = self._links.are_distant(members.tolist())
        self._just_computed_s: np.ndarray | None = None  # set until the step's first exchange
        self._computed.clear()
        self._idle_from: np.ndarray | None = None  # since when each worker's links are idle
        # With overlap, when the next exchange can start: during the computation of the step, or
        # when the last exchange was over.
        self._exchange_from: np.ndarray | None = None

    def restart(self) -> None:
        """Set the time of all workers back to 0."""
        self.now = np.zeros_like(self.now)
        self._computed.clear()
        self._first_began.clear()
        self._busy.clear()
        self._free = 0.0
        self._exchange_from = self._idle_from = self._just_computed_s = None

    def state(self) -> dict[str, Any]:
        """Return the workers' times and what the next exchanges depend on, for JSON."""
        times = self._free, self._idle_from, self._exchange_from
        links = [
            [None if each is None else np.asarray(each).tolist() for each in times],
            [[step, each.tolist()] for step, each in self._computed],
            [[step, each.tolist()] for step, each in self._first_began.items()],
            [[resource, float(until)] for resource, until in self._busy.items()],
        ]
        return {"clock": self.now.tolist(), "links": links}

    def restore(self, state: dict[str, Any]) -> None:
        """Load a `state`, except for its links. The number of workers may have changed."""
        self.now[: len(state["clock"])] = state["clock"][: len(self.now)]

    def restore_links(self, state: list[Any]) -> None:
        """Load the links of a `state`. Raise ValueError or TypeError if they are malformed."""

        def array(times: Any) -> np.ndarray:
            return np.full_like(self.now, times)

        (free, idle_from, exchange_from), computed, first_began, busy = state
        self._free = array(free)
        self._idle_from = None if idle_from is None else array(idle_from)
        self._exchange_from = None if exchange_from is None else array(exchange_from)
        self._computed.extend((int(step), array(times)) for step, times in computed)
        self._first_began = {int(step): array(times) for step, times in first_began}
        self._busy = {tuple(resource): float(until) for resource, until in busy}

    def regroup(self, members: Sequence[int], topology: Topology | None) -> None:
        """Change the active workers to `members`, connected by `topology`.

        The clocks of removed workers stop. New workers start at the latest previous member's time.
        A rejoining worker keeps its own time if that is later.
        """
        new = sorted(set(members) - set(self._members.tolist()))
        self.now[new] = np.maximum(self.now[new], self.now[self._members].max())
        if self._groups:
            groups = consecutive_groups(len(members), len(self._groups))
            self._groups = [np.asarray(members)[group] for group in groups]
        self._connect(np.asarray(members), topology)

    @property
    def time_s(self) -> float:
        """The time of the worker that finishes last."""
        return float(self.now.max())

    @property
    def usual_s(self) -> np.ndarray:
        """Seconds of each worker's local step at the start, [n], without random variation."""
        slowdown = 1.0 if self._faults is None else self._faults.slowdown(0, self._everyone)
        return self._compute_s * slowdown

    def compute_s_at(self, step: int) -> np.ndarray:
        """Return the seconds that each worker computes at `step`, [n]."""
        return self._compute_s * self._factors(self._everyone, step)

    def compute_s_of(self, worker: int, step: int) -> float:
        """Return the seconds that `worker` computes at `step`."""
        return float(self._compute_s[worker] * self._factors(np.array([worker]), step)[0])

    def _factors(self, ids: np.ndarray, step: int) -> np.ndarray:
        """Return the factor by which jitter and faults scale the compute time of workers `ids`."""
        factors = np.ones(len(ids))
        if self._variation is not None:
            factors *= self._variation.factors(ids, step)
        if self._faults is not None:
            factors *= self._faults.slowdown(step, ids)
        return factors

    def link_s(self, i: int, j: int, size: int) -> float:
        """Return the seconds that `size` bytes take from worker `i` to `j` on an idle link."""
        hop = self._links.hop(i, j)
        return hop.latency_s + size * self._on_wire * hop.byte_s

    def shared_s(self, pairs: Sequence[tuple[int, int]], size: int) -> list[float]:
        """Return each pair's seconds on shared cards and cables, while all swap `size` bytes."""
        byte_s = self._links.shared_byte_s([*pairs, *((j, i) for i, j in pairs)])
        return (np.reshape(byte_s, (2, -1)).max(axis=0) * size * self._on_wire).tolist()

    def bucket_s(self, worker: int, size: int) -> float:
        """Return the seconds that `worker` needs to write or read `size` bytes in a bucket."""
        hop = self._links.to_bucket(worker)
        return hop.round_trip_s + size * self._on_wire * hop.byte_s

    def all_reduce_s(self, size: int, halved: int = 0) -> float:
        """Return the seconds of an all-reduce of `size` bytes, once all workers are ready.

        `halved` is how often TCP has halved its congestion window in the preceding idle time.
        """
        key = size, halved
        if key not in self._all_reduces:
            self._all_reduces[key] = self._links.all_reduce_s(
                size * self._on_wire, self._all_reduce, self._members.tolist(), halved
            )
        return self._all_reduces[key]

    def advance(self, event: Event) -> None:
        """Advance the workers' times by one computation or exchange."""
        if event.kind == "compute":
            self._compute(event)
        else:
            self._communicate(event)

    def _compute(self, event: Event) -> None:
        """Advance the workers' times by one computation."""
        now = self.now
        duration_s = self.compute_s_at(event.step) * event.load
        duration_s = np.where(self._is_member, duration_s, 0.0)
        if self.pace is not None:
            duration_s *= trains(self.pace, event.step)
        if self._participation is not None:
            members = self._members
            duration_s[members] *= self._participation.trains(event.step, members.tolist())
        self.now = now + duration_s
        self._just_computed_s = duration_s
        if self._idle_from is None:
            self._idle_from = now
        self._exchange_from = now + (1 - self._overlap) * duration_s
        if self._starts_late and self._computed:
            self._computed[-1] = event.step - 1, now
        self._computed.append((event.step, now if self._starts_late else self._exchange_from))
        self._add_to_timeline(event, "compute", now, self.now)

    def _communicate(self, event: Event) -> None:
        """Advance the workers' times by one exchange."""
        now = self.now
        (began, size), *later_buckets = self._departures(event)
        self._just_computed_s = None
        if self._overlap and self._exchange_from is not None:
            began = self._exchange_from
        if self._computed and self._computed[-1][0] > event.step:
            # After a resume without the links, the exchange's step is missing. Use the oldest.
            computed = dict(self._computed).get(event.step, self._computed[0][1])
            began = np.maximum(computed, self._free)
        idle_from = began if self._idle_from is None else self._idle_from
        self._idle_from = None
        exchange = self._exchange(event.step) if event.kind == "neighbours" else None
        if event.beside and event.step in self._first_began:
            # Its latency passes together with that of the others, but its bytes need the link too.
            began = idle_from = self._first_began[event.step]
            done = self._done(event, exchange, began, idle_from)
            sending_s = done - self._done(event._replace(size=0), exchange, began, idle_from)
            done = np.maximum(done, self._free + sending_s)
        else:
            self._first_began.setdefault(event.step, began)
            if len(self._first_began) > RECENT_STEPS:
                del self._first_began[min(self._first_began)]
            done = self._done(event._replace(size=size), exchange, began, idle_from)
            for ready, size in later_buckets:  # the link may have had to wait for any of them
                rest = event._replace(size=size)
                done = np.maximum(done, self._done(rest, exchange, ready, idle_from=ready))
        if exchange is not None:
            exchange.queue_(done, began, event.size * self._on_wire, self._busy)
        self.now = np.maximum(now, done)
        self._exchange_from = self._free = done
        if self.timeline is not None and self.timeline.covers(event.step):
            if exchange is not None:
                kind = "exchange"
                started, peer = exchange.last(began, event.size * self._on_wire, idle_from)
            else:
                kind = "all-reduce"
                started, peer = began.copy(), np.arange(len(now))
                for members in self._averaging(event):
                    last = members[began[members].argmax()]
                    started[members], peer[members] = began[last], last
            if began is not now:
                self._add_to_timeline(event, kind, started, done, hidden=True)
            shown = np.clip(started, now, self.now)  # the end of computing and waiting
            self._add_to_timeline(event, "wait", now, shown, waits_for=peer)
            self._add_to_timeline(event, kind, shown, self.now)
        if not event.beside and (codec_s := self._codec_s.get(event.kind)):
            now, self.now = self.now, self.now + codec_s * self._codec_unit * self._is_member
            self._add_to_timeline(event, "compute", now, self.now)

    def _departures(self, event: Event) -> list[tuple[np.ndarray, int]]:
        """Return when each bucket of an exchange is ready, [n], and the bytes from that bucket on.

        An exchange that starts after the step has a single bucket.
        """
        early, step_s = self._early, self._just_computed_s
        share, self._second_stage = self._second_stage, 1.0
        if early is None or step_s is None:
            return [(self.now, round(share * event.size))]
        if not early.applies_to(event, self._are_distant):
            return [(self.now, event.size)]
        buckets = early.buckets
        if early.has_two_stages(event, len(self._members)):
            latency_s = self._links.direct_s(0, self._members.tolist())
            latency = np.divide(latency_s, step_s, out=np.zeros_like(step_s), where=step_s > 0)
            buckets, self._second_stage = early.in_two_stages(latency), early.buckets[-1][1]
        return [(self.now - left * step_s, round(rest * event.size)) for left, rest in buckets]

    def _done(
        self, event: Event, gossip: GossipStep | None, began: np.ndarray, idle_from: np.ndarray
    ) -> np.ndarray:
        """Return when each worker ends an exchange, given when it is ready and last sent, [n]."""
        if gossip is not None:
            return gossip.done(began, event.size * self._on_wire, idle_from)
        done = began.copy()
        for members in self._averaging(event):
            start = began[members].max()
            pause_s = start - idle_from[members].max()
            done[members] = start + self._mean_s(event, members, pause_s)
        return done

    def _exchange(self, step: int) -> GossipStep:
        """Return the gossip messages of `step`, without those that faults lose."""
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
        """Return the worker ids of each set that averages together in `event`.

        A group average has one set per group. Any other average has one set of all active workers.
        """
        return self._groups if event.kind == "group" else [self._members]

    def _mean_s(self, event: Event, members: np.ndarray, pause_s: float) -> float:
        """Return the seconds that the workers `members` need for the average in `event`.

        `pause_s` is how long their connections have been idle, which causes TCP slow start.
        """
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
        rings = [group.tolist() for group in self._groups] if self._links.may_share else []
        measured = self._all_reduce.bandwidth
        return self._links.ring_s(size, members.tolist(), measured, halved, rings=rings)

    def _add_to_timeline(
        self,
        event: Event,
        kind: str,
        start: np.ndarray,
        end: np.ndarray,
        hidden: bool = False,
        waits_for: np.ndarray | None = None,
    ) -> None:
        """Add an activity of each active worker to the timeline, if it records the event's step.

        `start`, `end` and `waits_for` (the awaited worker) are [n]. A `hidden` activity overlaps
        with computation, and so gets a separate track.
        """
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
