"""Look at the nodes of a Ray cluster.

A probe on each node reads versions and GPUs, connects to every other node, and exchanges messages
with it as workers do. A node that does not answer in time is reported.
"""

import os
import platform
import socket
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from importlib import metadata
from typing import Any

import torch
import torch.distributed as dist
from torch.cuda import nccl

from decentral.config.schema import RayConfig
from decentral.network.peer import PeerComm
from decentral.network.tcp.distance import (
    USUAL_BUFFER,
    carried,
    is_far,
    send_buffer,
    setting,
)
from decentral.network.tcp.gloo_sockets import OwnSockets
from decentral.network.tcp.groups import open_group
from decentral.network.tcp.sockets import interface_of, open_store, why_unreachable
from decentral.network.timeout import AdaptiveTimeout
from decentral.network.transport import Transport
from decentral.tools.measure import ROUND_S, link, tournament

PACKAGES = ("torch", "ray", "decentral", "numpy", "networkx")
LINK_TIMEOUT = timedelta(seconds=20)  # to connect and for the first message; later ones have 10 s
# Ray's reasons for a dead node that are no fault: somebody has stopped it; the cloud has taken it
# back; the autoscaler did not need it any more. Ray lists such nodes for as long as it runs.
ENDED = (1, 3, 4)
PINGS = 5  # how often each node is asked for its time

Pair = tuple[str, str]


@dataclass(frozen=True)
class Node:
    """What a probe found on its node.

    interface   the network interface that has the node's address; None if there is none
    gpus        names of the GPUs that torch sees
    ray_gpus    number of GPUs that Ray has there
    cuda_error  why torch or NCCL cannot use the GPUs; None if they can

    send_buffer, receive_buffer  the most bytes that the system gives a TCP connection
    slows_when_idle              whether connections start slowly again after a pause
    """

    host: str
    resolves_to: tuple[str, ...]
    interface: str | None
    versions: dict[str, str | None]
    gpus: tuple[str, ...] = ()
    ray_gpus: float = 0.0
    nccl: str | None = None
    cuda_error: str | None = None
    send_buffer: int = USUAL_BUFFER
    receive_buffer: int = USUAL_BUFFER
    slows_when_idle: bool = True

    @property
    def buffer(self) -> int:
        return min(self.send_buffer, self.receive_buffer)


@dataclass(frozen=True)
class Clock:
    """How far a node's clock is ahead of the clock here, give or take `within_s`."""

    ahead_s: float
    within_s: float


@dataclass(frozen=True)
class Seen:
    """What the probes found, by the addresses of nodes.

    silent     why a node does not answer
    unreached  (from, to): why a node cannot connect to another
    broken     why two nodes that can connect cannot exchange messages
    links      seconds of latency, and bytes per second
    distances  seconds of a round trip, as the nodes' systems have measured it
    """

    nodes: dict[str, Node]
    silent: dict[str, str] = field(default_factory=dict)
    clocks: dict[str, Clock] = field(default_factory=dict)
    unreached: dict[Pair, str] = field(default_factory=dict)
    broken: dict[Pair, str] = field(default_factory=dict)
    links: dict[Pair, tuple[float, float]] = field(default_factory=dict)
    distances: dict[Pair, float] = field(default_factory=dict)

    @property
    def far(self) -> dict[Pair, float]:
        """Nodes so far from each other that one connection with usual settings is too slow, and the
        bytes per second that it carries with theirs."""
        far = {pair: s for pair, s in self.distances.items() if is_far(s)}
        return {
            pair: carried(s, min(self.nodes[a].buffer for a in pair)) for pair, s in far.items()
        }


