"""Where workers are in the picture of a topology."""

import math
from collections.abc import Sequence

import networkx as nx
import numpy as np

from decentral.errors import UserError
from decentral.topology.core import Topology

ON_A_CIRCLE = {
    *("ring", "complete", "exponential", "one_peer_exponential", "small_world"),
    *("equi_static", "equi_dynamic", "random_matchings", "base", "simple_base", "hyper_hypercube"),
}
SMALL = 64  # workers of a picture in which boxes get room
TALLEST, LOWEST, MARGIN = 640.0, 260.0, 52.0  # of a picture, in pixels
ROUNDS = 400
MAX_LINKS = 3  # for each worker; with more, some link runs through everything
STEP = 0.25  # part of an overlap that a round removes


def place(
    topology: Topology, boxes: np.ndarray, below: float, width: float
) -> tuple[np.ndarray, float]:
    """The places of workers in pixels from the top left, [n, 2], and the height of the picture.

    boxes  width and height of what is drawn at each worker, such as its name, [n, 2]
    below  how far the middle of a box is below its worker

    Raises UserError if workers of a graph file are too far apart.
    """
    found = positions(topology)
    if not np.isfinite(found).all() or np.abs(found).max() > 1e9:
        raise UserError("its workers are too far apart")
    spread = np.maximum(np.ptp(found, axis=0), 1e-6)  # workers may be on a line
    factor = min((np.array([width, TALLEST]) - 2 * MARGIN) / spread)
    places = width / 2 + (found - (found.min(axis=0) + found.max(axis=0)) / 2) * (factor, -factor)
    if len(places) <= SMALL:
        places = spread_out(places, boxes, below, list(_union(topology).edges), width)
    low, high = places[:, 1].min(), places[:, 1].max()
    height = max(LOWEST, high - low + 2 * MARGIN)
    places[:, 1] += (height - high - low) / 2
    return places, float(height)


def positions(topology: Topology) -> np.ndarray:
    """The place of each worker, [n, 2], with the second axis up. It is from the attributes `lat`
    and `lon` or `x` and `y` if the nodes have them."""
    n, nodes = topology.n, topology.graphs[0].nodes
    for across, up in (("lon", "lat"), ("x", "y")):
        found = [(nodes[i].get(across), nodes[i].get(up)) for i in range(n)]
        if all(isinstance(value, int | float) for pair in found for value in pair):
            placed = np.array(found, float)
            if up == "lat":  # a degree of longitude is shorter than one of latitude
                placed[:, 0] *= math.cos(math.radians(placed[:, 1].mean()))
            return placed
    if topology.name in ON_A_CIRCLE:  # worker 0 at the top, clockwise
        angles = 2 * np.pi * np.arange(n) / n
        return np.stack([np.sin(angles), np.cos(angles)], axis=1)
    union = _union(topology)
    if n > 200:
        found = nx.spring_layout(union, seed=0)
    else:
        start = nx.spectral_layout(union)  # from its default, a circle, a grid comes out folded
        jitter = 0.01 * np.random.default_rng(0).standard_normal((n, 2))
        found = nx.kamada_kawai_layout(union, pos={i: start[i] + jitter[i] for i in union})
    return np.array([found[i] for i in range(n)])


def _union(topology: Topology) -> nx.Graph:
    """The links of all graphs, without their weights."""
    union = nx.Graph()
    union.add_nodes_from(range(topology.n))
    union.add_edges_from(edge for graph in topology.graphs for edge in graph.edges)
    return union


def spread_out(
    places: np.ndarray,
    boxes: np.ndarray,
    below: float,
    links: Sequence[tuple[int, int]],
    width: float,
) -> np.ndarray:
    """Move workers until their boxes do not overlap, and no link runs through the box of a third
    worker. In a crowded picture some overlaps may remain.

    The arguments are those of `place`. Horizontal places stay between 0 and `width`.
    """
    places = places.astype(float)
    one, other = np.triu_indices(len(places), 1)
    ends = np.array(links if len(links) <= MAX_LINKS * len(places) else [], int).reshape(-1, 2)
    room = (boxes[one] + boxes[other]) / 2
    for _ in range(ROUNDS):
        between = places[other] - places[one]
        overlap = room - np.abs(between)
        overlaps = (overlap > 0).all(axis=1, keepdims=True)
        is_shorter = overlap == overlap.min(axis=1, keepdims=True)  # move the shorter way
        push = np.where(is_shorter & overlaps, STEP * overlap, 0) * np.sign(between + 1e-9)
        moves = _away_from_links(places, places + np.array([0, below]), boxes, ends)
        np.add.at(moves, one, -push)
        np.add.at(moves, other, push)
        if np.abs(moves).max() < 0.01:
            break
        places += moves
        places[:, 0] = places[:, 0].clip(boxes[:, 0] / 2, width - boxes[:, 0] / 2)
    return places


def _away_from_links(
    places: np.ndarray, middles: np.ndarray, boxes: np.ndarray, ends: np.ndarray
) -> np.ndarray:
    """How to move workers, and links that run through their boxes, away from each other, [n, 2]."""
    u, v = ends.T
    along = places[v] - places[u]  # [links, 2]
    length = np.hypot(*along.T).clip(1e-9)[:, None]
    normal = np.stack([-along[:, 1], along[:, 0]], axis=1) / length
    from_u = middles - places[u][:, None]  # [links, n, 2]
    distance = np.einsum("lnd,ld->ln", from_u, normal)
    share = np.einsum("lnd,ld->ln", from_u, along) / length**2  # of the way from u to v
    lack = np.abs(normal) @ boxes.T / 2 - np.abs(distance)
    lack[(share < 0) | (share > 1) | (lack < 0)] = 0
    links = np.arange(len(ends))
    lack[links, u] = lack[links, v] = 0
    push = STEP * (lack * np.where(distance < 0, -1, 1))[..., None] * normal[:, None]
    moves = push.sum(axis=0)
    for end in (u, v):
        np.add.at(moves, end, -push.sum(axis=1) / 2)
    return moves
