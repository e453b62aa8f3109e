"""What is wrong with a cluster, from what the probes found, and how to repair it."""

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import ip_address

from decentral.network.tcp.distance import DATA, LINK_RATE
from decentral.network.tcp.sockets import GIVE_ADDRESS, is_loopback, unreachable
from decentral.tools.doctor.probes import PACKAGES, Seen, ip_of

CLOCK_S = 0.5  # clocks may differ by this much
SLOW = 4  # a link is reported if it is this many times slower than the median link
ROOM = 1.25  # in buffers, because the round trip is not always the same
GET_TORCH = "https://pytorch.org/get-started/locally"


@dataclass(frozen=True)
class Finding:
    """`wrong`: a run would fail or give wrong results. Otherwise this is only a note."""

    wrong: bool
    where: str
    what: str
    remedy: str


def findings(seen: Seen) -> list[Finding]:
    """All findings, problems before notes."""
    rules = (_silent, _versions, _addresses, _unreached, _broken, _slow, _far, _gpus, _clocks)
    found = [finding for rule in rules for finding in rule(seen)]
    return sorted(found, key=lambda finding: not finding.wrong)


def _silent(seen: Seen) -> Iterator[Finding]:
    remedy = (
        "check that the machine is on, that the network reaches it, and that decentral is installed"
        " there; then run `ray stop` and `ray start --address=HEAD:6379` on it"
    )
    for address, why in seen.silent.items():
        yield Finding(True, address, f"does not answer: {why}", remedy)


def _versions(seen: Seen) -> Iterator[Finding]:
    for package in ("python", *PACKAGES):
        versions = {address: node.versions.get(package) for address, node in seen.nodes.items()}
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


def _addresses(seen: Seen) -> Iterator[Finding]:
    hidden = unreachable([ip_of(address) for address in seen.nodes])
    for address, node in seen.nodes.items():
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


def _unreached(seen: Seen) -> Iterator[Finding]:
    """One finding for each target and reason, so that a firewall is not reported n times."""
    sources_of: dict[tuple[str, str], list[str]] = defaultdict(list)
    for (source, target), why in seen.unreached.items():
        sources_of[target, why].append(source)
    for (target, why), sources in sources_of.items():
        where, what = ", ".join(sorted(sources)), f"cannot connect to {target}: {why}"
        if len(sources) == 1 and sources_of.get((where, why)) == [target]:
            if where > target:
                continue  # the other direction is the same finding
            where, what = f"{where} and {target}", f"cannot connect to each other: {why}"
        yield Finding(True, where, what, _connection_remedy(why, target))


def _connection_remedy(why: str, target: str) -> str:
    if "timed out" in why:
        return (
            "packets are lost on the way: allow all TCP ports between the nodes, in firewalls and"
            f" security groups, and check the route with `ip route get {target}`"
        )
    if "refused" in why:
        return f"a firewall in front of {target} refuses: allow all TCP ports between the nodes"
    return f"there is no route to {target}: check `ip route get {target}`, and its network cable"


def _broken(seen: Seen) -> Iterator[Finding]:
    for (a, b), why in seen.broken.items():
        what = f"connect, but cannot exchange messages: {why}"
        remedy = (
            "large packets may be lost: give both the same MTU (`ip link`), one that every switch"
            f" and tunnel between them supports (`ping -M do -s 1472 {b}`)"
        )
        yield Finding(True, f"{a} and {b}", what, remedy)


def _slow(seen: Seen) -> Iterator[Finding]:
    if len(seen.links) < 3:
        return
    usual = statistics.median(bandwidth for _, bandwidth in seen.links.values())
    remedy = (
        "if it should be as fast as the others, check cable, duplex mode and switch port"
        " (`ethtool`); if not, run `decentral measure` and give its file to `decentral plan`"
    )
    for (a, b), (_, bandwidth) in seen.links.items():
        if SLOW * bandwidth < usual:
            what = f"exchange {gbps(bandwidth)} Gbit/s, but the median link has {gbps(usual)}"
            yield Finding(False, f"{a} and {b}", what, remedy)


def _far(seen: Seen) -> Iterator[Finding]:
    """One finding for all nodes whose settings can be better for long links."""
    if not seen.far:
        return
    round_trip_s = max(seen.distances[pair] for pair in seen.far)
    buffer = LINK_RATE * round_trip_s / DATA
    larger = math.ceil(ROOM * buffer / 2**20) * 2**20
    nodes = {address: seen.nodes[address] for pair in seen.far for address in pair}
    where = [a for a, node in nodes.items() if node.buffer < buffer or node.slows_when_idle]
    if not where:
        return
    send, receive = (
        max(larger, *(getattr(nodes[address], name) for address in where))
        for name in ("send_buffer", "receive_buffer")
    )
    what = (
        f"are up to {round_trip_s * 1e3:.0f} ms from other nodes and back: one connection carries"
        f" {gbps(min(seen.far.values()))} Gbit/s at most"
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


def _gpus(seen: Seen) -> Iterator[Finding]:
    versions = Counter(node.nccl for node in seen.nodes.values() if node.gpus and node.nccl)
    usual = versions.most_common(1)[0][0] if versions else None
    for address, node in seen.nodes.items():
        counts = f"Ray has {node.ray_gpus:g} GPUs there, but torch sees {len(node.gpus)}"
        if len(node.gpus) < node.ray_gpus:
            remedy = (
                f"install a torch build for the CUDA version that `nvidia-smi` shows: {GET_TORCH}"
            )
            yield Finding(True, address, counts, remedy)
        elif node.cuda_error is not None:
            remedy = "compare the driver in `nvidia-smi` with torch's CUDA (torch.version.cuda)"
            yield Finding(True, address, f"its GPUs cannot be used: {node.cuda_error}", remedy)
        elif node.gpus and node.nccl is None:
            remedy = f"install a torch build for CUDA: {GET_TORCH}"
            yield Finding(True, address, "has GPUs, but its torch build has no NCCL", remedy)
        elif node.gpus and node.nccl != usual:
            what = f"has NCCL {node.nccl}, but most nodes have {usual}"
            yield Finding(True, address, what, "install the same torch build on all nodes")
        elif len(node.gpus) > node.ray_gpus:
            remedy = "to use all, start Ray there with --num-gpus and without CUDA_VISIBLE_DEVICES"
            yield Finding(False, address, counts, remedy)


def _clocks(seen: Seen) -> Iterator[Finding]:
    remedy = (
        "run a time service there (`timedatectl set-ntp true`, or chrony); otherwise logs and"
        " checkpoints of different machines cannot be put in order"
    )
    for address, clock in seen.clocks.items():
        if abs(clock.ahead_s) - clock.within_s > CLOCK_S:
            way = "ahead of" if clock.ahead_s > 0 else "behind"
            what = f"its clock is {abs(clock.ahead_s):.1f} s {way} the clock of this machine"
            yield Finding(True, address, what, remedy)


def gbps(bytes_per_second: float) -> str:
    """Bytes per second as Gbit/s."""
    return f"{bytes_per_second * 8 / 1e9:.3g}"