def diagnose(
    config: RayConfig, notify: Callable[[str], None], seconds: float = 20, timeout_s: float = 60
) -> Seen:
    """Look at all nodes of the cluster that `config` names.

    seconds     for measuring all links, roughly
    timeout_s   for each answer of a node

    Raises UserError if there is no such cluster.
    """
    import ray  # slow to import, and not needed to read the results
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    from decentral.cluster.ray_cluster import connect

    # Logs would mix with --json.
    with connect(config, workers=1, logs=False, notify=notify, check=False):
        probes, silent = {}, {}
        for node in ray.nodes():
            address = node["NodeManagerAddress"]
            if node["Alive"]:
                there = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
                options = {"num_cpus": 0, "scheduling_strategy": there, "max_restarts": 0}
                probe = ray.remote(Probe).options(**options)
                name = f"{address}#{len(probes)}" if address in probes else address
                probes[name] = probe.remote(address, node["Resources"].get("GPU", 0.0))
            elif node.get("DeathReason", 0) not in ENDED:
                why = node.get("DeathReasonMessage") or "no reason given"
                silent[address] = f"Ray reports it as dead ({why})"
        silent = {address: why for address, why in silent.items() if address not in probes}
        notify(f"looking at all nodes: {len(probes) + len(silent)}")
        try:
            return _look(probes, silent, notify, seconds, timeout_s)
        finally:
            for probe in probes.values():
                ray.kill(probe)


def _look(
    probes: Mapping[str, Any],
    silent: dict[str, str],
    notify: Callable[[str], None],
    seconds: float,
    timeout_s: float,
) -> Seen:
    import ray
    from ray.exceptions import RayError

    def ask(method: str, arguments: Mapping[str, tuple[Any, ...]]) -> dict[str, Any]:
        """The answers in time. Nodes that do not answer are silent."""
        calls = {a: getattr(probes[a], method).remote(*given) for a, given in arguments.items()}
        answers, failed = _answers(calls, timeout_s)
        silent.update(failed)
        return answers

    nodes, clocks = ask("look", dict.fromkeys(probes, ())), {}
    for address in nodes:
        now = probes[address].now
        with suppress(RayError):
            clocks[address] = clock(lambda now=now: ray.get(now.remote(), timeout=10))
    ports = ask("listen", {a: () for a, node in nodes.items() if node.interface is not None})
    sockets = {address: (ip_of(address), port) for address, port in ports.items()}
    others = {a: ({b: at for b, at in sockets.items() if b != a},) for a in sockets}
    reached = ask("reach", others)
    unreached = {(a, b): why for a, tried in reached.items() for b, why in tried.items() if why}
    apart = {frozenset(pair) for pair in unreached}
    links, distances, broken, there = {}, {}, {}, list(reached)
    rounds = tournament(range(len(there))) if len(there) > 1 else []
    each = min(ROUND_S, seconds / max(1, len(rounds)))
    if rounds:
        notify(f"measuring the links between them, at most {len(rounds) * each:.0f} s")
    for numbers in rounds:  # no two links of a round share a node
        pairs = [(there[i], there[j]) for i, j in numbers]
        pairs = [pair for pair in pairs if frozenset(pair) not in apart]
        calls = {}
        for a, b in pairs:
            calls[a, b] = probes[a].link.remote(sockets[a], b, 0, each)
            calls[b, a] = probes[b].link.remote(sockets[a], b, 1, each)
        answers, failed = _answers(calls, 3 * LINK_TIMEOUT.total_seconds() + 10 * each)
        for pair in pairs:
            if pair in answers:
                links[pair], distances[pair] = answers[pair]
        broken |= {pair: failed[pair] for pair in pairs if pair in failed}
    return Seen(nodes, silent, clocks, unreached, broken, links, distances)


def _answers(calls: dict[Any, Any], limit_s: float) -> tuple[dict[Any, Any], dict[Any, str]]:
    """The answers that came in time, and why the others did not."""
    import ray
    from ray.exceptions import GetTimeoutError, RayError, RayTaskError

    answers, failed = {}, {}
    if calls:
        ray.wait(list(calls.values()), num_returns=len(calls), timeout=limit_s)
    for who, call in calls.items():
        try:
            answers[who] = ray.get(call, timeout=0)
        except GetTimeoutError:
            failed[who] = f"no answer within {limit_s:.0f} s"
        except RayTaskError as error:
            failed[who] = _one_line(f"{type(error.cause).__name__}: {error.cause}")
        except RayError as error:
            failed[who] = _one_line(str(error))
    return answers, failed


def _one_line(text: str) -> str:
    """The text on one line. Of a long text only the end, which has the cause of an error."""
    text = " ".join(text.split())
    return text if len(text) <= 300 else "... " + text[-300:]


