"""Estimates the price of the sites' storage requests, for `decentral plan`.

A test compares the estimate with the requests of simulated sites.
"""

import math

from decentral.sites.heartbeats import EVERY_S
from decentral.sites.history import SAVE_EVERY
from decentral.sites.manifests import PIECE
from decentral.sites.rounds import MAX_PAUSE_S

DOLLARS = {"put": 5e-6, "list": 5e-6, "get": 4e-7, "remove": 0.0}
"""The price of one request to Amazon S3 (December 2026)."""
IN_ROUND = {"put": 4, "list": 3, "get": 65}
"""A site's requests in a round of a few minutes, excluding pieces. Most poll for one file."""


def dollars_for_requests(
    sites: int, seconds: float, rounds: float, numbers: float, has_merger: bool
) -> float:
    """Estimate the price in dollars of the storage requests of all sites.

    `rounds` is the total over all fragments, and `numbers` the number of elements in a fragment.
    `has_merger` means that one site uploads the mean for the other sites.
    """
    pieces = math.ceil(numbers / PIECE)
    waiting = seconds / EVERY_S * (DOLLARS["put"] + DOLLARS["get"])
    waiting += seconds / MAX_PAUSE_S * DOLLARS["get"]
    per_site = sum(DOLLARS[kind] * count for kind, count in IN_ROUND.items())
    written = sites + has_merger + 2 / SAVE_EVERY
    read = 2 * (sites - 1) if has_merger else sites * (sites - 1)
    for_pieces = pieces * (written * DOLLARS["put"] + read * DOLLARS["get"])
    return sites * waiting + rounds * (sites * per_site + for_pieces)
