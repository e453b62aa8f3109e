"""The rules of an evaluation hold for many kinds of model, loss and batch."""

import math

import pytest
import torch
from sklearn.metrics import roc_auc_score
from torch import nn
from torch.nn import functional as F
from torch.utils.data import default_collate

import decentral
from decentral import Task
from decentral.analysis.results.groups import group
from decentral.analysis.results.ranking import main_columns
from decentral.analysis.results.runs import read_all
from decentral.config.reading import load
from decentral.engines.preflight import prepare

pytestmark = pytest.mark.slow

RANDOM = {"generator": torch.Generator().manual_seed(0), "dtype": torch.float64}
X = torch.randn(41, 5, **RANDOM)
Y = X.argmax(1)
SEQUENCES = torch.randn(41, 6, 5, **RANDOM)
LENGTHS = torch.arange(41) // 7 + 1
TOKENS = SEQUENCES.argmax(2).masked_fill(torch.arange(6) >= LENGTHS[:, None], -100)


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


def config_of(task, **record):
    return {
        "workers": 2,
        "steps": 2,
        "dtype": "float64",
        "task": {"name": task, "batch_size": 4},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "parallel_sgd"},
        "network": {"compute_ms": 1},
        "record": record,
    }


def squares(output, target):
    return (output[..., 0] - target.clamp(min=0)).square()


def mean_square(output, target):
    return squares(output, target).mean()


def masked(output, target):
    return (squares(output, target) * (target >= 0)).sum() / (target >= 0).sum().clamp(min=1)


def weighted_positions(output, target):
    weights = torch.arange(6)  # this denominator does not grow with the batch
    return (squares(output, target).mean(0) * weights).sum() / weights.sum()


def time_first(samples):
    return tuple(part.transpose(0, 1) for part in default_collate(samples))


def concatenated(samples):
    inputs, target = default_collate(samples)
    return inputs[target >= 0], target[target >= 0]


MEANS = {
    "scaled": (lambda out, y: 0.5 * F.cross_entropy(out.mT, y), None),
    "masked": (masked, None),
    "weighted positions": (weighted_positions, None),
    "time first": (mean_square, time_first),
    "masked, time first": (masked, time_first),
    "concatenated": (mean_square, concatenated),
}


@pytest.mark.parametrize(("size", "order"), [(1, 1), (6, -1), (None, 1)])
@pytest.mark.parametrize("name", MEANS)
def test_a_mean_equals_that_of_the_whole_test_set(name, size, order):
    loss, collate = MEANS[name]
    rows = [*zip(SEQUENCES, TOKENS, strict=True)]
    task = Task(nn.Linear(5, 5), loss, rows[:8], rows[::order], collate=collate)
    result = decentral.run(config_of(task, batch_size=size))
    inputs, target = (collate or default_collate)(rows)
    expected = loss(result.model(inputs), target).item()
    for column in result.metrics.eval_loss, result.workers.eval_loss:
        assert column.iloc[-1] == pytest.approx(expected, rel=1e-9)


def auc(output, target):
    return roc_auc_score(target, output.softmax(1), multi_class="ovr")


class Auc:
    def reset(self):
        self.batches = []

    def update(self, output, target):
        self.batches.append((output, target))

    def compute(self):
        return auc(*map(torch.cat, zip(*self.batches, strict=True)))


class CheckedAuc(Auc):
    def update(self, output, target):
        assert len(target) > 3
        super().update(output, target)


@pytest.mark.parametrize(
    ("metric", "size"),
    [
        (auc, 2),
        (auc, None),
        (Auc(), 2),
        (CheckedAuc(), 41),
        (lambda model, batch: auc(model(batch[0]), batch[1]), 41),
    ],
)
def test_a_metric_that_fails_loses_only_its_own_value(metric, size, tmp_path):
    options = {"metrics": {"auc": metric}, "test_shards": [range(3), range(41)]}
    task = Task(nn.Linear(5, 5), F.cross_entropy, (X, Y), (X, Y), **options)
    result = decentral.run(config_of(task, batch_size=size, evaluate_every=1), out=tmp_path)
    output, workers = result.model(X).detach(), result.workers.tail(2)
    assert result.summary["final"]["eval_auc"] == pytest.approx(auc(output, Y))
    assert [*workers.own_auc] == pytest.approx([math.nan, auc(output, Y)], nan_ok=True)
    assert workers.own_loss.iloc[0] == pytest.approx(F.cross_entropy(output[:3], Y[:3]).item())
    assert str(result.summary["warnings"]).count("the metric auc is NaN") == 1


