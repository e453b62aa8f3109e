"""What the requests of sites cost, for `decentral plan`. A test compares it with simulated ones."""

import math

from decentral.sites.heartbeats import EVERY_S
from decentral.sites.history import SAVE_EVERY
from decentral.sites.manifests import PIECE
from decentral.sites.rounds import MAX_PAUSE_S

DOLLARS = {"put": 5e-6, "list": 5e-6, "get": 4e-7, "remove": 0.0}
"""Of one request to Amazon S3 (December 2026)."""
IN_ROUND = {"put": 4, "list": 3, "get": 65}
"""Requests of one site in a round of some minutes, beside its pieces. Most look for one file."""


def dollars_for_requests(
    sites: int, seconds: float, rounds: float, numbers: float, has_merger: bool
) -> float:
    """For all sites together, in so many rounds of fragments with so many numbers."""
    pieces = math.ceil(numbers / PIECE)
    waiting = seconds / EVERY_S * (DOLLARS["put"] + DOLLARS["get"])
    waiting += seconds / MAX_PAUSE_S * DOLLARS["get"]
    own = sum(DOLLARS[kind] * count for kind, count in IN_ROUND.items())
    written = sites + has_merger + 2 / SAVE_EVERY
    read = 2 * (sites - 1) if has_merger else sites * (sites - 1)
    of_pieces = pieces * (written * DOLLARS["put"] + read * DOLLARS["get"])
    return sites * waiting + rounds * (sites * own + of_pieces)
