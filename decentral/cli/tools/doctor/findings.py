"""Derives a cluster's problems and their remedies from the results of the probes."""

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import ip_address

from decentral.cli.tools.doctor.probes import PACKAGES, ProbeResults, ip_of
from decentral.engines.cluster.processes.call_errors import GET_KERNELS, NO_KERNEL
from decentral.network.codecs.compilation import GET_COMPILER
from decentral.network.tcp.sockets import GIVE_ADDRESS, is_loopback, unreachable
from decentral.topology.timing.tcp import LINK_RATE, PAYLOAD_SHARE

MAX_CLOCK_OFFSET_S = 0.5
SLOW_LINK_RATIO = 4  # a link is reported if it is this many times slower than the median link
BUFFER_MARGIN = 1.25  # for TCP buffers, because the round-trip time varies
GET_TORCH = "https://pytorch.org/get-started/locally"


@dataclass(frozen=True)
class Finding:
    """A problem or a note about a cluster.

    Attributes:
        wrong: True if a run would fail or give wrong results; False for a note.
        where: The addresses of the affected nodes.
        what: The observation, as text that follows `where`.
        remedy: How to fix it.
    """

    wrong: bool
    where: str
    what: str
    remedy: str


def findings(observed: ProbeResults) -> list[Finding]:
    """Run all checks on the results of the probes, and return problems before notes."""
    checks = (
        _check_responses,
        _check_versions,
        _check_compilers,
        _check_addresses,
        _check_connections,
        _check_exchanges,
        _check_bandwidths,
        _check_distant_links,
        _check_gpus,
        _check_clocks,
    )
    results = [finding for check in checks for finding in check(observed)]
    return sorted(results, key=lambda finding: not finding.wrong)


def _check_responses(observed: ProbeResults) -> Iterator[Finding]:
    """Report nodes that do not respond."""
    remedy = (
        "check that the machine is on, that the network reaches it, and that decentral is installed"
        " there; then run `ray stop` and `ray start --address=HEAD:6379` on it"
    )
    for address, reason in observed.silent.items():
        yield Finding(True, address, f"does not answer: {reason}", remedy)


def _check_versions(observed: ProbeResults) -> Iterator[Finding]:
    """Report nodes whose Python or package versions differ from the majority's."""
    for package in ("python", *PACKAGES):
        versions = {address: node.versions.get(package) for address, node in observed.nodes.items()}
        known = Counter(version for version in versions.values() if version is not None)
        if not known:
            continue
        usual = known.most_common(1)[0][0]
        install = {
            "python": f"use Python {usual}",
            "decentral": f"install decentral {usual} from the same source as on the other nodes",
        }.get(package, f"pip install {package}=={usual}")
        for address, version in versions.items():
            if version != usual:
                has = f"has {package} {version}" if version else f"has no {package}"
                remedy = f"on this node, {install}, and start Ray again"
                yield Finding(True, address, f"{has}, but most nodes have {usual}", remedy)


def _check_compilers(observed: ProbeResults) -> Iterator[Finding]:
    """Report nodes on which `torch.compile` cannot work."""
    what = "has no C++ compiler, so `bits` is slower, and ray.compile does not work"
    for address, node in observed.nodes.items():
        if not node.has_compiler:
            yield Finding(False, address, what, GET_COMPILER)


def _check_addresses(observed: ProbeResults) -> Iterator[Finding]:
    """Report unusable or public addresses, and host names that resolve to loopback or nothing."""
    hidden = unreachable([ip_of(address) for address in observed.nodes])
    for address, node in observed.nodes.items():
        if node.interface is None:
            what = f"no network interface of {node.host} has this address, so workers cannot use it"
            yield Finding(True, address, what, GIVE_ADDRESS)
        elif ip_of(address) in hidden:
            yield Finding(True, address, "other nodes cannot reach this address", GIVE_ADDRESS)
        elif ip_address(ip_of(address)).is_global:
            what = "has a public address, and models travel unencrypted"
            remedy = f"if it has a private address too, {GIVE_ADDRESS}"
            yield Finding(False, address, what, remedy)
        elif not node.resolves_to or (
            any(map(is_loopback, node.resolves_to)) and not is_loopback(address)
        ):
            resolved = ", ".join(node.resolves_to) or "nothing"
            what = f"its host name, {node.host}, resolves to {resolved}"
            remedy = f"nothing to do: workers use {node.interface}, which has the node's address"
            yield Finding(False, address, what, remedy)


def _check_connections(observed: ProbeResults) -> Iterator[Finding]:
    """Report failed connections, grouped by target and reason so that a firewall appears once."""
    sources_of: dict[tuple[str, str], list[str]] = defaultdict(list)
    for (source, target), reason in observed.unreached.items():
        sources_of[target, reason].append(source)
    for (target, reason), sources in sources_of.items():
        where, what = ", ".join(sorted(sources)), f"cannot connect to {target}: {reason}"
        if len(sources) == 1 and sources_of.get((where, reason)) == [target]:
            if where > target:
                continue  # the other direction is the same finding
            where, what = f"{where} and {target}", f"cannot connect to each other: {reason}"
        yield Finding(True, where, what, _connection_remedy(reason, target))


def _connection_remedy(reason: str, target: str) -> str:
    """Suggest a fix for a connection to the node `target` that failed with the error `reason`."""
    if "timed out" in reason:
        return (
            "packets are lost on the way: allow all TCP ports between the nodes, in firewalls and"
            f" security groups, and check the route with `ip route get {target}`"
        )
    if "refused" in reason:
        return f"a firewall in front of {target} refuses: allow all TCP ports between the nodes"
    return f"there is no route to {target}: check `ip route get {target}`, and its network cable"


