"""Reads the kernel's TCP settings, and its measurements of a connection."""

import socket
import struct
from pathlib import Path

from decentral.topology.timing.tcp import USUAL_BUFFER

TCP_SETTINGS = Path("/proc/sys/net/ipv4")
TCP_INFO_BYTES = 152  # the part of `struct tcp_info` that is read
MIN_RTT_OFFSET = 148  # of its field `tcpi_min_rtt`


def send_buffer() -> int:
    """Return the maximum size of a TCP send buffer on this system, in bytes."""
    return setting("tcp_wmem", USUAL_BUFFER)


def setting(name: str, usual: int) -> int:
    """Read the last number of the kernel's TCP setting `name`, or return `usual` on failure.

    For buffer sizes, the last number is the maximum.
    """
    try:
        return int((TCP_SETTINGS / name).read_text().split()[-1])
    except OSError, ValueError, IndexError:
        return usual


def round_trip_s(connection: socket.socket) -> float:
    """Return the shortest round trip that the kernel has measured on `connection`.

    Linux first measures it during the handshake. The result is 0 on systems that do not report it.
    """
    if not hasattr(socket, "TCP_INFO"):
        return 0.0
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO_BYTES)
    if len(info) < TCP_INFO_BYTES:
        return 0.0
    return struct.unpack_from("I", info, MIN_RTT_OFFSET)[0] * 1e-6
