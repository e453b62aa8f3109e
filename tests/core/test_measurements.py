"""Records estimate the consensus distance wherever the exact value would cost an all-reduce."""

import numpy as np
import pytest
import torch

import decentral
from decentral.core import measurements
from decentral.core.measurements import SIGN_ROWS, SKETCH_SIZE, sketch
from decentral.utils.counter_random import hash64, signs
from tests.helpers.layered import LAYERED
from tests.helpers.runs import assert_same_records

pytestmark = pytest.mark.slow
EXACT = {"record.exact_consensus": True}
METHODS = {
    "local_sgd": {},
    "weighted": {"weighting": "samples", "participation": 0.67},
    "bits": {"algorithm": {"name": "local_sgd", "period": 4, "bits": 4}},
    "push_sum": {"algorithm": "sgp", "topology": "ring"},
    "streaming": {"algorithm": {"name": "streaming_diloco", "period": 6, "fragments": 2}},
    "ad_psgd": {"algorithm": "ad_psgd", "topology": "ring"},
    "sites": {"algorithm": {"name": "diloco", "period": 4}, "over": {}},
}


def distances(config=LAYERED, **changes):
    return decentral.run(config, **changes).metrics.consensus_distance.to_numpy()[-6:]


@pytest.mark.parametrize("method", METHODS)
def test_the_estimate_is_near_the_exact_value(method):
    config = LAYERED | METHODS[method]
    estimated, exact = distances(config), distances(config, **EXACT)
    assert estimated == pytest.approx(exact, rel=0.18)  # 4 standard deviations of 1 / sqrt(2 * 251)
    assert estimated != pytest.approx(exact, rel=1e-6)


def test_a_global_average_gives_the_exact_value():
    assert np.flatnonzero(distances() == distances(**EXACT)).tolist() == [3]


def test_equal_models_have_no_distance():
    assert distances(LAYERED | {"algorithm": "parallel_sgd"}, dtype="float32").max() < 1e-12


def test_small_models_have_the_exact_value_by_default():
    small = LAYERED | {"task": LAYERED["task"] | {"widths": [255, 257]}}
    exact = distances(small, **EXACT)
    assert [*distances(small)] == [*exact]
    assert [*distances(small, **{"record.exact_consensus": False})] != [*exact]


@pytest.mark.parametrize("rows", [30, 2 * SIGN_ROWS + 30])
def test_a_sketch_is_a_signed_sum_of_rows(rows, monkeypatch):
    monkeypatch.setattr(measurements, "SIGN_BLOCKS", 2)
    x, key = torch.randn(5, rows * SKETCH_SIZE - 7), hash64(3)
    of_rows = torch.cat([signs(hash64(key, i), 2 * SIGN_ROWS, torch.float64) for i in (0, 1)])
    table = signs(hash64(0), SIGN_ROWS * SKETCH_SIZE, torch.float64).view(SIGN_ROWS, -1)
    padded = torch.nn.functional.pad(x, (0, 7)).double().view(5, rows, -1)
    expected = of_rows[:rows] @ (padded * table.repeat(3, 1)[:rows])
    torch.testing.assert_close(sketch(x, key), expected)
    torch.testing.assert_close(sketch(x[4], key), expected[4])


def test_the_estimate_is_near_if_neighbouring_weights_change_together():
    """The gradient of a layer after a ReLU has the same sign along each row."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(256, 1, generator=generator) * torch.rand(784, generator=generator)
    norms = torch.stack([sketch(x.flatten(), hash64(key)).norm() for key in range(100)])
    assert ((norms / x.norm() - 1).abs() < 0.15).sum() >= 95


@pytest.mark.nightly_except("local_sgd")
@pytest.mark.parametrize("method", ["local_sgd", "weighted", "push_sum"])
def test_both_engines_record_the_same_estimate(method, cluster):
    config = LAYERED | METHODS[method]
    real = decentral.run(config, engine="ray", ray={"cpus_per_worker": 0})
    assert_same_records(real.metrics, decentral.run(config).metrics)
