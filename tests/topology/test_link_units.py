"""Latencies and bandwidths are converted or reported in the same way for every format."""

import networkx as nx
import pytest

import decentral
from decentral.topology import read
from decentral.topology.link_units import UNITS

WRITERS = {
    "gml": nx.write_gml,
    "graphml": nx.write_graphml,
    "gexf": nx.write_gexf,
    "edgelist": nx.write_edgelist,
    "csv": lambda graph, file: nx.to_pandas_edgelist(graph).to_csv(file, index=False),
}


def ring(folder, suffix, **attributes):
    graph = nx.Graph()
    nx.add_cycle(graph, range(4), **attributes)
    WRITERS[suffix](graph, folder / f"ring.{suffix}")
    return str(folder / f"ring.{suffix}")


@pytest.mark.parametrize("suffix", WRITERS)
def test_other_units_are_converted(tmp_path, suffix):
    graph = read(ring(tmp_path, suffix, Latency_us=500, latency_std=3, bandwidth_mbps=10))
    assert graph.edges[0, 1].items() >= {("latency_ms", 0.5), ("bandwidth_gbps", 0.01)}
    assert "unknown_columns" not in graph.graph


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "value"), [("latency", 5), ("bandwidth_MBps", 5), ("bandwidth", "10 Gbit/s")]
)
@pytest.mark.parametrize("suffix", WRITERS)
def test_a_network_without_a_known_unit_is_refused(quick, tmp_path, suffix, name, value):
    with pytest.raises(decentral.UserError, match=f"in these units, but have {name[:7]}"):
        decentral.run(quick, **{"network.file": ring(tmp_path, suffix, **{name: value})})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("suffix", "known", "other", "warns"),
    [
        *((suffix, {"latency_ms": 20}, {"bandwidth_class": "fibre"}, False) for suffix in WRITERS),
        ("csv", {}, {"kind": "fibre"}, False),
        ("graphml", {"bandwidth_gbps": 2}, {"latency_sensitive": True}, False),
        ("gml", {"latency_ms": 20}, {"bandwidth": "high"}, False),
        ("gml", {"latency_ms": 20}, {"bandwidth_class": 2}, True),
        ("gml", {"bandwidth_gbps": 2}, {"latency_std": 0.5}, True),
    ],
)
def test_other_attributes_do_not_change_the_time(quick, tmp_path, suffix, known, other, warns):
    def summary_with(attributes):
        network = {"file": ring(tmp_path, suffix, **attributes), "compute_ms": 1}
        return decentral.run(quick, steps=2, network=network).summary

    summary = summary_with(known | other)
    assert summary["final"]["sim_time_s"] == summary_with(known)["final"]["sim_time_s"]
    assert any(name in str(summary.get("warnings")) for name in other) == warns


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "suffix", "name"),
    [("topology", "gml", "latency"), ("topology", "csv", "latency"), ("network", "gml", "delay")],
)
def test_other_unused_numbers_get_a_warning(quick, tmp_path, key, suffix, name):
    config = quick | {key: {"file": ring(tmp_path, suffix, **{name: 5})}}
    summary = decentral.run(config, steps=1, **{"network.compute_ms": 1}).summary
    assert any(name in each and "bandwidth_gbps" in each for each in summary["warnings"])


@pytest.mark.slow
def test_a_stored_run_with_an_unknown_unit_resumes_with_a_warning(small, tmp_path):
    decentral.run(small, steps=5, out=tmp_path / "run")
    changes = {"steps": 6, "network.file": ring(tmp_path, "gml", latency=5)}
    summary = decentral.resume(tmp_path / "run", **changes).summary
    assert any("but have latency" in each for each in summary["warnings"])


@pytest.mark.parametrize("suffix", ["csv", "graphml"])
@pytest.mark.parametrize("cell", ["<1", "n/a"])
@pytest.mark.parametrize("name", UNITS)
def test_a_cell_that_is_no_number_is_refused_in_every_unit(tmp_path, suffix, cell, name):
    with pytest.raises(decentral.UserError, match=f"{name} must be a number .* it is '{cell}'"):
        read(ring(tmp_path, suffix, **{name: cell}))
