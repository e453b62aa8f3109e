"""Graphs and mixing weights: which workers average with each other. The entry point is `build`.

generators.py and files.py give graphs, weights.py their mixing matrices, and check.py verifies
them. spectrum.py and theory.py compute how fast a topology mixes, and timing/ how long that takes.
"""

from pathlib import Path
from typing import Any

import networkx as nx

from decentral.config.options import call, choose
from decentral.config.schema import MAX_WORKERS
from decentral.config.shipped import shipped_graph
from decentral.core.topology import Topology
from decentral.errors import UserError
from decentral.topology.check import check, require, require_damped
from decentral.topology.description import describe
from decentral.topology.draw import plot
from decentral.topology.files import READERS, nodes_in_words, read
from decentral.topology.generators import GENERATORS
from decentral.topology.own import own_graphs
from decentral.topology.repair import repair
from decentral.topology.theory import (
    beta,
    beta_random,
    better_rate,
    c_beta,
    d_beta,
    effective_neighbours,
    momentum_growth,
    transient_steps,
)
from decentral.topology.weights import WEIGHTS, default_weights


def build(
    n: int | None = None,
    name: str | None = None,
    file: str | Path | None = None,
    weights: str | None = None,
    **options: Any,
) -> Topology:
    """Build a topology and its mixing weights from a generator or a graph file.

    Args:
        n: the number of workers. It may be omitted for a graph file, whose nodes are the workers.
        name: a key of `GENERATORS`, your own generator as `module:function`, or a graph that ships
            with decentral, such as `abilene`.
        file: the path of a graph file, as an alternative to `name`; see `read`.
        weights: a key of `WEIGHTS`. The default is `own` if all edges have mixing weights,
            otherwise `metropolis` on undirected graphs and `uniform` on directed graphs.
        **options: the arguments of the generator.

    Returns:
        The topology, with one graph and one mixing matrix for each step of its period.

    Raises:
        UserError: if both or neither of `name` and `file` are given, if an option is invalid, or if
            the result is not a connected graph of `n` workers.
    """
    if (name is None) == (file is None):
        raise UserError(
            f"a topology needs a name or a file, but got {'neither' if name is None else 'both'};"
            f" use name: ring (or {', '.join(GENERATORS)}), or file: PATH",
            key="topology",
        )
    if n is not None and not 1 <= n <= MAX_WORKERS:
        raise UserError(
            f"a topology needs at least one worker and at most {MAX_WORKERS}, but n is {n}",
            key="workers",
        )
    if name is not None and name not in GENERATORS:
        file = shipped_graph(name)
        if file is None and Path(name).suffix.lower() in READERS:
            raise UserError(f"for a graph file, use topology.file={name}", key="topology")
    if file is not None:
        graphs = [_from_file(file, n, options)]
        name = Path(file).name
    else:
        assert name is not None
        graphs = _generate(name, n, options)
    weights = weights or default_weights(graphs)
    rule = choose(WEIGHTS, weights, "topology.weights", "rule for weights")
    topology = Topology(name, tuple(graphs), tuple(map(rule, graphs)), weights)
    check(topology)
    return topology


def name_or_file(source: str) -> dict[str, str]:
    """Return the argument of `build`, or the config section, for a topology on the command line."""
    return {"file" if "." in source or "/" in source else "name": source}


def _from_file(file: str | Path, n: int | None, options: dict[str, Any]) -> nx.Graph:
    """Read a graph file, and check that it has `n` nodes. Its only option is `both_ways`."""
    options = dict(options)
    if not isinstance(both_ways := options.pop("both_ways", False), bool):
        raise UserError(f"must be true or false; got {both_ways!r:.80}", "topology.both_ways")
    if options:
        raise UserError(
            f"a topology file takes no options except both_ways, but got {', '.join(options)};"
            " remove them",
            key=f"topology.{next(iter(options))}",
        )
    graph = read(file, workers=n, both_ways=both_ways)
    if n not in (None, len(graph)):
        raise UserError(
            f"topology file {Path(file).name} has {len(graph)} nodes, but workers is {n}; "
            f"set workers: {len(graph)}, or correct the file. {nodes_in_words(graph)}",
            key="workers",
        )
    return graph


def _generate(name: str, n: int | None, options: dict[str, Any]) -> list[nx.Graph]:
    """Call the built-in or user-defined generator `name`, and return its list of graphs."""
    if n is None:
        raise UserError(f"topology {name} needs a number of workers; set workers", key="workers")
    if ":" in name:  # the user's own function
        from decentral.config.user_code import call_named  # imports torch, which takes seconds

        return own_graphs(call_named(GENERATORS, name, options, "topology", (), n=n), n, name)
    graphs = call(GENERATORS, name, options, "topology", "topology", n=n)
    return graphs if isinstance(graphs, list) else [graphs]
