"""Inspects the nodes of a Ray cluster.

A probe on each node reads versions and GPUs, connects to every other node, and exchanges messages
with it as workers do. A node that does not respond in time is reported.
"""

import os
import platform
import socket
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from importlib import metadata
from typing import Any

import torch
import torch.distributed as dist
from torch.cuda import nccl

from decentral.cli.tools.measure import ROUND_S, link, tournament
from decentral.config.schema import RayConfig
from decentral.network.codecs.compilation import has_compiler
from decentral.network.peer import PeerComm
from decentral.network.tcp.gloo_sockets import OwnSockets
from decentral.network.tcp.groups import open_group
from decentral.network.tcp.kernel import send_buffer, setting
from decentral.network.tcp.sockets import interface_of, open_store, why_unreachable
from decentral.network.timeout import AdaptiveTimeout
from decentral.network.transport import Transport
from decentral.topology.timing.tcp import USUAL_BUFFER, carried, is_far
from decentral.utils.messages import say

PACKAGES = ("torch", "ray", "decentral", "numpy", "networkx")
LINK_TIMEOUT = timedelta(seconds=20)  # to connect and for the first message; later ones have 10 s
# Ray's death reasons that are not failures: the node was stopped, preempted by the cloud, or
# removed by the autoscaler. Ray lists such nodes for as long as it runs.
EXPECTED_DEATH_REASONS = (1, 3, 4)
PINGS = 5  # readings of each node's clock

Pair = tuple[str, str]


@dataclass(frozen=True)
class Node:
    """The properties of a node, as read by its probe.

    Attributes:
        host: The host name.
        resolves_to: The addresses of the host name.
        interface: The network interface that has the node's address; None if there is none.
        versions: The versions of Python and of PACKAGES; None for a missing package.
        gpus: The names of the GPUs that torch sees.
        ray_gpus: The number of CUDA GPUs that Ray has registered for the node.
        nccl: The version of NCCL; None without GPUs or NCCL.
        cuda_error: The reason why torch or NCCL cannot use the GPUs; None if they can.
        send_buffer: The maximum send buffer of a TCP connection, in bytes.
        receive_buffer: The maximum receive buffer of a TCP connection, in bytes.
        slows_when_idle: Whether TCP returns to slow start after a pause.
        has_compiler: Whether torch finds a C++ compiler.
    """

    host: str
    resolves_to: tuple[str, ...]
    interface: str | None
    versions: dict[str, str | None]
    gpus: tuple[str, ...]
    ray_gpus: float
    nccl: str | None
    cuda_error: str | None
    send_buffer: int
    receive_buffer: int
    slows_when_idle: bool
    has_compiler: bool

    @property
    def buffer(self) -> int:
        """The smaller of the two TCP buffers, in bytes."""
        return min(self.send_buffer, self.receive_buffer)


@dataclass(frozen=True)
class ClockOffset:
    """The offset of a node's clock from the local clock, with an uncertainty of `within_s`."""

    ahead_s: float
    within_s: float


@dataclass(frozen=True)
class ProbeResults:
    """The results of the probes, keyed by node address or by pair of addresses.

    Attributes:
        nodes: The properties of each responding node.
        silent: The reason why a node does not respond.
        clocks: The offset of each node's clock.
        unreached: For (source, target), the reason why the connection failed.
        broken: The reason why two connected nodes cannot exchange messages.
        links: The latency in seconds and the bandwidth in bytes per second.
        distances: The round-trip time in seconds, as measured by the operating system.
    """

    nodes: dict[str, Node]
    silent: dict[str, str]
    clocks: dict[str, ClockOffset]
    unreached: dict[Pair, str]
    broken: dict[Pair, str]
    links: dict[Pair, tuple[float, float]]
    distances: dict[Pair, float]

    @property
    def far(self) -> dict[Pair, float]:
        """The maximum bytes per second of one TCP connection, for each distant pair of nodes.

        A pair is distant if its round trip takes over 20 ms, which limits a connection with default
        TCP settings. The values are computed from the nodes' actual buffer sizes.
        """
        return {
            pair: carried(s, min(self.nodes[a].buffer for a in pair))
            for pair, s in self.distances.items()
            if is_far(s)
        }