class FrailMetric:
    """A metric of each form, which fails while `is_broken`."""

    is_broken = False

    @classmethod
    def score(cls, output=None, target=None):
        if cls.is_broken:
            raise OSError("the file server is down")
        return torch.tensor(7.0)

    def reset(self):
        pass

    def update(self, output, target):
        pass

    def compute(self):
        return self.score()


class FrailUpdate(FrailMetric):
    def update(self, output, target):
        self.score()


@pytest.mark.parametrize(
    ("metric", "size"),
    [
        (lambda output, target: FrailMetric.score(), 41),
        (lambda output, target: FrailMetric.score(), 8),
        (lambda output, target: {"frail": FrailMetric.score()}, 8),
        (FrailMetric(), 8),
        (FrailUpdate(), 8),
    ],
)
def test_a_resume_repeats_a_last_evaluation_whose_metric_has_failed(
    metric, size, tmp_path, monkeypatch
):
    task = Task(nn.Linear(5, 5), F.cross_entropy, (X, Y), (X, Y), metrics={"frail": metric})
    config = config_of(task, batch_size=size, evaluate_every=1, every=1) | {"steps": 3}
    callbacks = [lambda progress: monkeypatch.setattr(FrailMetric, "is_broken", True)]
    first = decentral.run(config, out=tmp_path, callbacks=callbacks)
    assert first.summary["status"] == "done"
    assert "server is down" in str(first.summary["warnings"])
    assert math.isnan(first.metrics.filter(regex="^eval.*frail$").iloc[-1, 0])
    monkeypatch.undo()
    resumed = decentral.resume(tmp_path, **{"task.name": task})
    assert "evaluation_error" not in resumed.summary
    assert resumed.workers.step.equals(first.workers.step)
    metrics = resumed.metrics
    values = metrics.filter(regex="^eval.*frail$").squeeze()
    assert [*values] == pytest.approx([7, math.nan, 7], nan_ok=True)
    summary = decentral.run(config, callbacks=callbacks).summary  # without a directory
    assert "server is down" in summary["evaluation_error"]
    assert summary["final"]["eval_loss"] == metrics.eval_loss.iloc[-1]


def test_a_metric_that_returns_nan_has_not_failed():
    metrics = {"undefined": lambda output, target: torch.tensor(math.nan)}
    task = Task(nn.Linear(5, 5), F.cross_entropy, (X, Y), (X, Y), metrics=metrics)
    assert "evaluation_error" not in decentral.run(config_of(task)).summary


def test_a_metric_that_rejects_a_diverged_model_does_not_fail_the_run(tmp_path):
    task = Task(nn.Linear(5, 5), mean_square, (X, Y), (X, Y), metrics={"auc": auc})
    keys = {"steps": 9, "optimizer.lr": 1e200, "on_not_finite": "continue"}
    summary = decentral.run(config_of(task), out=tmp_path, **keys).summary
    assert "the metric auc is NaN" in str(summary["warnings"])
    assert "evaluation_error" not in summary


def contrastive(embeddings, labels):
    distances = (embeddings[:, None] - embeddings).square().sum(-1)
    return torch.where(labels[:, None] == labels, distances, (4 - distances).relu()).mean()


def ordinal(output, grades):
    return F.binary_cross_entropy_with_logits(output, (grades[:, None] >= torch.arange(5)).double())


def focal(output, target):
    p = output.softmax(1).gather(1, target[:, None])
    return -((1 - p) ** 2 * p.log()).mean()


