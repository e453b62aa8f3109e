"""The table of methods that `decentral methods` and the manual show."""

from pathlib import Path

import pytest

from decentral.algorithms import OUTER, PRESETS, describe
from decentral.core.schedules import Never
from tests.helpers.bare_methods import ALL, bare
from tests.helpers.command_line import call
from tests.helpers.harness import D, N, Quadratic, ring, run


@pytest.mark.parametrize("name", PRESETS)
def test_the_table_says_what_a_method_is(name):
    rule = bare(name).rule if name in ALL else PRESETS[name]().rule
    assert rule.equation
    assert "20" in rule.source  # a year
    assert rule.sends
    assert PRESETS[name].__doc__


def test_the_table_says_that_groups_average_too():
    (row,) = [row for row in describe() if row["name"] == "hierarchical_sgd"]
    assert row["sends"].split("; ") == [
        "all-reduce of D within a group",
        "all-reduce of D at a global average",
    ]


def test_the_table_says_that_tracked_gradients_are_averaged_too():
    (row,) = [row for row in describe() if row["name"] == "gt_pga"]
    assert row["sends"] == "2 D to each neighbour; all-reduce of 2 D at a global average"
    replica = run(PRESETS["gt_pga"](period=1), Quadratic(), 1, ring())
    assert replica.comm.bytes_sent == 2 * (N - 1) * 2 * D * 8  # of the ring all-reduce, float64


def test_tables_of_parts_are_complete():
    assert isinstance(PRESETS["gossip_sgd"]().schedule, Never)
    assert set(OUTER) == {"slowmo", "diloco", "isoloco"}


def test_the_page_of_methods_is_the_table(capsys):
    page = call(capsys, "methods", "--markdown")
    assert page == (Path(__file__).parents[2] / "docs/methods.md").read_text()
    assert all(f"## {name}\n" in page for name in PRESETS)


def test_no_line_of_the_page_ends_inside_an_equation(capsys):
    """Markdown would start a new bullet at a line that continues with a minus sign."""
    lines = call(capsys, "methods", "--markdown").splitlines()
    assert [line for line in lines if line.count("`") % 2] == []
    assert [line for line in lines if line.startswith(("  -", "  +"))] == []


def test_gt_pga_cites_its_own_paper():
    sources = {row["name"]: row["source"] for row in describe()}
    assert sources["gt_pga"] == "Feng and Jiang 2024, arXiv 2403.11293"
