"""Norms of large float32 tensors are accurate on a CPU, and small ones are torch's."""

import pytest
import torch

from decentral.core.measurements import squared_distance
from decentral.core.norms import norm
from decentral.core.reduction import clip_

CLOSE = {"rtol": 2e-5, "atol": 0}  # rounding within a block


@pytest.mark.slow
def test_a_large_gradient_is_clipped_to_the_given_norm():
    gradient = torch.full((2, 2**22 + 7), 0.1)  # torch's own norm of this is 0.2% off
    expected = gradient.double().norm(dim=-1)
    torch.testing.assert_close(squared_distance(gradient, 0 * gradient[0]), expected**2, **CLOSE)
    clip_(gradient, 3.0)
    torch.testing.assert_close(gradient.double().norm(dim=-1), 3 + 0 * expected, **CLOSE)


def test_a_small_tensor_has_the_norm_of_torch():
    x = torch.randn(3, 1000)
    assert norm(x).equal(x.norm(dim=-1))