def diagnose(config: RayConfig, seconds: float, timeout_s: float) -> ProbeResults:
    """Inspect all nodes of a Ray cluster and the links between them.

    Args:
        config: Identifies the cluster.
        seconds: The approximate time for measuring all links.
        timeout_s: The timeout for each response of a node.

    Raises:
        UserError: If the cluster does not exist.
    """
    import ray  # slow to import, and not needed to read the results
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    from decentral.engines.cluster.processes.ray_cluster import connect

    # Logs would mix with --json.
    with connect(config, workers=1, logs=False, check=False):
        probes, silent = {}, {}
        for node in ray.nodes():
            address = node["NodeManagerAddress"]
            if node["Alive"]:
                affinity = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
                options = {"num_cpus": 0, "scheduling_strategy": affinity, "max_restarts": 0}
                probe = ray.remote(Probe).options(**options)
                name = f"{address}#{len(probes)}" if address in probes else address
                probes[name] = probe.remote(address, node["Resources"].get("GPU", 0.0))
            elif node.get("DeathReason", 0) not in EXPECTED_DEATH_REASONS:
                reason = node.get("DeathReasonMessage") or "no reason given"
                silent[address] = f"Ray reports it as dead ({reason})"
        silent = {address: reason for address, reason in silent.items() if address not in probes}
        say(f"looking at all nodes: {len(probes) + len(silent)}")
        try:
            return _run_probes(probes, silent, seconds, timeout_s)
        finally:
            for probe in probes.values():
                ray.kill(probe)


def _run_probes(
    probes: Mapping[str, Any], silent: dict[str, str], seconds: float, timeout_s: float
) -> ProbeResults:
    """Inspect each node, test the connections between nodes, and measure their links.

    Args:
        probes: The `Probe` actor of each node, by node name.
        silent: The error of each unresponsive node, by node name. New failures are added in place.
        seconds: The approximate time for measuring all links.
        timeout_s: The timeout for each response of a node.
    """
    import ray
    from ray.exceptions import RayError

    def ask(method: str, arguments: Mapping[str, tuple[Any, ...]]) -> dict[str, Any]:
        """Call `method` on the probes, return their responses, and add failures to `silent`."""
        calls = {a: getattr(probes[a], method).remote(*given) for a, given in arguments.items()}
        answers, failed = _answers(calls, timeout_s)
        silent.update(failed)
        return answers

    nodes = ask("look", dict.fromkeys(probes, ()))
    clocks = {}
    for address in nodes:
        now = probes[address].now
        with suppress(RayError):
            clocks[address] = clock(lambda now=now: ray.get(now.remote(), timeout=10))
    ports = ask("listen", {a: () for a, node in nodes.items() if node.interface is not None})
    sockets = {address: (ip_of(address), port) for address, port in ports.items()}
    others = {a: ({b: at for b, at in sockets.items() if b != a},) for a in sockets}
    reached = ask("reach", others)
    unreached = {
        (a, b): reason for a, tried in reached.items() for b, reason in tried.items() if reason
    }
    disconnected = {frozenset(pair) for pair in unreached}
    links, distances, broken = {}, {}, {}
    addresses = list(reached)
    rounds = tournament(range(len(addresses))) if len(addresses) > 1 else []
    round_s = min(ROUND_S, seconds / max(1, len(rounds)))
    if rounds:
        say(f"measuring the links between them, at most {len(rounds) * round_s:.0f} s")
    for numbers in rounds:  # no two links of a round share a node
        pairs = [(addresses[i], addresses[j]) for i, j in numbers]
        pairs = [pair for pair in pairs if frozenset(pair) not in disconnected]
        calls = {}
        for a, b in pairs:
            calls[a, b] = probes[a].link.remote(sockets[a], b, 0, round_s)
            calls[b, a] = probes[b].link.remote(sockets[a], b, 1, round_s)
        answers, failed = _answers(calls, 3 * LINK_TIMEOUT.total_seconds() + 10 * round_s)
        for pair in pairs:
            if pair in answers:
                links[pair], distances[pair] = answers[pair]
            else:
                broken[pair] = failed[pair]
    return ProbeResults(nodes, silent, clocks, unreached, broken, links, distances)


def _answers(calls: dict[Any, Any], limit_s: float) -> tuple[dict[Any, Any], dict[Any, str]]:
    """Wait up to `limit_s` seconds for the Ray object references in `calls`.

    Returns:
        The results of the successful calls, and the error messages of the calls that failed or
        timed out. Both use the keys of `calls`.
    """
    import ray
    from ray.exceptions import GetTimeoutError, RayError, RayTaskError

    answers, failed = {}, {}
    if calls:
        ray.wait(list(calls.values()), num_returns=len(calls), timeout=limit_s)
    for key, call in calls.items():
        try:
            answers[key] = ray.get(call, timeout=0)
        except GetTimeoutError:
            failed[key] = f"no answer within {limit_s:.0f} s"
        except RayTaskError as error:
            failed[key] = _one_line(f"{type(error.cause).__name__}: {error.cause}")
        except RayError as error:
            failed[key] = _one_line(str(error))
    return answers, failed


