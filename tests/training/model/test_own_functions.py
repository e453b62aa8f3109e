"""A loss or a metric that refers to the model is copied together with it."""

import pickle
from argparse import Namespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from tests.helpers.programs import Saver, mlp, points

pytestmark = pytest.mark.slow

SAVER = None
WEIGHT = 1.0


def run(model, loss, callbacks=(), **keys):
    torch.manual_seed(1)
    data = points()
    task = decentral.Task(model, loss, data[:-8], data[-8:], **keys)
    config = {"workers": 2, "steps": 6, "dtype": "float64", "record": {"every": 1, "batch_size": 3}}
    config |= {"optimizer": {"name": "sgd", "lr": 0.1}, "algorithm": "parallel_sgd"}
    return decentral.run(config, task={"name": task, "batch_size": 4}, callbacks=callbacks)


def new_model():
    torch.manual_seed(0)
    return mlp()


def penalty():
    return WEIGHT * SAVER.output.square().mean()


def reads_globals(output, target):
    return F.cross_entropy(output, target) + penalty()


def takes_model(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1]) + WEIGHT * model[:2](batch[0]).square().mean()


@pytest.mark.parametrize("is_compiled", [False, True])
def test_a_loss_reaches_a_hook_through_globals_which_a_callback_still_changes(
    is_compiled, monkeypatch
):
    def anneal(progress):
        globals()["WEIGHT"] = 1 / progress.step

    model = new_model()
    monkeypatch.setitem(globals(), "SAVER", Saver(model[1]))
    monkeypatch.setitem(globals(), "WEIGHT", 1.0)
    result = run(
        torch.compile(model, backend="eager") if is_compiled else model, reads_globals, [anneal]
    )
    globals()["WEIGHT"] = 1.0
    expected = run(new_model(), takes_model, [anneal])
    assert [*result.metrics.loss] == pytest.approx([*expected.metrics.loss], rel=1e-12)
    assert SAVER.output is None


class Weighted(nn.Module):
    def __init__(self, args):
        super().__init__()
        self.args = args

    def forward(self, output, target):
        return self.args.weight * F.cross_entropy(output, target)


def test_a_callback_changes_settings_that_the_loss_shares_with_the_model():
    model = new_model()
    model.args = args = Namespace(weight=1.0)
    losses = run(model, Weighted(args), [lambda _: setattr(args, "weight", 0.0)]).metrics.loss
    assert (losses[0] > 0, losses.iloc[-1]) == (True, 0)


def test_only_a_metric_that_reads_the_pass_is_averaged_over_batches():
    model = new_model()
    saver = Saver(model[1])
    metrics = {
        "size": lambda output, target: saver.output.square().mean(),
        "largest": lambda output, target: output.max() / model[2].out_features,
    }
    result = run(model, F.cross_entropy, metrics=metrics)
    torch.manual_seed(1)
    x = torch.stack([x for x, _ in points()[-8:]])
    final = result.summary["final"]
    assert final["eval_size"] == pytest.approx(result.model[:2](x).square().mean().item())
    assert final["eval_largest"] == pytest.approx(result.model(x).max().item() / 3)
    pickle.dumps(result.model)  # it holds none of the lambdas
