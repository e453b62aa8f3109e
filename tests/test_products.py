"""The faster way to average a ring changes no number."""

from functools import cache

import numpy as np
import pytest
import torch
from scipy.sparse import csr_array

from decentral import topology as topologies
from decentral.network import products
from decentral.network.mixing import Mixing
from decentral.network.products import Product, Ring
from decentral.network.stacked import StackedComm


@pytest.fixture(autouse=True)
def small_rings_on_one_thread(monkeypatch):
    for name, value in {"LEAST_COLUMNS": 1, "LEAST_NUMBERS": 1, "MOST_COLUMNS": 50}.items():
        monkeypatch.setattr(products, name, value)
    monkeypatch.setattr(products, "HAS_KERNELS", True)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    products._parts.cache_clear()
    products._ring_is_exact.cache_clear()
    yield
    products._parts.cache_clear()
    products._ring_is_exact.cache_clear()
    torch.set_num_threads(threads)


def ring_of(n):
    """Each entry has another weight."""
    near = sum(np.roll(np.eye(n), k, axis=1) for k in (-1, 0, 1))
    return csr_array(near * np.random.default_rng(n).random((n, n)))


def rows(n, size=133):
    return torch.randn(n, size, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("n", [8, 9, 10, 11, 12, 13, 23])
def test_a_ring_multiplies_in_place(n):
    x, W = rows(n), ring_of(n)
    expected = W @ x.double().numpy()
    Ring(W).mix_(x)
    np.testing.assert_allclose(x, expected, atol=1e-6)  # float32, and numbers of about 1


@pytest.mark.parametrize("mends", [False, True])
@pytest.mark.parametrize("broken", [None, torch.nan, torch.inf])
@pytest.mark.parametrize("name", ["ring", "path", "star", "one_peer_exponential"])
def test_averages_in_place_have_the_bits_of_the_others(name, broken, mends):
    """A NaN must not reach the other rows of its block."""
    comm = StackedComm(16, Mixing(topologies.build(16, name), mends=mends), torch.float32)
    for step in range(3):
        x = rows(16)
        if broken is not None:
            x[5, 7] = broken
        expected = comm.mix(x, step)
        comm.start_mix_(x, step)(x)
        torch.testing.assert_close(x, expected, rtol=0, atol=0, equal_nan=True)


def test_the_simulator_uses_a_ring(monkeypatch):
    monkeypatch.setattr(products, "_ring_is_exact", cache(lambda size: True))
    monkeypatch.setattr(Ring, "mix_", lambda self, x: x.zero_())
    x = rows(16)
    StackedComm(16, Mixing(topologies.build(16, "ring")), torch.float32).start_mix_(x, 0)(x)
    assert not x.any()


def test_a_ring_that_rounds_otherwise_is_not_used(monkeypatch):
    mix_ = Ring.mix_
    monkeypatch.setattr(Ring, "mix_", lambda self, x: (mix_(self, x), x[-1, -1].mul_(1 + 2**-22)))
    assert Product(ring_of(16), torch.float32, "cpu").ring_for(rows(16)) is None


def test_a_ring_with_unsorted_entries_is_not_used():
    W = ring_of(16)
    backwards = [part.reshape(16, 3)[:, ::-1].ravel() for part in (W.data, W.indices)]
    unsorted = csr_array((*backwards, W.indptr))
    assert Product(unsorted, torch.float32, "cpu").ring_for(rows(16)) is None


@pytest.mark.parametrize("entry", [(3, 5), (5, 3), (15, 1), (0, 8)])
def test_a_matrix_with_a_farther_entry_is_no_ring(entry):
    W = ring_of(16).toarray()
    W[entry] = 0.1
    assert Product(csr_array(W), torch.float32, "cpu").ring_for(rows(16)) is None
