"""Each worker's own model is evaluated, and equal models only once."""

from types import SimpleNamespace

import pytest
import torch

from decentral.engines.evaluation.own_models import _of_distinct_models


@pytest.mark.parametrize(
    ("x", "buffers", "passes"),
    [([1, 1, 2, 1, 1], [0, 0, 0, 0, 7], 4), ([3, 3, 3], [0, 0, 0], 1), ([1, 2], [0, 0], 2)],
)
def test_consecutive_equal_models_share_their_result(x, buffers, passes):
    x, buffers = torch.tensor(x).float()[:, None], torch.tensor(buffers).float()[:, None]
    counts = []

    def of_models(model, x, buffers):
        counts.append(len(x))
        return (x + buffers).T

    values = _of_distinct_models(SimpleNamespace(of_models=of_models), None, x, buffers)
    assert torch.equal(values, (x + buffers).T)
    assert counts == [passes]
