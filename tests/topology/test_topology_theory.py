"""The theory of topologies: closed forms, several algorithms for each norm, and many workers."""

import json
import math

import numpy as np
import pytest
from scipy.sparse import csr_array

from decentral.errors import UserError
from decentral.topology import (
    Topology,
    beta,
    beta_random,
    build,
    c_beta,
    d_beta,
    describe,
    effective_neighbours,
    momentum_growth,
    require,
    spectrum,
    transient_steps,
)
from decentral.topology import theory as theory_module


def matrix_topology(*matrices: np.ndarray) -> Topology:
    ring = build(len(matrices[0]), "ring").graph(0)
    return Topology("by hand", (ring,) * len(matrices), tuple(map(csr_array, matrices)), "by hand")


# --- beta ---


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [100, 400])
def test_a_long_sequence_does_not_pass_for_an_exact_average(rounds):
    topology = build(32, "random_matchings", rounds=rounds)
    product = np.eye(32)
    for W in topology.matrices:  # removing the mean at each step keeps the round-off relative
        product = (W.toarray() - 1 / 32) @ product
    assert beta(topology) == pytest.approx(np.linalg.norm(product, 2) ** (1 / rounds))
    assert 0.65 < beta(topology) < 0.75


def test_beta_by_fourier_rejects_other_matrices():
    W = build(6, "ring").matrix(0).toarray()
    swap = np.eye(6)[[1, 0, 2, 3, 4, 5]]
    assert spectrum.circulant_eigenvalues([csr_array(swap @ W @ swap)]) is None  # renumbered
    assert spectrum.circulant_eigenvalues([csr_array(np.eye(6)), csr_array(swap)]) is None
    assert spectrum.circulant_eigenvalues(build(6, "path").matrices) is None
    shape_alone = csr_array(W)
    shape_alone.data[:6] = [0.5, 0.25, 0.25, 0.25, 0.5, 0.25]
    assert spectrum.circulant_eigenvalues([shape_alone]) is None


def test_beta_of_matrices_drawn_at_random_by_hand():
    # Two workers: exchange half, or stay. W'W is J or I: the mean has 1/2 off the mean; in turn
    # they average exactly.
    topology = matrix_topology(np.full((2, 2), 0.5), np.eye(2))
    assert beta_random(topology) == pytest.approx(math.sqrt(0.5), abs=1e-15)
    assert beta(topology) == 0


@pytest.mark.parametrize("name", ["ring", "path", "exponential"])
def test_beta_of_matrices_drawn_at_random_is_beta_for_a_static_one(name):
    topology = build(14, name)
    assert beta_random(topology) == pytest.approx(beta(topology), abs=1e-12)


# --- C, D, transient stages, costs ---


def test_c_beta_and_d_beta_by_hand():
    assert c_beta(0.5, 3) == 1.75  # 1 + 1/2 + 1/4
    assert c_beta(0.5, None) == 2
    assert c_beta(0.0, 7) == 1
    assert c_beta(1.0, 7) == 7
    assert c_beta(1.0, None) == math.inf
    assert d_beta(0.5, 8) == 2
    assert d_beta(0.9, 8) == 8
    assert d_beta(1.0, None) == math.inf


def test_c_and_d_of_a_sequence_count_whole_periods():
    # tau = 3 and beta^3 = 1/8 a period: 1 + 1 + 1 + 1/8 + 1/8 over five steps
    assert c_beta(0.5, 5, graphs=3) == pytest.approx(3.25)
    assert c_beta(0.5, None, graphs=3) == pytest.approx(3 / (7 / 8))
    assert d_beta(0.5, 3, graphs=3) == 3
    assert d_beta(0.5, 9, graphs=3) == pytest.approx(24 / 7)
    assert c_beta(0.0, None, graphs=4) == 4  # exact after tau steps, no sooner
    assert c_beta(0.0, 2, graphs=4) == 2
    assert c_beta(1.0, 5, graphs=3) == 5
    assert c_beta(1.0, None, graphs=3) == math.inf


def test_transient_stages_by_hand():
    # n = 2, beta = 1/2, H = 2: C = 3/2, D = 2; 8 / 16 = 1/2 in front
    assert transient_steps(0.5, 2, 2) == {
        "gossip_sgd": (2.0, 8.0),
        "local_sgd": (32, 128),
        "gossip_pga": (9 / 8, 9 / 2),
    }


def test_transient_stage_of_an_exact_sequence_is_that_of_its_length():
    # Ying et al. 2021: n^3 log2(n)^2 for one-peer exponential graphs, with beta = 0 over a period
    assert transient_steps(0.0, 16, None, graphs=4)["gossip_sgd"].iid == 16**3 * 4**2
    assert transient_steps(0.0, 16, None)["gossip_sgd"].iid == 0  # W = J at every step


