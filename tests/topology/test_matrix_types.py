"""A mixing matrix may have any usual type, and a negative weight is named as such."""

import networkx as nx
import numpy as np
import pytest
import scipy.sparse
import torch

from decentral import UserError, topology
from decentral.config.objects import name_of
from decentral.config.reading import load
from decentral.topology.own import own_graphs
from decentral.utils.messages import muted

RING = (nx.to_numpy_array(nx.cycle_graph(5)) + 2 * np.eye(5)) / 4
TYPES = {
    "todense": lambda W: scipy.sparse.csr_matrix(W).todense(),
    "csr_matrix": scipy.sparse.csr_matrix,
    "coo_array": scipy.sparse.coo_array,
    "parameter": lambda W: torch.nn.Parameter(torch.tensor(W, dtype=torch.bfloat16)),
    "sparse tensor": lambda W: torch.tensor(W).to_sparse(),
}
FORMS = {
    "alone": lambda W: W,
    "section": lambda W: {"name": W},
    "list": lambda W: [W, W],
    "tuple": lambda W: (W, W),
}


@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")  # of np.matrix
@pytest.mark.parametrize("convert", TYPES.values(), ids=TYPES)
def test_a_matrix_has_the_weights_and_the_name_of_its_array(convert):
    name = name_of(convert(RING))
    assert name == name_of(RING) != name_of(convert(RING @ RING))
    np.testing.assert_array_equal(topology.build(5, name).matrices[0].toarray(), RING)


@pytest.mark.parametrize("dok", [scipy.sparse.dok_array, scipy.sparse.dok_matrix])
@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_a_dok_matrix_is_read_as_a_matrix_although_it_is_a_dict(form, dok):
    keys = {"workers": 5, "steps": 1, "task": "quadratic", "algorithm": "gossip_sgd"}
    keys["optimizer"] = {"name": "sgd", "lr": 0.1}
    expected = load(keys | {"topology": form(RING)}).topology.name
    assert load(keys | {"topology": form(dok(RING))}).topology.name == expected
    assert load(keys, {"topology": form(dok(RING))}).topology.name == expected


@pytest.mark.parametrize("form", ["array", "graph", "file"])
def test_a_negative_weight_is_named(form, tmp_path):
    W = np.eye(5) - 0.3 * nx.laplacian_matrix(nx.star_graph(4)).toarray()
    np.savetxt(tmp_path / "weights.txt", W)
    arguments = {
        "array": {"name": name_of(W)},
        "graph": {"name": name_of(nx.from_numpy_array(W))},
        "file": {"file": tmp_path / "weights.txt"},
    }
    with pytest.raises(UserError, match=r"is negative, -0\.2; use weights from 0 to 1"):
        topology.build(5, **arguments[form])


@pytest.mark.parametrize("error", [2e-5, -1e-4])
def test_a_matrix_within_the_tolerance_of_a_solver_is_rescaled(error):
    W = topology.build(6, "ring").matrix(0).toarray()
    solved = W.copy()
    solved[5, 5] -= error
    with muted() as told:
        (graph,) = own_graphs(solved, 6, "W")
    assert [mixing for *_, mixing in graph.edges(data="mixing")] == pytest.approx([1 / 3] * 6, 1e-3)
    assert "has been rescaled" in told.warnings[0]
