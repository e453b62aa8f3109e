"""A loop that steps its own optimizer, and not the wrapped one, is told so."""

import pytest
import torch

import decentral


@pytest.mark.parametrize(("stepped", "warnings"), [("own", 1), ("wrapped", 0), ("wrapped anew", 0)])
def test_only_steps_past_the_wrapped_optimizer_get_a_warning(
    stepped, warnings, group_of_one, caplog
):
    model = torch.nn.Linear(2, 1)
    own = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizers = {"wrapped": decentral.wrap(model, own, "local_sgd", period=2)}
    if stepped == "wrapped anew":
        optimizers[stepped] = decentral.wrap(model, own, "local_sgd", period=4)
    for _ in range(8):
        model(torch.ones(2)).backward()
        optimizers.get(stepped, own).step()
    assert caplog.text.count("the workers do not average") == warnings
