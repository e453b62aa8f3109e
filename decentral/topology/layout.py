"""Computes the positions of the workers in the picture of a topology."""

import math
from collections.abc import Sequence

import networkx as nx
import numpy as np

from decentral.core.topology import Topology
from decentral.errors import UserError
from decentral.topology.facts import union_of

ON_A_CIRCLE = {
    *("ring", "complete", "exponential", "one_peer_exponential", "small_world"),
    *("equi_static", "equi_dynamic", "random_matchings", "base", "simple_base", "hyper_hypercube"),
}
MAX_SPREAD_WORKERS = 64  # overlaps are removed only up to this number of workers
MIN_HEIGHT, MAX_HEIGHT = 260.0, 640.0  # of a picture, in pixels
MARGIN = 52.0  # pixels
MAX_ROUNDS = 400
MAX_LINKS_PER_WORKER = 3  # in denser graphs, links cannot be kept clear of the workers
STEP = 0.25  # the fraction of an overlap that one round removes


def place(
    topology: Topology, boxes: np.ndarray, below: float, width: float
) -> tuple[np.ndarray, float]:
    """Position the workers in a picture of the given width.

    Args:
        topology: the topology to lay out.
        boxes: the width and height of what is drawn at each worker, including its name, [n, 2].
        below: the distance from a worker down to the centre of its box.
        width: the width of the picture, in pixels.

    Returns:
        The positions in pixels from the top left, [n, 2], and the height of the picture.

    Raises:
        UserError: if the coordinates in a graph file are too far apart.
    """
    points = positions(topology)
    if not np.isfinite(points).all() or np.abs(points).max() > 1e9:
        raise UserError("its workers are too far apart")
    spread = np.maximum(np.ptp(points, axis=0), 1e-6)  # workers may be on a line
    factor = min((np.array([width, MAX_HEIGHT]) - 2 * MARGIN) / spread)
    places = width / 2 + (points - (points.min(axis=0) + points.max(axis=0)) / 2) * (
        factor,
        -factor,
    )
    # Moving workers would only distort a circle, on which they are evenly spaced already.
    if len(places) <= MAX_SPREAD_WORKERS and (topology.name not in ON_A_CIRCLE or below):
        places = spread_out(places, boxes, below, list(union_of(topology.graphs).edges), width)
    low, high = places[:, 1].min(), places[:, 1].max()
    height = max(MIN_HEIGHT, high - low + 2 * MARGIN)
    places[:, 1] += (height - high - low) / 2
    return places, float(height)


def positions(topology: Topology) -> np.ndarray:
    """Return unscaled coordinates for each worker, [n, 2], with the second axis pointing up.

    They come from the node attributes `lat` and `lon`, or `x` and `y`, if all nodes have them.
    """
    n, nodes = topology.n, topology.graphs[0].nodes
    for across, up in (("lon", "lat"), ("x", "y")):
        points = [(nodes[i].get(across), nodes[i].get(up)) for i in range(n)]
        if all(isinstance(value, int | float) for pair in points for value in pair):
            placed = np.array(points, float)
            if up == "lat":  # a degree of longitude is shorter than one of latitude
                placed[:, 0] *= math.cos(math.radians(placed[:, 1].mean()))
            return placed
    if topology.name in ON_A_CIRCLE:  # worker 0 at the top, clockwise
        angles = 2 * np.pi * np.arange(n) / n
        return np.stack([np.sin(angles), np.cos(angles)], axis=1)
    union = union_of(topology.graphs)
    if n > 200:
        points = nx.spring_layout(union, seed=0)
    else:
        start = nx.spectral_layout(union)  # from its default, a circle, a grid comes out folded
        jitter = 0.01 * np.random.default_rng(0).standard_normal((n, 2))
        points = nx.kamada_kawai_layout(union, pos={i: start[i] + jitter[i] for i in union})
    return np.array([points[i] for i in range(n)])


def spread_out(
    places: np.ndarray,
    boxes: np.ndarray,
    below: float,
    links: Sequence[tuple[int, int]],
    width: float,
) -> np.ndarray:
    """Move the workers in a picture until their boxes overlap neither each other nor a link.

    Returns the new positions, [n, 2]. In a crowded picture some overlaps may remain.

    Args:
        places: the initial positions in pixels, [n, 2].
        boxes: the width and height of what is drawn at each worker, [n, 2].
        below: the distance from a worker down to the centre of its box.
        links: the pairs of workers that are linked.
        width: the width of the picture, which the workers stay within.
    """
    places = places.astype(float)
    one, other = np.triu_indices(len(places), 1)
    ends = np.array(links if len(links) <= MAX_LINKS_PER_WORKER * len(places) else [], int).reshape(
        -1, 2
    )
    room = (boxes[one] + boxes[other]) / 2
    for _ in range(MAX_ROUNDS):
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
    """Return displacements [n, 2] that move workers' boxes off the links that cross them.

    `places`, `middles` and `boxes` are the workers' positions, box centres and box sizes, each [n,
    2]. `ends` holds the two workers of each link, [links, 2].
    """
    u, v = ends.T
    along = places[v] - places[u]  # [links, 2]
    length = np.hypot(*along.T).clip(1e-9)[:, None]
    normal = np.stack([-along[:, 1], along[:, 0]], axis=1) / length
    from_u = middles - places[u][:, None]  # [links, n, 2]
    distance = np.einsum("lnd,ld->ln", from_u, normal)
    share = np.einsum("lnd,ld->ln", from_u, along) / length**2  # of the way from u to v
    overlap = np.abs(normal) @ boxes.T / 2 - np.abs(distance)
    overlap[(share < 0) | (share > 1) | (overlap < 0)] = 0
    links = np.arange(len(ends))
    overlap[links, u] = overlap[links, v] = 0
    push = STEP * (overlap * np.where(distance < 0, -1, 1))[..., None] * normal[:, None]
    moves = push.sum(axis=0)
    for end in (u, v):
        np.add.at(moves, end, -push.sum(axis=1) / 2)
    return moves
