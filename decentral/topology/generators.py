"""The table of topology generators, and the generators that build on another topology.

A generator is a function of the number of workers n and its options. It returns one graph, or a
list of graphs for a time-varying topology. A directed edge (u, v) means that u sends to v. If every
edge has the attribute `mixing`, these are the construction's mixing weights. If no graph exists for
n, the generator raises a UserError that suggests a valid n.

The table in docs/topology.md shows the first line of each generator's docstring.
"""

import itertools
import math
import random
from collections.abc import Callable
from typing import Literal

import networkx as nx

from decentral.config.options import choose
from decentral.errors import UserError
from decentral.topology import graphs, random_graphs, sequences
from decentral.utils.numbers import PositiveInt

Graphs = nx.Graph | list[nx.Graph]


def groups(
    n: int,
    groups: int | None = None,
    between: str = "ring",
    links: Literal["leaders", "everyone"] = "leaders",
    inside: PositiveInt | None = None,
) -> Graphs:
    """Split the workers into fully connected groups, and join the groups with a few links.

    Use it if links inside a machine or rack are much faster than those between them.

    `groups` is the number of groups, by default about sqrt(n). `between` names the static,
    undirected topology that connects the groups. With `links: leaders` only the first workers of
    two neighbouring groups are linked; with `links: everyone` each worker is linked to its
    counterpart in the other group. `inside` is the number of steps inside the groups before each
    step between them; by default every step uses both kinds of links.

    With `links: everyone`, `between: complete` and `inside: 1`, groups of equal size average
    exactly in two steps.
    """
    count = max(1, round(math.sqrt(n))) if groups is None else groups
    if not 1 <= count <= n:
        raise UserError(
            f"there are 1 to n groups, but n is {n} and groups is {count};"
            f" use groups: {min(max(count, 1), n)}",
            key="topology.groups",
        )
    starts = [g * n // count for g in range(count + 1)]
    members = [range(a, b) for a, b in itertools.pairwise(starts)]
    links_inside = sum(len(group) * (len(group) - 1) // 2 for group in members)
    random_graphs.require_links("groups", links_inside, "topology.groups")
    within, across = nx.empty_graph(n), nx.empty_graph(n)
    for group in members:
        within.add_edges_from(itertools.combinations(group, 2))
    for g, h in static(between, count, "topology.between").edges():
        pairs = list(zip(members[g], members[h], strict=False))
        across.add_edges_from(pairs if links == "everyone" else pairs[:1])
    return nx.compose(within, across) if inside is None else [within] * inside + [across]


def random_matchings(
    n: int, graph: str = "complete", rounds: PositiveInt = 32, seed: int = 0
) -> list[nx.Graph]:
    """Pair the workers at random at each step, so that each averages with at most one other.

    Use it for noloco, or to send one message per step. The pairs are neighbours in `graph`, which
    names a static, undirected topology. The sequence repeats after `rounds` steps.

    After the pairwise gossip of Boyd et al., "Randomized gossip algorithms", IEEE Trans. Inf.
    Theory 52 (2006).

    Note:
        On the complete graph with even n, ||E[W'W] - J|| = (n-2) / (2(n-1)).
    """
    random_graphs.require_links("random_matchings", n * rounds, "topology.rounds")
    rng = random.Random(seed)
    edges = None if graph == "complete" else list(static(graph, n, "topology.graph").edges())

    def draw() -> nx.Graph:
        matching = nx.empty_graph(n)
        if edges is None:  # pair up a random permutation, which avoids listing n^2 edges
            order = rng.sample(range(n), n)
            matching.add_edges_from(zip(order[::2], order[1::2], strict=False))
            return matching
        taken: set[int] = set()
        for u, v in rng.sample(edges, len(edges)):
            if u not in taken and v not in taken:
                taken |= {u, v}
                matching.add_edge(u, v)
        return matching

    return random_graphs.connected_sequence(draw, n, rounds, "random_matchings")


GENERATORS: dict[str, Callable[..., Graphs]] = {
    "ring": graphs.ring,
    "path": graphs.path,
    "star": graphs.star,
    "complete": graphs.complete,
    "grid": graphs.grid,
    "torus": graphs.torus,
    "hypercube": graphs.hypercube,
    "exponential": graphs.exponential,
    "one_peer_exponential": sequences.one_peer_exponential,
    "hyper_hypercube": sequences.hyper_hypercube,
    "simple_base": sequences.simple_base,
    "base": sequences.base,
    "tree": graphs.tree,
    "groups": groups,
    "random_regular": random_graphs.random_regular,
    "erdos_renyi": random_graphs.erdos_renyi,
    "small_world": random_graphs.small_world,
    "equi_static": random_graphs.equi_static,
    "equi_dynamic": random_graphs.equi_dynamic,
    "random_matchings": random_matchings,
}


def static(name: str, n: int, key: str) -> nx.Graph:
    """Generate the graph `name` for n workers, which must be static and undirected.

    Raises:
        UserError: for the config key `key`, if the topology is unknown, time-varying or directed.
    """
    graph = choose(GENERATORS, name, key, "topology")(n)
    if isinstance(graph, list) or graph.is_directed():
        raise UserError(
            f"must be a static, undirected topology, but {name} is not; use complete or ring",
            key=key,
        )
    return graph
