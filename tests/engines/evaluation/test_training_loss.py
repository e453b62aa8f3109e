"""The training loss of the averaged model, its gap to the optimum, and the record of step 0."""

import json

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral import UserError
from decentral.analysis.results import curves, groups, runs
from decentral.tasks.logistic import logistic
from decentral.tasks.quadratic import quadratic

CONFIG = {
    "workers": 3,
    "steps": 6,
    "dtype": "float64",
    "task": {"name": "quadratic", "curvature_spread": 0.5},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "local_sgd", "period": 4},
    "network": {"compute_ms": 1},
    "record": {"every": 1, "evaluate_every": 3},
}


def loss_of(model, task):
    with torch.no_grad():
        return float(task.compute(model.double(), task.train.tensors)[0])


def test_the_gap_and_the_distance_are_those_of_the_mean_model():
    result, task = decentral.run(CONFIG), quadratic(3, 0, curvature_spread=0.5)
    task.model.x.data = task.optimum
    last, loss = result.metrics.iloc[-1], loss_of(result.model, task)
    assert last.train_loss_of_mean == pytest.approx(loss, rel=1e-12)
    assert last.optimality_gap == pytest.approx(loss - loss_of(task.model, task), rel=1e-12)
    assert last.distance_to_optimum == pytest.approx((result.model.x - task.optimum).norm().item())
    assert [*result.metrics][-3:] == ["train_loss_of_mean", "optimality_gap", "distance_to_optimum"]


def test_exact_gradients_close_the_gap_of_the_task_logistic():
    task = {"name": "logistic", "samples_per_worker": 40, "batch_size": 40, "dim": 3}
    keys = CONFIG | {"task": task, "algorithm": "parallel_sgd", "steps": 300, "record": {}}
    assert decentral.run(keys).metrics.distance_to_optimum.iloc[-1] < 1e-10
    assert logistic(3, 0).solve is not None


def numbered(samples):
    """The loss of sample i is i."""
    data = torch.zeros(samples, 1), torch.arange(samples).double()
    return decentral.Task(nn.Linear(1, 1), lambda out, y: (0 * out + y).mean(), data)


def test_the_training_loss_is_of_all_samples_or_of_one_draw():
    def losses(samples, **keys):
        metrics = decentral.run(CONFIG, task=numbered(samples), **keys).metrics
        return {*metrics.train_loss_of_mean.dropna().round(9)}

    assert losses(2000) == {999.5}
    assert losses(3000, **{"record.train_samples": 3000}) == {1499.5}
    (drawn,) = losses(3000)
    assert 0 < abs(drawn - 1499.5) < 40  # 3.6 standard deviations


def test_a_callback_keeps_a_column_that_it_has_had():
    metrics = decentral.run(CONFIG, callbacks=[lambda _: {"optimality_gap": 7.0}]).metrics
    assert {*metrics.optimality_gap} == {7.0}


def test_step_0_is_in_the_curves_and_in_no_row(tmp_path):
    result = decentral.run(CONFIG, out=tmp_path, checkpoint={"every": 6})
    assert [*result.metrics.step] == [1, 2, 3, 4, 5, 6]
    assert [*result.workers.step.unique()] == [3, 6]
    lines = (tmp_path / "metrics.jsonl").read_text().splitlines()
    assert [json.loads(line)["step"] for line in lines] == [1, 2, 3, 4, 5, 6]
    assert result.metrics.loss.equals(decentral.run(CONFIG).metrics.loss)
    decentral.resume(tmp_path, steps=9)
    (group,) = groups.group([runs.read(tmp_path)])
    task = quadratic(3, 0, curvature_spread=0.5)
    for column in ("eval_loss", "train_loss_of_mean", "loss", "eval_loss_best"):
        curve = curves.curve(0, group, column)
        assert [curve.x[axis][0] for axis in ("step", "bytes", "time")] == [0, 0, 0]
        assert curve.mean[0] == pytest.approx(loss_of(task.model, task), rel=1e-5)
    np.testing.assert_array_equal(curves.curve(0, group, "optimality_gap").x["step"], [0, 3, 6, 9])


def test_a_sweep_cannot_pick_by_a_gap_that_the_task_does_not_know(tmp_path):
    pick = {"keys": ["optimizer.lr"], "by": "optimality_gap"}
    sweep = CONFIG | {"task": "digits", "compare": {"grid": {"optimizer.lr": [1, 2]}, "pick": pick}}
    with pytest.raises(UserError, match=r"compare\.pick\.by: the task does not know its optimum"):
        decentral.compare(sweep, out=tmp_path)
