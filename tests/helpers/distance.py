"""Hosts with distance between them: packets arrive late, and a line carries only so much.

Many kernels lack netem, which delays packets. So the hosts' network cards are TUN devices, and a
thread here carries packets from one to the other. It hands on segments of up to 64 kB whole, as
network cards do, and carries about 2 Gbit/s on a free core.
"""

import contextlib
import ctypes
import fcntl
import heapq
import os
import select
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Iterator

from tests.helpers.hosts import SUBNET, Hosts, made_for_now

CLONE_NEWNET = 0x40000000
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TUN, IFF_NO_PI, IFF_VNET_HDR = 0x0001, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4 = 0x01, 0x02
HEADER = 10  # bytes of virtio's header before each packet
QUEUE_S = 0.1  # of packets that wait for the line, as in a router
MIN_QUEUE_BYTES = 2**16  # below 5 Mbit/s, QUEUE_S would hold only a few packets


class FarHosts(Hosts):
    """k hosts, 10.77.0.1 to 10.77.0.k, every two of them `round_trip_ms` apart."""

    def __init__(self, k: int, round_trip_ms: float):
        super().__init__(k)
        self._delay_s = round_trip_ms / 2e3
        self._cards: dict[bytes, int] = {}  # by the host's address
        self._bytes_per_s: dict[bytes, float] = {}
        self._stopped = threading.Event()
        self._relay = threading.Thread(target=self._carry, name="distance")

    def make(self, rate_mbit: float) -> None:
        self.set_rate(rate_mbit)
        for name, address in zip(self.names, self.addresses, strict=True):
            subprocess.run(["ip", "netns", "add", name], check=True)
            self._cards[socket.inet_aton(address)] = _card(name)
            for act in (
                f"address add {address}/24 dev eth0",
                "link set lo up",
                "link set eth0 up mtu 1500 txqueuelen 10000",
                f"route add default via {SUBNET}254",
            ):
                subprocess.run(["ip", "-n", name, *act.split()], check=True)
        self._relay.start()

    def set_rate(self, rate_mbit: float, host: int | None = None) -> None:
        """Of all hosts, or of one."""
        for address in self.addresses if host is None else [self.addresses[host]]:
            self._bytes_per_s[socket.inet_aton(address)] = rate_mbit * 1e6 / 8

    def remove(self) -> None:
        self._stopped.set()
        if self._relay.ident is not None:
            self._relay.join()
        super().remove()
        for card in self._cards.values():
            os.close(card)

    def _carry(self) -> None:
        """Hand each packet on when its last byte has left the line, and travelled."""
        sends = dict.fromkeys(self._cards.values(), 0.0)  # until when a card sends what it has
        hears = dict(sends)
        under_way: list[tuple[float, int, int, bytes]] = []  # a heap: the next to arrive first
        number = 0  # of packets, so that those of one moment stay in order
        waiting = select.poll()
        for card in sends:
            waiting.register(card, select.POLLIN)
        while not self._stopped.is_set():
            while under_way and under_way[0][0] <= time.monotonic():
                _, _, card, packet = heapq.heappop(under_way)
                with contextlib.suppress(OSError):
                    os.write(card, packet)
            wait_s = min(0.1, under_way[0][0] - time.monotonic()) if under_way else 0.1
            for card, _ in waiting.poll(max(0.0, wait_s * 1e3)):
                for packet in _packets(card):
                    now = time.monotonic()
                    source, address = (packet[HEADER + n : HEADER + n + 4] for n in (12, 16))
                    target = self._cards.get(address)
                    if target is None:
                        continue
                    rates = self._bytes_per_s
                    queue_s = max(QUEUE_S, MIN_QUEUE_BYTES / min(rates[source], rates[address]))
                    if max(sends[card], hears[target]) - now > queue_s:
                        continue
                    sends[card] = max(now, sends[card]) + len(packet) / rates[source]
                    hears[target] = max(now, hears[target]) + len(packet) / rates[address]
                    due = max(sends[card], hears[target]) + self._delay_s
                    heapq.heappush(under_way, (due, number, target, packet))
                    number += 1


def _packets(card: int) -> Iterator[bytes]:
    for _ in range(16):
        try:
            yield os.read(card, 2**17)
        except BlockingIOError:
            return


def _card(namespace: str) -> int:
    """This end of a new network card `eth0` in a namespace."""
    own = os.open("/proc/self/ns/net", os.O_RDONLY)
    try:
        enter(namespace)
        card = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR
        fcntl.ioctl(card, TUNSETIFF, struct.pack("16sH22x", b"eth0", flags))
        fcntl.ioctl(card, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
        return card
    finally:
        _enter(own)
        os.close(own)


def enter(namespace: str) -> None:
    """Move this thread to a host, with the processes and threads that it starts from now on."""
    there = os.open(f"/run/netns/{namespace}", os.O_RDONLY)
    try:
        _enter(there)
    finally:
        os.close(there)


def _enter(namespace: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(namespace, CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot enter the network of a host")


def far_hosts(
    k: int, round_trip_ms: float, rate_mbit: float = 1000
) -> contextlib.AbstractContextManager[FarHosts]:
    """k hosts, which are removed at the end, also after a failure."""
    return made_for_now(FarHosts(k, round_trip_ms), rate_mbit)
