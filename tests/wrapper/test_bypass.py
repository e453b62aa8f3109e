"""A loop that steps its own optimizer, and not the wrapped one, gets an error."""

import pytest
import torch
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

import decentral

pytestmark = pytest.mark.usefixtures("group_of_one")


def create():
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model, torch.optim.SGD(model.parameters(), lr=1.0)


def wrap(model, own):
    return decentral.wrap(model, own, "local_sgd", period=2)


def train(model, optimizer, steps):
    """Each step lowers the weight by 1."""
    for _ in range(steps):
        model.zero_grad()
        model.weight.sum().backward()
        optimizer.step()
    return model.weight.item()


@pytest.mark.parametrize("steps", [0, 3])
def test_a_step_of_the_original_optimizer_is_refused(steps):
    model, own = create()
    wrapped = wrap(model, own)
    train(model, wrapped, steps)
    with pytest.raises(decentral.UserError, match="step the one that wrap returns"):
        train(model, own, 1)
    assert train(model, wrapped, 1) == -steps - 1


def test_a_loop_that_ignores_the_result_of_wrap_is_refused():
    model, own = create()
    wrap(model, own)
    with pytest.raises(decentral.UserError, match="step the one that wrap returns"):
        own.step(lambda: model.weight.sum().backward())


def test_steps_that_do_not_train_are_allowed():
    model, own = create()
    wrapped = wrap(model, own)
    own.step()  # without gradients
    get_optimizer_state_dict(model, own)
    assert train(model, wrapped, 2) == -2


def test_the_original_optimizer_continues_after_average_until_the_wrapped_one_steps():
    model, own = create()
    wrapped = wrap(model, own)
    train(model, wrapped, 3)
    wrapped.average()
    assert train(model, own, 2) == -5
    train(model, wrapped, 1)
    with pytest.raises(decentral.UserError):
        train(model, own, 1)


def test_the_original_optimizer_continues_after_the_wrapped_one_is_dropped():
    model, own = create()
    train(model, wrap(model, own), 3)
    assert train(model, own, 2) == -5


def test_an_optimizer_can_be_wrapped_anew():
    model, own = create()
    first, second = wrap(model, own), wrap(model, own)
    train(model, second, 3)
    assert train(model, first, 1) == -4