def test_costs_of_a_step_by_hand():
    # a million scalars at 10 ns and 0.1 ms of latency, two neighbours, ten workers
    for period in 2, 10**6:
        cost = describe(build(10, "ring"), period, 10**6, 0.1, 3.2)["step_cost_s"]
        assert (cost["parallel_sgd"], cost["gossip_sgd"]) == pytest.approx((0.0198, 0.0201))
        assert cost["gossip_pga"] == pytest.approx(0.0201 - 0.0003 / period)
    cost = describe(build(10, "ring"), 2, 10**6, 0.1, 3.2)["step_cost_s"]
    assert cost["local_sgd"] == pytest.approx(0.0198 / 2)
    assert set(describe(build(1, "ring"))["step_cost_s"].values()) == {0.0}


# --- effective neighbours ---


@pytest.mark.parametrize("gamma", [0.0, 0.5, 0.99])
def test_effective_neighbours_of_the_complete_graph_are_all_of_them(gamma):
    assert effective_neighbours(build(9, "complete"), gamma) == pytest.approx(9, rel=1e-9)
    alone = matrix_topology(np.eye(9))
    assert effective_neighbours(alone, gamma) == pytest.approx(1, rel=1e-9)


def test_effective_neighbours_without_memory_are_those_of_one_step():
    assert effective_neighbours(build(12, "ring"), 0.0) == pytest.approx(3)
    assert effective_neighbours(build(16, "torus"), 0.0) == pytest.approx(5)


def test_effective_neighbours_by_hand():
    # W = [[3/4, 1/4], [1/4, 3/4]], eigenvalues 1 and 1/2: sum l^2/(1 - g l^2) at g = 1/2 is
    # 2 + (1/4)/(7/8) = 16/7, half of it 8/7: n_W = 2 / (8/7) = 7/4
    W = np.array([[0.75, 0.25], [0.25, 0.75]])
    assert effective_neighbours(matrix_topology(W), 0.5) == pytest.approx(7 / 4)


def test_effective_neighbours_by_hand_of_a_sequence():
    # average, stay, ...: the variance after each step solves v0 = (g v1 + 1) / 2, v1 = g v0 + 1;
    # g = 1/2: v0 = 1, v1 = 3/2, their mean 5/4, alone 2
    topology = matrix_topology(np.full((2, 2), 0.5), np.eye(2))
    assert effective_neighbours(topology, 0.5) == pytest.approx(2 / (5 / 4))
    dense = theory_module._settled_dense([W.toarray() for W in topology.matrices], 0.5)
    assert dense == pytest.approx(5 / 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "n"),
    [("path", 60), ("random_regular", 60), ("one_peer_exponential", 48), ("base", 45)],
)
@pytest.mark.parametrize("gamma", [0.5, 0.95])
def test_effective_neighbours_in_three_ways_agree(name, n, gamma):
    matrices = build(n, name).matrices
    # The definition, term by term: nothing but matrix powers.
    terms = 600
    total = 0.0
    for t in range(len(matrices)):
        Pi = np.eye(n)
        for s in range(terms):
            Pi = Pi @ matrices[(t - s) % len(matrices)].toarray()
            total += gamma**s * np.linalg.norm(Pi) ** 2 / n
    dense = theory_module._settled_dense([W.toarray() for W in matrices], gamma)
    assert dense == pytest.approx(total, rel=1e-9)
    assert theory_module._settled_by_probes(matrices, gamma) == pytest.approx(total, rel=0.15)
    if name == "one_peer_exponential":
        eigenvalues = spectrum.circulant_eigenvalues(matrices)
        assert eigenvalues is not None
        power = np.abs(eigenvalues) ** 2
        assert theory_module._settled_circulant(power, gamma) == pytest.approx(total, rel=1e-9)


# --- ten thousand workers ---

LARGE = 10_000
SIDES = np.cos(2 * np.pi * np.arange(100) / 100)


@pytest.mark.slow
def test_a_torus_of_ten_thousand_has_its_closed_forms():
    topology = build(LARGE, "torus")
    eigenvalues = (1 + 2 * SIDES[:, None] + 2 * SIDES[None, :]) / 5
    assert beta(topology) == pytest.approx((3 + 2 * SIDES[1]) / 5, abs=1e-12)
    exact = 10 / (eigenvalues**2 / (1 - 0.9 * eigenvalues**2)).mean()
    assert effective_neighbours(topology, 0.9) == pytest.approx(exact, rel=0.03)  # an estimate
    assert spectrum.smallest_eigenvalue(topology.matrix(0)) == pytest.approx(-3 / 5, abs=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("ring", -1 / 3),
        ("path", 1 / 3 - 2 / 3 * math.cos(math.pi / LARGE)),  # where Lanczos stalls
        ("star", 0.0),  # I - L / n: eigenvalues 1, 1 - 1/n, 0
    ],
)
def test_the_smallest_eigenvalue_of_ten_thousand_is_the_closed_form(name, expected):
    W = build(LARGE, name).matrix(0)
    assert spectrum.smallest_eigenvalue(W) == pytest.approx(expected, abs=1e-9)


@pytest.fixture
def only_sparse(monkeypatch):
    def dense(*_):
        raise AssertionError("a dense matrix of ten thousand workers")

    monkeypatch.setattr(csr_array, "toarray", dense)


