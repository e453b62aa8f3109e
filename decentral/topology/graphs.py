"""Generators of static topologies. Each is a function of the number of workers and options."""

import math

import networkx as nx

from decentral.errors import UserError
from decentral.topology.random_graphs import require_links
from decentral.topology.sequences import log2_ceil, shifts
from decentral.utils.numbers import PositiveInt


def ring(n: int) -> nx.Graph:
    """Connect the workers in a cycle, so that each has two neighbours.

    A ring sends little data, but mixes slowly with many workers.
    """
    return nx.cycle_graph(n) if n > 2 else nx.path_graph(n)


def path(n: int) -> nx.Graph:
    """Connect the workers in a line: a ring without one of its links.

    Use it for machines that are cabled in a chain.
    """
    return nx.path_graph(n)


def star(n: int) -> nx.Graph:
    """Connect worker 0 to all other workers. The link of worker 0 is the bottleneck."""
    return nx.star_graph(n - 1)


def complete(n: int) -> nx.Graph:
    """Connect all pairs of workers, so that each step computes the global average.

    An all-reduce computes the same average with less traffic.
    """
    require_links("complete", n * (n - 1) // 2, "topology.name")
    return nx.complete_graph(n)


def grid(n: int, rows: int | None = None) -> nx.Graph:
    """Arrange the workers in a rectangle, with links to the left, right, above and below.

    Use it if the machines are cabled this way; otherwise a torus mixes faster.

    `rows` is the number of rows; by default the grid is as close to a square as n allows. Worker i
    is in row i // columns and column i % columns.
    """
    rows, columns = _rectangle("grid", n, rows)
    graph = nx.convert_node_labels_to_integers(nx.grid_2d_graph(rows, columns))
    for i, data in graph.nodes(data=True):  # coordinates for drawing, with row 0 at the top
        data.update(x=i % columns, y=-(i // columns))
    return graph


def torus(n: int, rows: int | None = None) -> nx.Graph:
    """Arrange the workers in a grid that wraps around, so that each has four neighbours.

    A torus mixes faster than a ring and sends twice as many messages. With fewer than three rows or
    columns, workers have fewer neighbours.
    """
    rows, columns = _rectangle("torus", n, rows)
    wraps = (rows > 2, columns > 2)
    lattice = nx.grid_2d_graph(rows, columns, periodic=wraps)  # pyright: ignore
    return nx.convert_node_labels_to_integers(lattice)


def hypercube(n: int) -> nx.Graph:
    """Connect workers whose binary numbers differ in one bit. n must be a power of two.

    A hypercube mixes fast, with log2 n neighbours per worker.
    """
    dimension = n.bit_length() - 1
    if n != 2**dimension:
        raise UserError(
            f"hypercube needs a power of two, but n is {n};"
            f" use workers: {2**dimension} or {2 ** (dimension + 1)}",
            key="workers",
        )
    graph = nx.empty_graph(n)
    graph.add_edges_from((i, i ^ 1 << t) for i in range(n) for t in range(dimension))
    return graph


def exponential(n: int) -> nx.DiGraph:
    """Let each worker send to the workers 1, 2, 4, 8, ... positions ahead, at every step.

    It mixes fast for any number of workers, with about log2 n messages per worker. Ying et al.
    2021, arXiv 2110.13363.

    Note:
        Worker i sends to i + 2^t mod n for every t = 0 .. ceil(log2 n) - 1.
    """
    return shifts(n, [2**t for t in range(log2_ceil(n))])


def tree(n: int, branching: PositiveInt = 2) -> nx.Graph:
    """Connect the workers in a balanced tree with root 0 and `branching` children per worker.

    Use it for relay_sgd, or if the network is a tree.
    """
    graph = nx.empty_graph(n)
    graph.add_edges_from(((i - 1) // branching, i) for i in range(1, n))
    return graph


def _rectangle(name: str, n: int, rows: int | None) -> tuple[int, int]:
    """Factor n into (rows, columns). Both are at least 2, unless n is 1 or `rows` is given."""
    if rows is not None:
        if rows < 1 or n % rows:
            divisors = ", ".join(str(d) for d in range(1, n + 1) if n % d == 0)
            raise UserError(
                f"must divide n, but n is {n} and rows is {rows}; use one of {divisors}",
                key="topology.rows",
            )
        return rows, n // rows
    if n > 1 and _default_rows(n) == 1:
        below = next(m for m in range(n - 1, 0, -1) if m == 1 or _default_rows(m) > 1)
        above = next(m for m in range(n + 1, 2 * n + 1) if _default_rows(m) > 1)
        raise UserError(
            f"{name} needs n = rows x columns with both at least 2, but n is {n}; "
            f"use workers: {below} or {above}, or rows: 1",
            key="workers",
        )
    return _default_rows(n), n // _default_rows(n)


def _default_rows(n: int) -> int:
    """Return the largest divisor of n that is at most its square root."""
    return next(d for d in range(math.isqrt(n), 0, -1) if n % d == 0)
