"""The codec of quantized gradients, and their mean over workers."""

import math

import numpy as np
import pytest
import scipy.linalg
import torch

import decentral
from decentral.algorithms import COMPRESSORS
from decentral.core.stacked import StackedComm
from decentral.network.averaging.encoded import average_in_stages
from decentral.network.codecs.chunks import encoded_size, split_into_chunks
from decentral.network.codecs.quantization import BITS, Quantizer
from decentral.utils.counter_random import hash64, signs
from tests.helpers.processes import run_on_ranks

SHAPES = (37, 96), (5,), (), (3, 1000), (0, 4), (9, 3, 3, 3), (11, 1), (4, 8), (2, 72)


def normal(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def round_trip(quantizer, x):
    return quantizer.decode(quantizer.encode(x))


def mean_of(gradients, shapes, bits):
    """Return the quantized mean of gradients [n, D] on each worker, and the bytes of one."""
    comm, flat = StackedComm(len(gradients), None, gradients.dtype), gradients.clone()
    for _ in average_in_stages(flat, split_into_chunks(shapes, bits), comm):
        pass
    return flat, comm.bytes_sent / comm.n


@pytest.mark.parametrize(("bits", "step"), [(1, 1.596), (2, 0.996)])
def test_a_group_is_quantized_as_the_equations_say(bits, step):
    quantizer, x = Quantizer(bits, 96, 32), normal(96).pow(3)
    record = quantizer.encode(x)
    s = signs(hash64(int(record[-1])), 96, torch.float64).numpy()
    rotation = np.kron(np.eye(3), scipy.linalg.hadamard(32) / 32**0.5) * s
    y, half = rotation @ x.double().numpy(), 2 ** (bits - 1)
    q = np.floor(y / (step * y.dot(y) ** 0.5 / 96**0.5)).clip(-half, half - 1) + 0.5
    expected = y.dot(y) / y.dot(q) * rotation.T @ q
    np.testing.assert_allclose(quantizer.decode(record), expected, 2**-8, 1e-12)  # bfloat16 scale
    assert len(record) == 96 * bits // 8 + 3


@pytest.mark.parametrize(("bits", "error"), [(1, 0.57), (2, 0.134), (4, 0.0124), (8, 1.05e-4)])
def test_the_squared_error_is_that_of_the_best_levels_for_a_normal_distribution(bits, error):
    """For a relative error d of the levels (Max 1960), an unbiased scale gives d / (1 - d)."""
    x = normal(2000, 128)
    found = (round_trip(Quantizer(bits, 128, 32), x) - x).square().sum() / x.square().sum()
    assert found == pytest.approx(error, rel=0.1)


@pytest.mark.parametrize("bits", [1, 2])
def test_the_mean_of_many_draws_is_close_to_the_gradient(bits):
    """Without the rotation, two bits would leave a bias of 0.3 in this heavy-tailed gradient."""
    x = normal(32).pow(3)
    nearly_x = x * (1 + 1e-4 * normal(4000, 1))
    mean = round_trip(Quantizer(bits, 32, 32), nearly_x).mean(dim=0)
    assert (mean - x).square().sum() / x.square().sum() < {1: 0.1, 2: 0.02}[bits]


@pytest.mark.parametrize("bits", BITS)
def test_a_loss_scale_does_not_change_the_result(bits):
    quantizer, x = Quantizer(bits, 64, 32), normal(50, 64)
    for scale in (2.0**-40, 2.0**40):
        assert torch.equal(round_trip(quantizer, x * scale) / scale, round_trip(quantizer, x))


@pytest.mark.parametrize("bits", BITS)
def test_zeros_stay_zero_and_an_overflow_stays_visible(bits):
    x = normal(6, 64)
    x[0], x[1], x[2, 5], x[3, 9], x[4, 0] = 0, 1e-30, math.inf, math.nan, -math.inf
    decoded = round_trip(Quantizer(bits, 64, 32), x)
    assert not decoded[:2].any()
    assert decoded[2:5].isnan().all()
    assert decoded[5].isfinite().all()


def test_autocast_does_not_change_the_result():
    quantizer, x = Quantizer(8, 64, 32), normal(50, 64)
    with torch.autocast("cpu", torch.bfloat16):
        inside = round_trip(quantizer, x)
    assert torch.equal(inside, round_trip(quantizer, x))


@pytest.mark.parametrize("bits", BITS)
def test_the_codec_for_error_feedback_contracts_also_for_sparse_vectors(bits):
    codec, x = COMPRESSORS["rotated"](bits), normal(500, 128) * (normal(500, 128, seed=1) > 2)
    error = codec.decode(codec.encode(x, hash64(0)), x) - x
    assert (error.square().sum(dim=1) <= 0.9 * x.square().sum(dim=1)).all()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 3, 7])
