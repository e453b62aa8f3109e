"""The number of batches per step, and the norm test that increases it."""

from typing import Any

import numpy as np
import pandas
import pytest
import torch

import decentral
from decentral.core.coordinator.norm_test import NormTest
from decentral.core.segment import Batches
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.preflight import prepare
from decentral.engines.simulator.engine import Simulator
from tests.helpers.runs import Diary
from tests.helpers.small_models import assert_close, gradient_of


def test_steps_take_successive_batches():
    assert list(Batches(3).of(2)) == [6, 7, 8]
    grown = Batches(5, step=3, first=9)  # three steps of three, then five each
    assert list(grown.of(3)) == [9, 10, 11, 12, 13]
    assert list(grown.of(4)) == [14, 15, 16, 17, 18]


@pytest.mark.slow
def test_a_step_of_more_batches_is_the_mean_over_them():
    """Three batches, from number 4 on, give the mean of three steps with one batch each."""
    one, _ = gradient_of("mlp", 2)
    losses = torch.stack([one(step) for step in (4, 5, 6)])
    gradients = []
    for step in (4, 5, 6):
        one(step)
        gradients.append(one.value.clone())
    three, _ = gradient_of("mlp", 2)
    three.batches = Batches(3, step=11, first=4)
    assert_close(three(11), losses.mean())
    assert_close(three.value, torch.stack(gradients).mean(0))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mlp", "tied and frozen", "cnn", "branching"])
def test_both_gradients_measure_the_variance_of_their_batches(name):
    workers = [0, 1, 3]
    stacked, _ = gradient_of(name, workers, accumulate=4)
    stacked.measures = True
    stacked(2)
    for row, worker in enumerate(workers):
        each, single = [], gradient_of(name, worker)[0]
        for micro in range(8, 12):
            single(micro)
            each.append(single.value.clone())
        spread = torch.stack(each).var(0).sum()  # over the four, each element by itself
        alone, _ = gradient_of(name, worker, accumulate=4)
        alone.measures = True
        alone(2)
        assert alone.variance is not None
        assert stacked.variance is not None
        torch.testing.assert_close(alone.variance, spread, rtol=1e-9, atol=1e-12)
        torch.testing.assert_close(stacked.variance[row], spread, rtol=1e-9, atol=1e-12)


def test_the_norm_test_by_hand():
    test = NormTest(tolerance=0.5, every=5, largest=30, batches=4)
    assert [test.next_watch(k) for k in (0, 4, 5)] == [4, 4, 9]
    test.watch(np.array([2.0, 4.0]), np.array([2.0, 4.0]))  # 3 / 4 > 0.25 x 3 does not hold
    assert test.batches == 4
    test.watch(np.array([3.0, 5.0]), np.array([2.0, 4.0]))  # 4 / 4 > 0.75: ceil(4 / 0.75)
    assert test.batches == 6
    test.watch(np.array([1.0, 1.0]), np.array([9.0, 9.0]))  # it never falls
    assert test.batches == 6
    test.watch(np.array([50.0, 50.0]), np.array([1.0, 1.0]))  # 200 is more than it may
    assert test.batches == 30


def test_the_norm_test_of_gradients_that_are_averaged():
    """With ten workers the noise is V / (10 M), and ||g||^2 is corrected for the noise that remains
    after averaging.
    """
    test = NormTest(tolerance=0.5, every=1, largest=90, batches=2, together=10)
    # ||g||^2 = 4 - 0.9 x 6 / 2 = 1.3, the bound 0.325; 6 / 20 is within it.
    test.watch(np.array([6.0]), np.array([4.0]))
    assert test.batches == 2
    # ||g||^2 = 4.1 - 0.9 x 8 / 2 = 0.5, the bound 0.125; 8 / 20 is not: ceil(8 / (10 x 0.125)).
    test.watch(np.array([8.0]), np.array([4.1]))
    assert test.batches == 7
    # Nothing but noise is left of it.
    test.watch(np.array([80.0]), np.array([4.0]))
    assert test.batches == 90


GROWING: dict[str, Any] = {
    "gradient.accumulate": 2,
    "norm_test": {"tolerance": 0.3, "every": 4, "max_accumulate": 9},
}


@pytest.mark.slow
def test_batches_grow_in_a_run_and_take_longer(quick):
    metrics = decentral.run(quick, **GROWING).metrics
    sizes = metrics.batch_size.tolist()
    assert sizes[0] == 16
    assert sizes == sorted(sizes)
    assert 16 < sizes[-1] <= 72
    # The clock: 2 ms for the two batches that the config says, and so much more for more.
    flat = decentral.run(quick, **GROWING, algorithm={"name": "local_sgd", "period": 99})
    sizes = flat.metrics.batch_size.to_numpy()
    seconds = np.diff(flat.metrics.sim_time_s)
    changed = np.diff(sizes) != 0
    np.testing.assert_allclose(seconds[~changed], 3 * 2e-3 * sizes[1:][~changed] / 16, rtol=1e-9)


@pytest.mark.slow
def test_a_norm_test_that_always_holds_changes_nothing(quick):
    plain = decentral.run(quick, gradient={"accumulate": 3}).metrics
    assert "batch_size" not in plain
    still = {"tolerance": 1e9, "every": 4, "max_accumulate": 3}
    same = decentral.run(quick, gradient={"accumulate": 3}, norm_test=still).metrics
    np.testing.assert_allclose(plain.loss, same.loss, rtol=1e-12)
    assert set(same.batch_size) == {24}


@pytest.mark.slow
def test_a_resumed_run_continues_with_the_next_batches(quick, tmp_path):
    whole = decentral.run(quick, **GROWING).metrics
    decentral.run(quick, out=tmp_path, watcher=Diary(stop_at=8), **GROWING)
    resumed = decentral.resume(tmp_path).metrics
    pandas.testing.assert_series_equal(resumed.loss, whole.loss)
    assert resumed.batch_size.tolist() == whole.batch_size.tolist()


@pytest.mark.slow
def test_no_batch_is_drawn_twice(quick, monkeypatch):
    """The sampler's batches follow each other, however many a step takes."""
    drawn = []
    config = decentral.config.reading.load(quick, GROWING)
    experiment = prepare(config)
    sampler = type(experiment.data.sampler([0]))
    indices = sampler.indices
    engine = Simulator(experiment)
    monkeypatch.setattr(sampler, "indices", lambda self, k: drawn.append(k) or indices(self, k))
    for _ in RunCoordinator(experiment, engine).records():
        pass
    assert drawn == list(range(len(drawn)))
    assert len(drawn) > 24 * 2
