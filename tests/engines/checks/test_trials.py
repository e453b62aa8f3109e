"""A trial leaves no trace, and refuses only what fails or is wrong in plain PyTorch too."""

import pytest
import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.engines.preflight import prepare

pytestmark = pytest.mark.slow

X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))


def config_of(task, **options):
    return {
        "workers": 2,
        "steps": 4,
        "task": {"name": task, "batch_size": 8, **options},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "local_sgd", "period": 2},
    }


@pytest.mark.parametrize("engine", ["sim", "ray"])
@pytest.mark.nightly_except("sim")
def test_a_backward_hook_may_read_a_gradient(request, engine):
    if engine == "ray":
        request.getfixturevalue("cluster")

    def task(workers, seed, has_hook: bool):
        def hook(block, *_):
            assert block[1].weight.grad.norm() > 0

        model = nn.Sequential(nn.Linear(4, 5), nn.Sequential(nn.Tanh(), nn.Linear(5, 4)))
        if has_hook:
            model[1].register_full_backward_hook(hook)
        return decentral.Task(model, nn.functional.cross_entropy, (X, X.argmax(1)))

    expected = decentral.run(config_of(task, has_hook=False)).model.state_dict()
    result = decentral.run(config_of(task, has_hook=True), engine=engine)
    torch.testing.assert_close(result.model.state_dict(), expected)


def test_a_trial_restores_a_model_to_which_the_loss_refers():
    original = nn.BatchNorm1d(4)
    task = decentral.Task(original, lambda model, batch: original(batch[0]).mean(), (X, X))
    prepare(load(config_of(task), {"engine": "ray"}))
    assert not original.running_mean.any()
    assert original.weight.grad is None


@pytest.mark.filterwarnings("ignore:Using a target size")
@pytest.mark.parametrize(
    ("output", "target", "is_wrong"),
    [((1,), (), True), ((), (1,), True), ((1, 3), (3,), True), ((3,), (1,), False)],
)
def test_broadcasting_is_refused_only_if_it_mixes_samples(output, target, is_wrong):
    def loss(outputs, targets):
        return nn.functional.mse_loss(outputs.view(-1, *output), targets)

    model = nn.Linear(4, torch.Size(output).numel())
    config = config_of(decentral.Task(model, loss, (X, torch.ones(32, *target))))
    if is_wrong:
        with pytest.raises(decentral.UserError, match="Using a target size"):
            decentral.run(config)
    else:
        assert decentral.run(config).summary["status"] == "done"


@pytest.mark.parametrize(
    ("loss", "data", "has_hint"),
    [
        (lambda vae, batch: vae(batch[0]).mean(), (X, X), True),
        (lambda output, target: output @ target, (X, X), False),
    ],
)
def test_a_loss_that_expects_the_model_gets_a_hint(loss, data, has_hint):
    with pytest.raises(decentral.UserError) as error:
        decentral.run(config_of(decentral.Task(nn.Linear(4, 4), loss, data)))
    assert ("must be named `model`" in str(error.value)) == has_hint
