"""The effective number of neighbours of gossip steps and global averages together."""

import pytest

from decentral.topology import build, effective_neighbours
from decentral.topology.theory import effective_neighbours_of_method
from tests.helpers.recipe_by_hand import effective_neighbours_by_hand


@pytest.mark.parametrize(
    ("n", "graph", "period", "gossip_period"),
    [
        (5, None, 1, 1),
        (5, None, 7, 1),
        (5, None, None, 1),
        (7, "star", None, 1),
        (7, "path", 5, 1),
        (7, "path", 8, 3),
        (7, "path", 6, 4),
        (7, "base", 4, 1),
        (7, "base", 15, 2),
        (8, "one_peer_exponential", 6, 1),
    ],
)
@pytest.mark.slow
def test_it_equals_the_settled_covariance(n, graph, period, gossip_period):
    matrices = build(n, graph).matrices if graph else ()
    found = effective_neighbours_of_method(n, matrices, 0.95, period, gossip_period)
    expected = effective_neighbours_by_hand(n, matrices, period, gossip_period)
    assert found == pytest.approx(expected, rel=1e-10)


@pytest.mark.parametrize("graph", ["ring", "star", "one_peer_exponential"])
@pytest.mark.slow
def test_the_estimate_for_many_workers_is_close(graph):
    topology = build(200, graph)
    found = effective_neighbours_of_method(200, topology.matrices, 0.95, None)
    assert found == pytest.approx(effective_neighbours(topology, 0.95), rel=0.1)  # random vectors