def ip_of(name: str) -> str:
    """A second node on one address has a number behind it."""
    return name.partition("#")[0]


def clock(now: Callable[[], float], here: Callable[[], float] = time.time) -> Clock:
    """How far the clock that `now` reads is ahead of `here`.

    The other clock was read between question and answer, so the quickest answer of a few is the
    most precise.
    """
    asked = []
    for _ in range(PINGS):
        before, theirs, after = here(), now(), here()
        asked.append(Clock(theirs - (before + after) / 2, (after - before) / 2))
    return min(asked, key=lambda each: each.within_s)


class Probe:
    """Runs on one node, as a Ray actor. `address` is the node's."""

    def __init__(self, address: str, ray_gpus: float):
        self._address, self._ray_gpus = address, ray_gpus

    def look(self) -> Node:
        interface, host = None, socket.gethostname()
        with suppress(RuntimeError):
            interface = interface_of(self._address)
        versions: dict[str, str | None] = {"python": platform.python_version()}
        for package in PACKAGES:
            versions[package] = None
            with suppress(metadata.PackageNotFoundError):
                versions[package] = metadata.version(package)
        # Ray hides all GPUs from actors that ask for none.
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)
        gpus = tuple(map(torch.cuda.get_device_name, range(torch.cuda.device_count())))
        has_nccl = bool(gpus) and dist.is_nccl_available()
        version = ".".join(map(str, nccl.version())) if has_nccl else None
        error = _cuda_error(has_nccl) if gpus else None
        cards = gpus, self._ray_gpus, version, error
        buffers = send_buffer(), setting("tcp_rmem", USUAL_BUFFER)
        slows = bool(setting("tcp_slow_start_after_idle", 1))
        return Node(host, _addresses_of(host), interface, versions, *cards, *buffers, slows)

    def now(self) -> float:
        return time.time()

    def listen(self) -> int:
        """The port of a store on this node, which other nodes can connect to."""
        self._store, port = open_store(self._address, LINK_TIMEOUT)
        return port

    def reach(self, others: dict[str, tuple[str, int]]) -> dict[str, str | None]:
        """Why this node cannot connect to each of the others; None if it can."""
        with ThreadPoolExecutor(max_workers=64) as pool:
            return dict(zip(others, pool.map(why_unreachable, others.values()), strict=True))

    def link(
        self, port: tuple[str, int], name: str, rank: int, seconds: float
    ) -> tuple[tuple[float, float], float]:
        """Seconds of latency and bytes per second of a link, and seconds of a round trip. Its two
        nodes meet under this name, in the store at `port`."""
        os.environ["GLOO_SOCKET_IFNAME"] = interface_of(self._address)
        store = dist.PrefixStore(name, dist.TCPStore(*port, timeout=LINK_TIMEOUT))
        sockets = OwnSockets()
        with sockets:
            group = open_group(store, rank, 2, LINK_TIMEOUT)
        round_trip_s = max(sockets.round_trips_s(), default=0.0)
        sockets.forget()
        timeout = AdaptiveTimeout(10.0, LINK_TIMEOUT.total_seconds())
        comm = PeerComm(None, Transport(group, timeout=timeout))
        return link(comm, 1 - rank, seconds), round_trip_s


def _addresses_of(host: str, limit_s: float = 3.0) -> tuple[str, ...]:
    """The addresses of a host name. None if it does not resolve in time."""
    found: list[str] = []

    def ask() -> None:
        with suppress(OSError):
            found.extend(str(entry[4][0]) for entry in socket.getaddrinfo(host, None))

    asking = threading.Thread(target=ask, daemon=True)  # the name server may not answer
    asking.start()
    asking.join(limit_s)
    return tuple(dict.fromkeys(found))


def _cuda_error(has_nccl: bool) -> str | None:
    """Why a GPU cannot compute or NCCL cannot start; None if both work."""
    try:
        x = torch.ones(1, device="cuda")
        if has_nccl:
            dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
            try:
                dist.all_reduce(x)
            finally:
                dist.destroy_process_group()
        x.item()
    except RuntimeError as error:
        return _one_line(str(error))
    return None