def _one_line(text: str) -> str:
    """Collapse `text` to one line. Keep only the end of a long text, where an error's cause is."""
    text = " ".join(text.split())
    return text if len(text) <= 300 else "... " + text[-300:]


def ip_of(name: str) -> str:
    """Return the IP address in a node's name, without the `#N` suffix of duplicate addresses."""
    return name.partition("#")[0]


def clock(now: Callable[[], float], here: Callable[[], float] = time.time) -> ClockOffset:
    """Estimate how far the remote clock `now` is ahead of the local clock `here`.

    The remote clock is read between request and response, so the fastest of several round trips
    gives the most precise estimate.
    """
    estimates = []
    for _ in range(PINGS):
        before, remote, after = here(), now(), here()
        estimates.append(ClockOffset(remote - (before + after) / 2, (after - before) / 2))
    return min(estimates, key=lambda each: each.within_s)


class Probe:
    """A Ray actor that inspects the node at `address`, where Ray counts `ray_gpus` GPUs."""

    def __init__(self, address: str, ray_gpus: float):
        self._address = address
        self._ray_gpus = ray_gpus

    def look(self) -> Node:
        """Read this node's host name, interface, versions, GPUs and TCP settings."""
        # Imported here, because it imports Ray.
        from decentral.engines.cluster.processes.nccl_setup import restore_visible_gpus

        host = socket.gethostname()
        interface = None
        with suppress(RuntimeError):
            interface = interface_of(self._address)
        versions: dict[str, str | None] = {"python": platform.python_version()}
        for package in PACKAGES:
            versions[package] = None
            with suppress(metadata.PackageNotFoundError):
                versions[package] = metadata.version(package)
        restore_visible_gpus()  # Ray may hide all GPUs from actors that ask for none
        gpus, nccl_version, error = _inspect_cuda()
        ray_gpus = 0.0 if torch.backends.mps.is_built() else self._ray_gpus  # Ray counts Apple's
        cards = gpus, ray_gpus, nccl_version, error
        buffers = send_buffer(), setting("tcp_rmem", USUAL_BUFFER)
        slows = bool(setting("tcp_slow_start_after_idle", 1))
        return Node(
            host, _addresses_of(host), interface, versions, *cards, *buffers, slows, has_compiler()
        )

    def now(self) -> float:
        """Return this node's wall-clock time, in seconds since the epoch."""
        return time.time()

    def listen(self) -> int:
        """Open a TCPStore that other nodes can connect to, and return its port."""
        self._store, port = open_store(self._address, LINK_TIMEOUT)
        return port

    def reach(self, others: dict[str, tuple[str, int]]) -> dict[str, str | None]:
        """Try to connect to each node in `others`, which maps node names to (address, port).

        Returns:
            An error message for each node name, or None where the connection succeeded.
        """
        with ThreadPoolExecutor(max_workers=64) as pool:
            return dict(zip(others, pool.map(why_unreachable, others.values()), strict=True))

    def link(
        self, port: tuple[str, int], name: str, rank: int, seconds: float
    ) -> tuple[tuple[float, float], float]:
        """Measure the link to another node, whose probe must call this method too.

        Args:
            port: The address and port of the store in which the two nodes meet.
            name: Their key prefix in the store.
            rank: 0 on one node, and 1 on the other.
            seconds: The approximate duration of the measurement.

        Returns:
            ((latency in seconds, bytes per second), round-trip time in seconds).
        """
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
    """Resolve `host` to its addresses. Return an empty tuple on failure or after `limit_s`."""
    addresses: list[str] = []

    def ask() -> None:
        with suppress(OSError):
            addresses.extend(str(entry[4][0]) for entry in socket.getaddrinfo(host, None))

    thread = threading.Thread(target=ask, daemon=True)  # the name server may not answer
    thread.start()
    thread.join(limit_s)
    return tuple(dict.fromkeys(addresses))


def _inspect_cuda() -> tuple[tuple[str, ...], str | None, str | None]:
    """Return the names of the GPUs, the version of NCCL, and the reason why they are unusable."""
    try:
        # torch counts GPUs with any driver, but reading their names starts CUDA.
        gpus = tuple(map(torch.cuda.get_device_name, range(torch.cuda.device_count())))
    except (RuntimeError, torch.cuda.DeferredCudaCallError) as error:
        return (), None, _one_line(str(error))
    if not gpus:
        return (), None, None
    has_nccl = dist.is_nccl_available()
    version = ".".join(map(str, nccl.version())) if has_nccl else None
    return gpus, version, _cuda_error(has_nccl)


def _cuda_error(has_nccl: bool) -> str | None:
    """Test the GPU, and also NCCL if `has_nccl`. Return the error message, or None on success."""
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
