"""The size and the error of each codec."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from decentral.algorithms import COMPRESSORS, PRESETS
from decentral.core.segment import Averaging, Segment
from decentral.network.codecs.compression import BFloat16, Int8
from decentral.utils.counter_random import hash64
from tests.helpers.harness import N, Quadratic, replica_of, ring, run

OPTIONS = {name: {"fraction": 0.1} for name in ("top_k", "top_k_2_bits", "random_k")}
BYTES = {
    "none": 800,
    "bfloat16": 200,
    "int8": 104,
    "int4": 54,
    "rotated": 35,  # one group of 128 numbers
    "sign": 17,
    "top_k": 120,
    "top_k_2_bits": 26,  # 10 numbers of 14 bits, and two scales
    "random_k": 88,
}
# delta in ||x - Q(x)||^2 <= (1 - delta) ||x||^2 for 100 numbers.
CONTRACTION = {
    "none": 1.0,
    "bfloat16": 1 - 2.0**-16,  # each number is off by 2^-8 of itself at most
    "int8": 1 - 100 / (2 * 127) ** 2,  # each is off by half a level at most
    "int4": 1 - 100 / (2 * 7) ** 2,
    "rotated": 0.7,  # 0.88 on average
    "sign": 1 / 100,
    "top_k": 0.1,
    "top_k_2_bits": 1 / 4096,
    "random_k": 0.1,
}


@pytest.mark.parametrize("name", COMPRESSORS)
def test_compressors_keep_their_contraction_and_their_bytes(name):
    compressor = COMPRESSORS[name](**OPTIONS.get(name, {}))
    x = torch.randn(2000, 100, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    message = compressor.encode(x, hash64(torch.arange(2000)))
    assert message.dtype == torch.uint8
    assert message.shape == (2000, BYTES[name])
    decoded = compressor.decode(message, x)
    assert decoded.dtype == x.dtype
    error = ((x - decoded) ** 2).sum(1) / (x**2).sum(1)
    delta = CONTRACTION[name]
    # Random-k holds its bound in expectation: 2,000 rows, standard error 0.001.
    assert error.mean() <= 1 - delta + (0.004 if name == "random_k" else 1e-12)
    if name != "random_k":
        assert error.max() <= 1 - delta + 1e-12
    one = compressor.decode(compressor.encode(x[7], hash64(torch.tensor(7))), x[7])
    assert torch.equal(one, decoded[7])  # a worker by itself as among others


@pytest.mark.parametrize("name", COMPRESSORS)
def test_compressors_take_zeros(name):
    compressor = COMPRESSORS[name](**OPTIONS.get(name, {}))
    x = torch.zeros(3, 50)
    assert torch.equal(compressor.decode(compressor.encode(x, torch.arange(3)), x), x)


@pytest.mark.parametrize("size", [1.0, 1e-4])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("name", COMPRESSORS)
def test_compressors_lose_no_more_in_half_precision(name, dtype, size):
    compressor = COMPRESSORS[name](**OPTIONS.get(name, {}))
    x = (size * torch.randn(20, 3000, generator=torch.Generator().manual_seed(0))).to(dtype)

    def error(x):
        decoded = compressor.decode(compressor.encode(x, hash64(torch.arange(20))), x)
        return (decoded.float() - x.float()).norm() / x.float().norm()

    assert error(x) <= error(x.float()) + 0.01


def test_int8_has_a_scale_for_each_block_of_1024():
    """The largest value of each block is exact, and the others are within half a level."""
    x = torch.randn(3, 2500, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    x *= torch.cat([torch.full((1024,), 1e-6), torch.full((1024,), 1.0), torch.full((452,), 1e3)])
    message = Int8().encode(x, torch.arange(3))
    assert message.shape == (3, 2500 + 4 * 3)
    decoded = Int8().decode(message, x)
    for block, was in zip(decoded.split(1024, 1), x.split(1024, 1), strict=True):
        largest = was.abs().amax(1, keepdim=True)
        assert ((block - was).abs() <= largest / 254 * (1 + 1e-6)).all()
        torch.testing.assert_close(block.abs().amax(1, keepdim=True), largest, rtol=1e-7, atol=0)
    one = Int8().decode(Int8().encode(x[2], torch.tensor(2)), x[2])
    assert torch.equal(one, decoded[2])


def test_top_k_keeps_the_largest_and_sign_the_scaled_signs():
    x = torch.tensor([[1.0, -5.0, 2.0, 4.0]])
    top = COMPRESSORS["top_k"](fraction=0.5)
    assert top.decode(top.encode(x, torch.zeros(1)), x).tolist() == [[0, -5, 0, 4]]
    sign = COMPRESSORS["sign"]()
    assert sign.decode(sign.encode(x, torch.zeros(1)), x).tolist() == [[3, -3, 3, 3]]


@pytest.mark.slow
@pytest.mark.parametrize(("wire", "bytes_each"), [(BFloat16(), 6), (Int8(), 7)])
def test_a_wire_format_keeps_the_mean_and_sends_fewer_bytes(wire, bytes_each):
    problem = Quadratic()
    replica = replica_of(replace(PRESETS["gossip_sgd"](), wire=wire), problem, ring())
    for step in range(30):
        before = replica.x.mean(0)
        replica.run_steps(Segment(step, step + 1, Averaging.NEIGHBOURS, False, False))
        expected = before - 0.1 * problem.value.mean(0)
        np.testing.assert_allclose(replica.x.mean(0), expected, atol=1e-14)
    assert replica.comm.bytes_sent == 30 * N * 2 * bytes_each
    exact = run(PRESETS["gossip_sgd"](), Quadratic(), 30, ring())
    assert 0 < (replica.x - exact.x).abs().max() < 0.02  # rounded, and not far off
