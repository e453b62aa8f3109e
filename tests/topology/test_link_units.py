"""Latencies and bandwidths are converted or reported in the same way for every format."""

import networkx as nx
import pytest

import decentral
from decentral.topology import read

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
@pytest.mark.parametrize("name", ["latency", "bandwidth_MBps"])
@pytest.mark.parametrize("suffix", WRITERS)
def test_a_network_without_a_known_unit_is_refused(quick, tmp_path, suffix, name):
    with pytest.raises(decentral.UserError, match=f"in these units, but have {name[:7]}"):
        decentral.run(quick, **{"network.file": ring(tmp_path, suffix, **{name: 5})})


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
