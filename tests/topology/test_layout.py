"""Pictures of topologies: names can be read, and links end at their workers."""

from itertools import combinations
from pathlib import Path

import numpy as np
import pytest

from decentral import topology as topologies
from decentral.topology.draw import picture
from decentral.topology.layout import positions, spread_out

MAPS = Path(__file__).parents[2] / "topologies"


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["wan12", *(pytest.param(name, marks=pytest.mark.system) for name in ("abilene", "nsfnet"))],
)
def test_names_do_not_overlap_and_no_link_runs_through_others(name):
    topology = topologies.build(None, None, str(MAPS / f"{name}.gml"))
    n, places = topology.n, positions(topology)
    places = (places - places.min(axis=0)) * 400 / np.ptp(places[:, 0]) + 100
    boxes, below = np.tile((60.0, 30.0), (n, 1)), np.array([0, 6.0])
    links = list(topology.graphs[0].edges)

    def faults(middles):
        close = [(i, j) for i, j in combinations(range(n), 2) if is_in(middles[i] - middles[j])]
        crossed = [
            (i, link)
            for link in links
            for i in set(range(n)) - set(link)
            for point in np.linspace(middles[link[0]] - below, middles[link[1]] - below, 200)
            if is_in(2 * (point - middles[i]))
        ]
        return close + crossed

    def is_in(difference):
        return (np.abs(difference) < 0.95 * boxes[0]).all()  # a little overlap may remain

    assert faults(places + below)
    assert faults(spread_out(places, boxes, below[1], links, 600) + below) == []


def test_workers_that_have_room_stay_where_they_are():
    places = np.array([(10.0, 0.0), (110.0, 0.0), (60.0, 80.0)])
    moved = spread_out(places, np.full((3, 2), 20.0), 0, [(0, 1), (1, 2)], 200)
    np.testing.assert_array_equal(moved, places)


def test_a_link_that_goes_one_way_has_an_arrow_that_ends_outside_the_worker():
    drawn = picture(topologies.build(4, "exponential"))
    # i -> i+1 one way; i -> i+2 is there and back, one line.
    arrows = [link for link in drawn.links if link.arrow]
    assert len(arrows) == 4
    assert len(drawn.links) == 6
    places = np.array([(worker.x, worker.y) for worker in drawn.workers])
    for link in arrows:
        starts = np.hypot(*(places - (link.x1, link.y1)).T)
        ends = np.hypot(*(places - (link.x2, link.y2)).T)
        i, j = int(starts.argmin()), int(ends.argmin())
        assert j == (i + 1) % 4
        assert starts[i] == pytest.approx(0)
        assert ends[j] == pytest.approx(drawn.workers[j].radius)


def test_a_crowded_ring_is_a_circle():
    places = np.array([(w.x, w.y) for w in picture(topologies.build(64, "ring")).workers])
    assert np.ptp(np.linalg.norm(places - places.mean(axis=0), axis=1)) < 1e-6
