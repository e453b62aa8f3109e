"""A loss that returns a dict trains on `loss`, and its other scalars are metrics."""

import pytest
import torch
from torch import nn

import decentral
from tests.helpers.runs import small_config

pytestmark = pytest.mark.slow
X = torch.randn(83, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = torch.where(X[:, 0] > 1, -100, X.argmax(1))


def run(loss, **overrides):
    torch.manual_seed(0)
    task = decentral.Task(nn.Linear(3, 3), loss, (X[:60], Y[:60]), (X[60:], Y[60:]))
    keys = {"task": {"name": task, "batch_size": 8}, "record.batch_size": 7, "dtype": "float64"}
    return decentral.run(small_config(), workers=3, steps=4, **keys, **overrides)


@pytest.mark.parametrize("engine", ["sim", pytest.param("ray", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("takes_model", [False, True])
def test_the_parts_of_a_loss_are_recorded_and_change_no_training(engine, takes_model, request):
    def parts(output, target):
        entropy = nn.functional.cross_entropy(output, target)
        accuracy = (output.argmin(1) == target).sum() / (target >= 0).sum()  # not the default
        return {"kl": entropy.detach(), "loss": 2 * entropy, "accuracy": accuracy, "all": output}

    def of_model(model, batch):
        return parts(model(batch[0]), batch[1])

    if engine == "ray":
        request.getfixturevalue("cluster")
    result = run(of_model if takes_model else parts, engine=engine)
    final = result.summary["final"]
    expected = parts(result.model(X[60:]), Y[60:])
    for name in "loss", "kl", "accuracy":
        assert final[f"eval_{name}"] == pytest.approx(expected[name].item())
    plain = run(lambda output, target: parts(output, target)["loss"]).summary["final"]
    for column in "loss", "eval_loss", "train_loss_of_mean":
        assert final[column] == pytest.approx(plain[column], rel=1e-12)
    assert "eval_kl_workers" in final


@pytest.mark.parametrize("pack", [lambda loss: (loss, {}), lambda loss: {"total": loss}])
def test_any_other_result_of_a_loss_is_explained(pack):
    with pytest.raises(decentral.UserError, match=r"a loss must return .* got (tuple|{'total')"):
        run(lambda output, target: pack(output.mean()))