class WithOwnLoss(nn.Linear):
    def forward(self, x, labels):
        logits = super().forward(x)
        return {"loss": self.loss(logits, labels), "logits": logits}


CLASSIFIERS = {
    "focal": focal,
    "hinge": F.multi_margin_loss,
    "one against all": lambda out, y: F.mse_loss(out.sigmoid(), torch.eye(5)[y].double()),
    "margin": lambda out, y: F.cross_entropy(out - 9 * torch.eye(5)[y], y),
}
OTHERS = {
    "contrastive": contrastive,
    "ordinal": ordinal,
    "regression": mean_square,
    "distances": lambda out, y: F.cross_entropy(-out, y),
}


@pytest.mark.parametrize("is_in_model", [False, True])
@pytest.mark.parametrize("name", CLASSIFIERS | OTHERS)
def test_the_default_accuracy_is_doubtful_unless_the_loss_confirms_it(name, is_in_model):
    model = WithOwnLoss(5, 5) if is_in_model else nn.Linear(5, 5)
    model.loss = (CLASSIFIERS | OTHERS)[name]
    task = Task(model, None if is_in_model else model.loss, (X, Y), (X, Y))
    plan = prepare(load(config_of(task))).evaluation
    assert "accuracy" in plan.metrics
    assert plan.has_doubtful_accuracy == (name in OTHERS)
    assert ("the accuracy may be wrong" in str(plan.warnings)) == (name in OTHERS)


def weighted_kappa(output, target):
    costs = (torch.arange(5)[:, None] - torch.arange(5)).square().to(output)
    chance = torch.outer(torch.eye(5).to(output)[target].mean(0), output.softmax(1).sum(0))
    return (costs[target] * output.softmax(1)).sum() / (costs * chance).sum()


@pytest.mark.parametrize(
    ("loss", "main"), [(weighted_kappa, "eval_loss"), (F.cross_entropy, "eval_accuracy")]
)
def test_a_doubtful_accuracy_is_recorded_but_decides_no_winner(loss, main, tmp_path):
    result = decentral.run(config_of(Task(nn.Linear(5, 5), loss, (X, Y), (X, Y))), out=tmp_path)
    right = (result.model(X).argmax(1) == Y).double().mean().item()
    assert result.summary["final"]["eval_accuracy"] == pytest.approx(right)
    assert main_columns(group(read_all([tmp_path])))[0].name == main


def test_equal_workers_have_similar_results_if_the_classes_alternate():
    data = torch.zeros(2000, 1), torch.arange(2000) % 2
    task = Task(nn.Linear(1, 2), F.cross_entropy, data, data)
    workers = decentral.run(config_of(task, worker_test_samples=1000)).workers
    assert [*workers.eval_accuracy] == pytest.approx([0.5, 0.5], abs=0.04)  # 3.5 deviations


def squeezing(output, target):
    return F.binary_cross_entropy_with_logits(output.squeeze(), target)


def test_the_default_batch_size_avoids_a_last_batch_that_fails():
    data = X[:33], X[:33, 0].sigmoid()
    task = Task(nn.Linear(5, 1), squeezing, data, data, collate=default_collate)
    result = decentral.run(config_of(task))
    expected = squeezing(result.model(data[0]), data[1]).item()
    for column in "eval_loss", "train_loss_of_mean":
        assert result.summary["final"][column] == pytest.approx(expected)


@pytest.mark.parametrize(
    ("loss", "size"), [(squeezing, 4), (lambda out, y: F.mse_loss(out.view(4), y), None)]
)
def test_any_other_last_batch_that_fails_is_found_before_training(loss, size):
    data, whole_batches = (X, X[:, 0]), (X[:40], X[:40, 0])
    config = config_of(Task(nn.Linear(5, 1), loss, data, data), batch_size=size)
    (warning,) = prepare(load(config)).evaluation.warnings
    assert "41 held-out samples ends with a batch of 1" in warning
    config = config_of(Task(nn.Linear(5, 1), loss, data, whole_batches), batch_size=size)
    assert decentral.run(config).summary["final"].keys() >= {"eval_loss", "train_loss_of_mean"}