def test_the_mean_does_not_depend_on_which_tensors_are_averaged_together(workers, monkeypatch):
    sizes = [math.prod(shape) for shape in SHAPES]
    gradients = normal(workers, sum(sizes))
    together, _ = mean_of(gradients, SHAPES, 2)
    monkeypatch.setattr("decentral.network.codecs.chunks.CPU_CHUNK_SIZE", 300)
    pairs = zip(gradients.split(sizes, dim=1), SHAPES, strict=True)
    apart = [mean_of(part, (shape,), 2)[0] for part, shape in pairs if part.numel()]
    split_into_chunks.cache_clear()
    assert torch.equal(together, torch.cat(apart, dim=1))
    assert (together == together[0]).all()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 3])
def test_tensors_of_any_size_get_their_mean_and_never_cost_more_than_bfloat16(workers):
    for shape in [(2**16 + 1,), (1, 70_001), *((6, width) for width in range(1, 300, 7))]:
        gradients = normal(workers, math.prod(shape))
        mean, sent = mean_of(gradients, (shape,), 8)
        torch.testing.assert_close(mean[0], gradients.mean(dim=0), rtol=0, atol=0.25)
        assert (mean[0] - gradients.mean(dim=0)).norm() < 0.02 * gradients.mean(dim=0).norm()
        assert sent <= 2 * (workers - 1) / workers * 2 * math.prod(shape)


def test_a_worker_whose_exchange_fails_keeps_its_own_gradient():
    comm, gradients = StackedComm(3, None, torch.float32), normal(3, 640)
    flat = gradients.clone()
    for _ in average_in_stages(flat, split_into_chunks(((10, 64),), 2), comm):
        comm.failure = decentral.PeerError(0, 0, None, "the connection is closed")
    assert torch.equal(flat, gradients)


@pytest.mark.parametrize("width", [2, 8, 27, 96, 200])
def test_rows_without_a_gradient_stay_zero(width):
    gradients = normal(3, 10, width)
    gradients[:, 1::2] = 0
    mean = mean_of(gradients.flatten(1), ((10, width),), 1)[0].view(3, 10, width)
    assert not mean[:, 1::2].any()
    assert mean[:, ::2].abs().sum(dim=-1).all()


@pytest.mark.slow
def test_traffic_is_a_fourteenth_of_an_all_reduce_for_any_number_of_workers():
    shapes = (512, 256), (512,)
    for workers in (2, 3, 4, 16):
        _, sent = mean_of(normal(workers, 512 * 257), shapes, 2)
        assert sent == 2 * (workers - 1) / workers * encoded_size(
            split_into_chunks(shapes, 2), workers
        )
        assert 14 < 2 * (workers - 1) / workers * 4 * 512 * 257 / sent < 15


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "exchanges"), [(2, 1), (3, 2)])
def test_a_run_counts_the_bytes_and_the_time_of_quantized_gradients(quick, workers, exchanges):
    network = {"latency_ms": 1, "bandwidth_gbps": 0.001, "compute_ms": 2, "codec_ms": 0}
    changes = {"workers": workers, "topology": None, "network": network}
    last = decentral.run(quick | changes | {"algorithm": {"name": "parallel_sgd", "bits": 2}})
    last = last.metrics.iloc[-1]
    # 8 rows of 64 numbers, 10 rows of 8, and 18 biases. With three workers, pieces are rounded up.
    message = {2: 8 * 19 + 10 * 5 + 18 * 2, 3: 3 * 19 + 4 * 5 + 6 * 2}[workers]
    assert last.bytes_sent == 24 * exchanges * workers * (workers - 1) * message
    sending_s = (workers - 1) * message * 8 / 1e6
    assert last.sim_time_s == pytest.approx(24 * (0.002 + exchanges * (0.001 + sending_s)))


def with_broken_worker(rank):
    """Return the weights after a step in which one number of the last worker is not finite."""
    model = torch.nn.Linear(64, 1, bias=False)  # one group, so some pieces are only padding
    torch.nn.init.zeros_(model.weight)
    optimizer = decentral.wrap(
        model, torch.optim.SGD(model.parameters(), 1), "parallel_sgd", bits=8
    )
    for step in range(2):
        model.weight.grad = torch.full((1, 64), 1.0 + rank)
        if (step, rank) == (1, 2):
            model.weight.grad[0, 7] = math.inf
        optimizer.step()
    return model.weight.flatten().tolist()


@pytest.mark.slow
def test_all_workers_leave_out_a_gradient_that_is_not_finite():
    first, *others = run_on_ranks(3, with_broken_worker)
    assert first == pytest.approx([-2 - 1.5] * 64, abs=0.15)
    assert others == [first, first]


@pytest.mark.slow
def test_with_8_bits_workers_count_by_their_samples_as_without(quick):
    task = {"name": "tests.helpers.small_models:unequal_shards", "batch_size": 3}
    config = quick | {"workers": 5, "task": task, "topology": None, "steps": 6}

    def weights(weighting, **options):
        method = {"algorithm": {"name": "parallel_sgd", **options}, "weighting": weighting}
        model = decentral.run(config | method).model
        return torch.nn.utils.parameters_to_vector(model.parameters())

    exact = weights("samples")
    assert (weights("samples", bits=8) - exact).norm() < 0.1 * (weights("equal") - exact).norm()
