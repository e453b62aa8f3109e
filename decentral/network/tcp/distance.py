"""What distance does to connections, and how many of them a long link needs.

One TCP connection carries at most what fits into its send buffer for each round trip: about 200
Mbit/s at 100 ms, whatever the link can do. So workers that are far from each other have several.
"""

import math
import socket
import struct
from pathlib import Path

import numpy as np

LIMITS = Path("/proc/sys/net/ipv4")
USUAL_BUFFER = 4 * 2**20  # bytes, on most Linux systems
DATA = 0.6  # of a buffer, measured; the rest is the system's own
# Bytes a second that workers open enough connections for, 1 Gbit/s. To measure what a link can do
# would take seconds at each rendezvous, and each connection of a long link takes most of a second.
LINK_RATE = 1.25e8
MAX_CONNECTIONS = 8
PIECE_BYTES, MAX_PIECES = 2**19, 16
IDLE_S = 0.2  # after this and a round trip, Linux halves the window of an idle connection
FIRST_WINDOW = 10 * 1448  # bytes: the least window, 10 packets
TCP_INFO_BYTES, MIN_ROUND_TRIP = 152, 148  # the size of the part we read; the place of a number


def send_buffer() -> int:
    """Bytes of the largest send buffer that this system gives a connection."""
    return setting("tcp_wmem", USUAL_BUFFER)


def setting(name: str, usual: int) -> int:
    """A setting of this system for TCP: of several numbers the last, the largest buffer."""
    try:
        return int((LIMITS / name).read_text().split()[-1])
    except (OSError, ValueError, IndexError):
        return usual


def carried(round_trip_s: float, buffer: int = USUAL_BUFFER) -> float:
    """Bytes a second that one connection carries at most."""
    return DATA * buffer / round_trip_s if round_trip_s > 0 else math.inf


def is_far(round_trip_s: float) -> bool:
    """Whether a usual connection carries less than LINK_RATE: above 20 ms."""
    return carried(round_trip_s) < LINK_RATE


def connections_for(round_trip_s: float, buffer: int = USUAL_BUFFER) -> int:
    """How many connections two workers have. One, unless they are far from each other."""
    needed = math.ceil(LINK_RATE / carried(round_trip_s, buffer))
    return max(2 if is_far(round_trip_s) else 1, min(needed, MAX_CONNECTIONS))


def connections_to_each(connections: int, peers: int) -> int:
    """How many of them an all-reduce uses to each of the peers that it sends to at the same time.

    With more, they would together send far more than the link holds, and lose packets.
    """
    return math.ceil(connections / max(1, peers))


def pieces_of(shard_bytes: float) -> int:
    """In how many pieces a shard travels in an all-reduce between distant workers."""
    return max(1, min(int(shard_bytes // PIECE_BYTES), MAX_PIECES))


def halvings(pause_s: np.ndarray | float, round_trip_s: np.ndarray | float) -> np.ndarray:
    """How often Linux has halved the window of connections that were idle for `pause_s`."""
    return np.floor(np.divide(pause_s, IDLE_S + round_trip_s))


def slow_start_s(
    size: float,
    byte_s: np.ndarray | float,
    round_trip_s: np.ndarray | float,
    halved: np.ndarray | float,
    connections: int = 1,
) -> np.ndarray:
    """How much longer `size` bytes take because the window was `halved` so often in a pause.

    The window doubles with each round trip, until it fills the link, which needs `byte_s` for a
    byte. Until then, the link sends for w, 2w, 4w, ... seconds of each round trip R. After k of
    them it is behind by k R - (2^k - 1) w. With h halvings that is R (h - 1 + 2^-h) in the end.
    """
    first_s = np.maximum(round_trip_s * 0.5**halved, connections * FIRST_WINDOW * byte_s)
    first_s = np.maximum(first_s, 1e-15)  # the link may have no latency and no limit
    until_full = np.ceil(np.log2(np.maximum(round_trip_s / first_s, 1)))
    until_sent = np.floor(np.log2(1 + size * byte_s / first_s))
    k = np.minimum(until_full, until_sent)
    return k * round_trip_s - (2**k - 1) * first_s


def round_trip_s(connection: socket.socket) -> float:
    """The shortest time in which an answer has come on a TCP connection; 0 if the system does not
    say. Linux has measured it when the two sides connected."""
    if not hasattr(socket, "TCP_INFO"):
        return 0.0
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO_BYTES)
    if len(info) < TCP_INFO_BYTES:
        return 0.0
    return struct.unpack_from("I", info, MIN_ROUND_TRIP)[0] * 1e-6