def _check_exchanges(observed: ProbeResults) -> Iterator[Finding]:
    """Report pairs of nodes that connect but cannot exchange messages."""
    for (a, b), reason in observed.broken.items():
        what = f"connect, but cannot exchange messages: {reason}"
        remedy = (
            "large packets may be lost: give both the same MTU (`ip link`), one that every switch"
            f" and tunnel between them supports (`ping -M do -s 1472 {b}`)"
        )
        yield Finding(True, f"{a} and {b}", what, remedy)


def _check_bandwidths(observed: ProbeResults) -> Iterator[Finding]:
    """Report links that are much slower than the median link."""
    if len(observed.links) < 3:
        return
    usual = statistics.median(bandwidth for _, bandwidth in observed.links.values())
    remedy = (
        "if it should be as fast as the others, check cable, duplex mode and switch port"
        " (`ethtool`); if not, run `decentral measure` and give its file to `decentral plan`"
    )
    for (a, b), (_, bandwidth) in observed.links.items():
        if SLOW_LINK_RATIO * bandwidth < usual:
            what = f"exchange {gbps(bandwidth)} Gbit/s, but the median link has {gbps(usual)}"
            yield Finding(False, f"{a} and {b}", what, remedy)


def _check_distant_links(observed: ProbeResults) -> Iterator[Finding]:
    """Report the nodes whose TCP settings limit long-distance links, in a single finding."""
    if not observed.far:
        return
    round_trip_s = max(observed.distances[pair] for pair in observed.far)
    buffer = LINK_RATE * round_trip_s / PAYLOAD_SHARE
    larger = math.ceil(BUFFER_MARGIN * buffer / 2**20) * 2**20
    nodes = {address: observed.nodes[address] for pair in observed.far for address in pair}
    where = [a for a, node in nodes.items() if node.buffer < buffer or node.slows_when_idle]
    if not where:
        return
    send, receive = (
        max(larger, *(getattr(nodes[address], name) for address in where))
        for name in ("send_buffer", "receive_buffer")
    )
    what = (
        f"are up to {round_trip_s * 1e3:.0f} ms from other nodes and back: one connection carries"
        f" {gbps(min(observed.far.values()))} Gbit/s at most"
    )
    if any(nodes[address].slows_when_idle for address in where):
        what += ", and starts slowly after a pause"
    remedy = (
        f'for {gbps(LINK_RATE)} Gbit/s, run `sysctl -w net.ipv4.tcp_wmem="4096 16384 {send}"'
        f' net.ipv4.tcp_rmem="4096 131072 {receive}" net.ipv4.tcp_slow_start_after_idle=0` on each'
        " of them; to keep that after a restart, write the three settings into"
        " /etc/sysctl.d/90-distance.conf, each on its own line and without quotes"
    )
    yield Finding(False, ", ".join(where), what, remedy)


def _check_gpus(observed: ProbeResults) -> Iterator[Finding]:
    """Report unusable GPUs, mismatched GPU counts, and missing or differing NCCL versions."""
    versions = Counter(node.nccl for node in observed.nodes.values() if node.gpus and node.nccl)
    usual = versions.most_common(1)[0][0] if versions else None
    for address, node in observed.nodes.items():
        counts = f"Ray has {node.ray_gpus:g} GPUs there, but torch sees {len(node.gpus)}"
        if node.cuda_error is not None:
            remedy = (
                "compare the driver in `nvidia-smi` with torch's CUDA (torch.version.cuda); update"
                f" the driver, or install a torch build for an older CUDA: {GET_TORCH}"
            )
            if NO_KERNEL in node.cuda_error:
                remedy = GET_KERNELS
            yield Finding(True, address, f"its GPUs cannot be used: {node.cuda_error}", remedy)
        elif len(node.gpus) < node.ray_gpus:
            remedy = (
                f"install a torch build for the CUDA version that `nvidia-smi` shows: {GET_TORCH}"
            )
            yield Finding(True, address, counts, remedy)
        elif node.gpus and node.nccl is None:
            remedy = f"install a torch build for CUDA: {GET_TORCH}"
            yield Finding(True, address, "has GPUs, but its torch build has no NCCL", remedy)
        elif node.gpus and node.nccl != usual:
            what = f"has NCCL {node.nccl}, but most nodes have {usual}"
            yield Finding(True, address, what, "install the same torch build on all nodes")
        elif len(node.gpus) > node.ray_gpus:
            remedy = f"to use all, start Ray there with --num-gpus={len(node.gpus)}"
            yield Finding(False, address, counts, remedy)


def _check_clocks(observed: ProbeResults) -> Iterator[Finding]:
    """Report nodes whose clocks differ too much from this machine's."""
    remedy = (
        "run a time service there (`timedatectl set-ntp true`, or chrony); otherwise logs and"
        " checkpoints of different machines cannot be put in order"
    )
    for address, clock in observed.clocks.items():
        if abs(clock.ahead_s) - clock.within_s > MAX_CLOCK_OFFSET_S:
            way = "ahead of" if clock.ahead_s > 0 else "behind"
            what = f"its clock is {abs(clock.ahead_s):.1f} s {way} the clock of this machine"
            yield Finding(True, address, what, remedy)


def gbps(bytes_per_second: float) -> str:
    """Format a bandwidth as a number of Gbit/s, without the unit."""
    return f"{bytes_per_second * 8 / 1e9:.3g}"
