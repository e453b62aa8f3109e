"""A model of TCP on long links, and the choices that follow from it, for transport and clock.

One TCP connection carries at most one send buffer per round trip: about 200 Mbit/s at 100 ms,
however fast the link is. So distant workers open several connections to each other.
"""

import math
from collections.abc import Collection

import numpy as np

USUAL_BUFFER = 4 * 2**20  # bytes, on most Linux systems
PAYLOAD_SHARE = 0.6  # of a send buffer, measured; the rest is the kernel's overhead
# Workers open enough connections for this rate, 1 Gbit/s in bytes per second. Measuring the actual
# rate would take seconds at each rendezvous, and each connection takes most of a second to open.
LINK_RATE = 1.25e8
MAX_CONNECTIONS = 8
# gloo's ring all-reduce is used while the latencies of its 2 (n-1) hops add up to at most this.
MAX_RING_LATENCY_S = 2e-3
MAX_DISTANCE_RATIO = 4  # of the longest to the shortest round trip, for direct messages
# In the pipelined all-reduce, each shard travels in pieces.
SHARD_PIECE_BYTES = 2**19  # the minimum size of a piece
MAX_SHARD_PIECES = 16
IDLE_S = 0.2  # after this and a round trip, Linux halves the window of an idle connection
FIRST_WINDOW = 10 * 1448  # bytes of the initial congestion window, 10 packets


def carried(round_trip_s: float, buffer: int = USUAL_BUFFER) -> float:
    """Return the maximum throughput of one TCP connection, in bytes per second.

    `buffer` is the size of the connection's send buffer, in bytes.
    """
    return PAYLOAD_SHARE * buffer / round_trip_s if round_trip_s > 0 else math.inf


def is_far(round_trip_s: float) -> bool:
    """Return whether a round trip is so long (over 20 ms) that TCP stays below 1 Gbit/s."""
    return carried(round_trip_s) < LINK_RATE


def needs_pipeline(round_trip_s: float, n: int) -> bool:
    """Return whether `n` workers with this round trip use the pipelined all-reduce."""
    return (n - 1) * round_trip_s > MAX_RING_LATENCY_S


def needs_ring(round_trips_s: Collection[float]) -> bool:
    """Return whether the pipelined all-reduce goes around a ring instead of sending directly.

    Direct messages take only one round trip. But if some workers are much nearer to each other than
    the rest, a ring sends far less over the long links.

    Args:
        round_trips_s: The round trips between pairs of workers, or only the extremes.
    """
    if all(map(is_far, round_trips_s)):
        return False
    return max(round_trips_s) > MAX_DISTANCE_RATIO * min(round_trips_s)


def tcp_byte_s(round_trip_s: float, peers: int = 1) -> float:
    """Return TCP's minimum seconds per byte to each of `peers` that are served at once.

    Further connections count only up to `LINK_RATE`, which is what `connections_for` guarantees.
    """
    one = carried(round_trip_s)
    return 1 / max(one, min(LINK_RATE, MAX_CONNECTIONS * one) / peers)


def connections_for(round_trip_s: float, buffer: int = USUAL_BUFFER) -> int:
    """Return the number of TCP connections that two workers need to reach 1 Gbit/s.

    `buffer` is the size of a TCP send buffer, in bytes. The result is at most MAX_CONNECTIONS.
    """
    needed = math.ceil(LINK_RATE / carried(round_trip_s, buffer))
    return max(2 if is_far(round_trip_s) else 1, min(needed, MAX_CONNECTIONS))


def connections_to_each(connections: int, peers: int) -> int:
    """Return how many of a pair's `connections` to use when sending to `peers` peers at once.

    Using all of them for every peer would overload the link and lose packets.
    """
    return math.ceil(connections / max(1, peers))


def pieces_of(shard_bytes: float) -> int:
    """Return the number of pieces in which the pipelined all-reduce sends a shard."""
    return max(1, min(int(shard_bytes // SHARD_PIECE_BYTES), MAX_SHARD_PIECES))


def halvings(pause_s: np.ndarray | float, round_trip_s: np.ndarray | float) -> np.ndarray:
    """Return how often Linux halves the congestion window of a connection idle for `pause_s`."""
    return np.floor(np.divide(pause_s, IDLE_S + round_trip_s))


def slow_start_s(
    size: float,
    byte_s: np.ndarray | float,
    round_trip_s: np.ndarray | float,
    halved: np.ndarray | float,
    connections: int = 1,
) -> np.ndarray:
    """Return the extra seconds that TCP slow start adds to a transfer after a pause.

    The congestion window doubles with each round trip R until it fills the link. Until then, the
    link is busy for only w, 2w, 4w, ... seconds of each round trip. So the delay after k round
    trips is k R - (2^k - 1) w. For a window halved h times, it is at most R (h - 1 + 2^-h).

    Args:
        size: Bytes to send.
        byte_s: Seconds per byte on the link.
        round_trip_s: The round trip R.
        halved: How often the pause has halved the window, h.
        connections: Number of parallel connections.
    """
    first_s = np.maximum(round_trip_s * 0.5**halved, connections * FIRST_WINDOW * byte_s)
    first_s = np.maximum(first_s, 1e-15)  # the link may have no latency and no limit
    until_full = np.ceil(np.log2(np.maximum(round_trip_s / first_s, 1)))
    until_sent = np.floor(np.log2(1 + size * byte_s / first_s))
    k = np.minimum(until_full, until_sent)
    return k * round_trip_s - (2**k - 1) * first_s