@pytest.mark.slow
def test_a_method_may_require_eigenvalues_above_a_bound_at_ten_thousand(only_sparse):
    bound = "symmetric, eigenvalues above -1/3"
    require(build(LARGE, "ring", weights="lazy"), bound, "d2")
    with pytest.raises(UserError, match=r"smallest of topology torus is -0\.6; use weights: lazy"):
        require(build(LARGE, "torus"), bound, "d2")
    with pytest.raises(UserError, match="needs a symmetric W"):
        require(build(LARGE, "exponential"), bound, "d2")


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "ring",
        "torus",
        pytest.param("exponential", marks=pytest.mark.nightly),
        pytest.param("random_regular", marks=pytest.mark.system),
        pytest.param("base", marks=pytest.mark.nightly),
    ],
)
def test_all_figures_of_ten_thousand_need_no_dense_matrix(name, only_sparse):
    topology = build(LARGE, name)
    figures = describe(topology, period=8)
    assert figures["beta"] < 1
    if name == "random_regular":
        # Friedman 2008: adjacency eigenvalues near 2 sqrt(d - 1) at most, d = 4
        assert figures["beta"] == pytest.approx((1 + 2 * math.sqrt(3)) / 5, abs=2e-3)


# --- all together ---


def test_describe_holds_the_theory_and_is_plain_json():
    figures = describe(build(16, "one_peer_exponential"), 4, 10**6, 1.0, 3.2)
    assert json.loads(json.dumps(figures)) == figures
    # |1 + w^(2^t)|^2 / 4 = cos^2: mode 8 has cos^2 = 0 once, and 1 three times
    assert figures["beta_random"] == pytest.approx(math.sqrt(3 / 4), abs=1e-12)
    assert (figures["c_beta"], figures["d_beta"]) == (4, 4)
    # 32 bits over 3.2 Gbit/s: 10 ns a scalar, and 1 ms of latency
    assert figures["step_cost_s"]["gossip_sgd"] == pytest.approx(0.011)
    assert figures["step_cost_s"]["parallel_sgd"] == pytest.approx(
        30 * 0.01 / 16 + 0.002
    )  # pipelined
    assert figures["transient_steps"]["gossip_sgd"] == {"iid": 16**4, "non_iid": 16**5}
    assert figures["transient_s"]["gossip_sgd"]["iid"] == pytest.approx(16**4 * 0.011)


def test_the_links_of_a_file_set_the_time_of_a_step(tmp_path):
    links = "from,to,latency_ms,bandwidth_gbps\n0,1,5,0.32\n1,2,40,1\n2,0,,\n"
    (tmp_path / "links.csv").write_text(links)
    figures = describe(build(file=tmp_path / "links.csv"), parameters=10**6, latency_ms=7)
    assert (figures["latency_ms"], figures["bandwidth_gbps"]) == (40, 0.32)
    # The link with 0.1 us a scalar takes longest, and its latency is 5 ms.
    assert figures["step_cost_s"]["gossip_sgd"] == pytest.approx(0.1 + 0.005)


@pytest.mark.slow
def test_the_theory_of_a_long_random_sequence_goes_by_its_random_rate():
    figures = describe(build(16, "random_matchings"), 4)
    b = figures["beta_random"]
    assert (figures["graphs"], figures["c_beta"]) == (32, pytest.approx((1 - b**4) / (1 - b)))
    expected = 16**3 * b**4 / (1 - b) ** 2
    assert figures["transient_steps"]["gossip_sgd"]["iid"] == pytest.approx(expected)


def test_describe_without_a_period_leaves_infinities_out():
    figures = describe(build(4, "ring"))
    assert "beta_random" not in figures
    assert figures["transient_steps"]["local_sgd"] == {"iid": None, "non_iid": None}
    assert figures["transient_s"]["local_sgd"] == {"iid": None, "non_iid": None}
    assert figures["transient_steps"]["gossip_pga"] == figures["transient_steps"]["gossip_sgd"]


# --- mixing with momentum ---


def momentum_step(mixing: np.ndarray, lr: float, momentum: float, keep: float) -> np.ndarray:
    """One round on (x, m, y) as a matrix, where the mean of each is taken out."""
    n = len(mixing)
    one = np.eye(n) - 1 / n
    m = np.hstack([-lr * one, momentum * one, lr * one @ mixing])
    x = m + np.hstack([one, 0 * one, 0 * one])
    y = (1 - keep) * x + np.hstack([0 * one, 0 * one, keep * one])
    return np.vstack([x, m, y])


@pytest.mark.slow
@pytest.mark.parametrize(("momentum", "keep"), [(0.5, 0.0), (0.9, 0.0), (0.5, 0.6)])
@pytest.mark.parametrize("name", ["ring", "exponential", "one_peer_exponential", "simple_base"])
def test_growth_with_momentum_is_that_of_the_slowest_mode(name, momentum, keep):
    topology = build(8, name)
    steps = [momentum_step(W.toarray(), 0.7, momentum, keep) for W in topology.matrices]
    product = np.linalg.multi_dot([np.eye(24), *reversed(steps)])
    exact = np.abs(np.linalg.eigvals(product)).max() ** (1 / topology.period)
    assert momentum_growth(topology, 0.7, momentum, keep) == pytest.approx(exact, abs=5e-3)
