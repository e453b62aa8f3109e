"""Metrics get the targets, the batches, the data and the direction that the user means."""

import json
import math
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss, normalize

import decentral
from decentral import Task, UserError
from decentral.analysis.sweeps.spec import read_sweep
from decentral.engines.checkpoints import best_model

pytestmark = pytest.mark.slow

X = torch.randn(60, 5, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
TOKENS = (torch.arange(60)[:, None] + torch.arange(4)) % 7
CONFIG = {
    "workers": 3,
    "steps": 7,
    "optimizer": {"name": "adam", "lr": 0.5},
    "algorithm": {"name": "local_sgd", "period": 4},
    "network": {"compute_ms": 1},
}


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


def run(task, **keys):
    return decentral.run(CONFIG | {"task": {"name": task, "batch_size": 6}}, **keys)


def classifier(**options):
    return Task(nn.Linear(5, 3), cross_entropy, **{"train": (X, Y), "test": (X, Y)} | options)


def next_token(scores, target):
    return cross_entropy(scores[:, :-1].transpose(1, 2), target[:, 1:])


def with_second_head(scores, target):
    padded = nn.functional.pad(target[:, 1:], (0, 1), value=-100)
    loss = cross_entropy(scores.flatten(0, 1), padded.flatten())
    return loss + 0 * cross_entropy(scores[:, 0], target[:, 0])


@pytest.mark.parametrize("loss", [next_token, with_second_head])
def test_metrics_compare_the_tokens_that_the_loss_compares(loss):
    metrics = {"ppl": pytest.importorskip("torchmetrics.text").Perplexity(), "own": next_token}
    summary = run(Task(nn.Embedding(7, 7), loss, *[(TOKENS, TOKENS)] * 2, metrics=metrics)).summary
    final = summary["final"]
    assert final["eval_accuracy"] == 1
    assert final["eval_ppl"] == pytest.approx(math.exp(final["eval_loss"]), rel=1e-5)
    assert final["eval_own"] == pytest.approx(final["eval_loss"], rel=1e-5)
    assert "the metric own gets unshifted targets" in summary["warnings"][0]


@pytest.mark.parametrize(
    ("tokens", "loss"),
    [
        (TOKENS, lambda out, y: -out.log_softmax(2)[:, :-1].gather(2, y[:, 1:, None]).mean()),
        (Y + 1, lambda out, y: cross_entropy(out, y - 1)),
    ],
)
def test_an_accuracy_that_the_loss_does_not_confirm_is_marked_as_doubtful(tokens, loss):
    summary = run(Task(nn.Embedding(7, 7), loss, *[(tokens, tokens)] * 2)).summary
    (warning,) = summary["warnings"]
    assert warning.startswith("the accuracy may be wrong")
    assert summary["doubtful_accuracy"]
    assert "eval_accuracy" in summary["final"]


IMAGES = X.view(20, 3, 5)
PIXELS = IMAGES.argmax(1)


def test_an_accuracy_of_positions_does_not_replace_the_losses_of_workers():
    result = run(Task(nn.Conv1d(3, 3, 1), cross_entropy, *[(IMAGES, PIXELS)] * 2))
    final, losses = result.summary["final"], result.workers.eval_loss
    assert final["eval_loss_workers"] == pytest.approx(losses.mean())
    assert final["eval_loss_worst"] == pytest.approx(losses.max())
    assert "eval_accuracy_workers" in final


class Heads(nn.Conv1d):
    def forward(self, x):
        return {"aux": -x, "out": super().forward(x)}


@pytest.mark.parametrize(
    "weights", [{"aux": 0.4, "out": 1}, {"out": 1, "aux": 0.4}, {"aux": 1, "out": 1}]
)
def test_the_accuracy_of_several_heads_is_that_of_the_last_with_the_largest_weight(weights, capsys):
    def loss(output, target):
        return sum(w * cross_entropy(output[head], target) for head, w in weights.items())

    result = run(Task(Heads(3, 3, 1), loss, *[(IMAGES, PIXELS)] * 2))
    expected = (result.model(IMAGES)["out"].argmax(1) == PIXELS).float().mean().item()
    assert result.summary["final"]["eval_accuracy"] == pytest.approx(expected)
    assert f"scores of call {[*weights].index('out') + 1}," in capsys.readouterr().err


def test_an_accuracy_of_only_some_positions_has_a_warning():
    task = Task(
        nn.Embedding(7, 7), lambda out, y: cross_entropy(out[:, -1], y[:, -1]), *[(TOKENS,) * 2] * 2
    )
    (warning,) = run(task).summary["warnings"]
    assert "counts only the positions" in warning


@pytest.mark.parametrize("name", ["f1", "error"])
@pytest.mark.parametrize("takes_model", [False, True])
def test_a_mean_over_samples_causes_no_warning_whatever_its_name(name, takes_model):
    metric = (lambda model, batch: model(batch[0]).mean()) if takes_model else cross_entropy
    summary = run(classifier(metrics={name: metric}), record={"batch_size": 7}).summary
    assert "warnings" not in summary


def rmse(output, target):
    return mse_loss(output, target).sqrt()


def test_a_loss_that_is_no_mean_names_the_key_that_makes_it_exact(capsys):
    task = Task(nn.Linear(5, 5), rmse, *[(X, X.flip(1) ** 3)] * 2)
    assert "warnings" not in run(task).summary
    assert "batches of 6 samples, as in training (record.batch_size)" in capsys.readouterr().err
    result = run(task, record={"batch_size": 60})
    exact = rmse(result.model(X), X.flip(1) ** 3).item()
    assert result.summary["final"]["eval_loss"] == pytest.approx(exact)
    assert "warnings" not in result.summary


def in_batch(model, batch):
    left, right = batch
    return contrastive(model(left) @ right.T, None)


def pairs(workers, seed):
    """Training makes the test loss worse, and smaller batches make it smaller."""
    model = nn.Linear(5, 5, bias=False)
    nn.init.zeros_(model.weight)
    return Task(model, in_batch, (X, X), (X, -X))


def stopped_pairs(directory, has_batch_size=True):
    record = {"every": 1, "evaluate_every": 1, "metric_for_best_model": "loss", "batch_size": 60}
    keys = {"record": record | {"early_stopping_patience": 3}, "optimizer.lr": 0.02}
    run(pairs, out=directory, callbacks=[lambda p: p.stop() if p.step == 2 else None], **keys)
    if not has_batch_size:  # as up to release 0.7.0
        info = json.loads((directory / "best.json").read_text())
        del info["batch_size"]
        (directory / "best.json").write_text(json.dumps(info))


@pytest.mark.parametrize("size", [6, 60])
def test_a_resumed_run_compares_values_of_one_batch_size(tmp_path, size):
    stopped_pairs(tmp_path)
    result = decentral.resume(tmp_path, **{"record.batch_size": size})
    best, summary = result.summary["best"], result.summary
    losses = [in_batch(result.best_model, (x, -x)) for x in X.split(size)]
    assert (best["step"], summary["final"]["step"]) == (1, 4)
    assert best["value"] == pytest.approx(torch.stack(losses).mean().item())
    assert best == json.loads((tmp_path / "best.json").read_text())
    assert ("now has the eval_loss" in str(summary.get("warnings"))) == (size == 6)


def test_a_best_model_that_cannot_be_evaluated_again_is_reported(tmp_path, monkeypatch):
    stopped_pairs(tmp_path)
    monkeypatch.setattr(best_model, "evaluate_module", lambda *_: {"loss": math.nan})
    with pytest.raises(UserError, match="must stay 60"):
        decentral.resume(tmp_path, **{"record.batch_size": 30})
    assert "warnings" not in decentral.resume(tmp_path).summary


def test_a_best_model_without_a_batch_size_keeps_its_value(tmp_path, monkeypatch):
    stopped_pairs(tmp_path, has_batch_size=False)
    stored = json.loads((tmp_path / "best.json").read_text())
    monkeypatch.setattr(best_model, "evaluate_module", lambda *_: {"loss": 1.0})
    assert decentral.resume(tmp_path).summary["best"] == stored


class Similarities(nn.Linear):
    def forward(self, x):
        codes = normalize(super().forward(x))
        return codes @ codes.T


def contrastive(scores, _):
    return cross_entropy(scores, torch.arange(len(scores)))


def finds_itself(scores, _):
    return (scores.argmax(1) == torch.arange(len(scores))).float().mean()


@pytest.mark.parametrize("accuracy", [None, finds_itself])
def test_in_batch_scores_are_evaluated_in_batches_like_those_of_training(accuracy):
    result = run(Task(Similarities(5, 9), contrastive, (X, X), (X, X), accuracy=accuracy))
    final, losses = result.summary["final"], [contrastive(result.model(x), x) for x in X.split(6)]
    assert final["eval_loss"] == pytest.approx(torch.stack(losses).mean().item())
    assert accuracy is None or final["eval_accuracy"] == 1


def extremes(output, target):
    return {"max": output.max(), "minValue": output.min(), "all": output}


class Counts:
    def reset(self):
        self.counts = torch.zeros(3)

    def update(self, output, target):
        self.counts += target.bincount(minlength=3)

    def compute(self):
        return dict(enumerate(self.counts))


@pytest.mark.parametrize(
    ("engine", "size"), [("sim", 7), ("sim", 60), pytest.param("ray", 7, marks=pytest.mark.nightly)]
)
def test_each_number_of_a_dict_has_a_column(request, engine, size, capsys):
    if engine == "ray":
        request.getfixturevalue("cluster")
    task = classifier(metrics={"out": extremes, "n": Counts()}, validation=(X[:9], Y[:9]))
    result = run(task, engine=engine, record={"batch_size": size})
    final, output = result.summary["final"], result.model(X)
    assert final["eval_out_min_value"] == pytest.approx(output.min().item())
    assert final["validation_out_max"] == pytest.approx(output[:9].max().item())
    assert [final[f"eval_n_{label}_workers"] for label in range(3)] == Y.bincount().tolist()
    assert "lacks ['all']" in capsys.readouterr().err


def test_each_member_of_a_collection_has_a_column_and_a_direction():
    library = pytest.importorskip("torchmetrics")
    kinds = library.MatthewsCorrCoef, library.HammingDistance
    collection = library.MetricCollection([kind("multiclass", num_classes=3) for kind in kinds])
    result = run(classifier(metrics=collection))
    final, name = result.summary["final"], "eval_multiclass_matthews_corr_coef"
    assert final[name] == pytest.approx(
        collection(result.model(X), Y)[next(iter(collection))].item()
    )
    assert final[f"{name}_worst"] < final[f"{name}_workers"]
    name = "eval_multiclass_hamming_distance"
    assert final[f"{name}_worst"] > final[f"{name}_workers"]
    assert "warnings" not in result.summary
    assert "val_multiclass_hamming_distance" in classifier(metrics={"val": collection}).metrics


def test_the_best_model_the_worst_worker_and_reports_use_the_declared_direction(tmp_path):
    task = classifier(metrics={"log_score": cross_entropy, "other": cross_entropy})
    record = {"evaluate_every": 2, "metric_for_best_model": "log_score"}
    with pytest.raises(UserError, match="log_score does not say which direction is better"):
        run(task, record=record)
    for name, lr in ("bad", 1e-3), ("good", 0.2):
        keys = {"record": record | {"greater_is_better": {"log_score": False}}, "optimizer.lr": lr}
        result = run(task, out=tmp_path / name, **keys)
    assert result.summary["best"]["value"] == result.metrics.eval_log_score.min()
    final = result.summary["final"]
    assert final["eval_log_score_worst"] > final["eval_log_score_workers"]
    decentral.write_report([tmp_path], tmp_path / "report", figures=False)
    head, _, bad, good = (tmp_path / "report/table.md").read_text().splitlines()[2:6]
    cells = zip(*(line.split(" | ") for line in (head, bad, good)), strict=True)
    bold = {title: ("*" in a, "*" in b) for title, a, b in cells}
    assert (bold[r"test log\_score"], bold["test other"]) == ((False, True), (False, False))


def test_a_metric_without_a_direction_has_no_worst_worker_and_its_target_needs_one(tmp_path):
    result = run(classifier(metrics={"fid_score": cross_entropy}), out=tmp_path / "run")
    assert "eval_fid_score_workers" in result.metrics
    assert "eval_fid_score_worst" not in result.metrics
    assert "warnings" not in result.summary
    write = partial(decentral.write_report, [tmp_path / "run"], tmp_path / "report", figures=False)
    with pytest.raises(UserError, match="write 'eval_fid_score>=9' or 'eval_fid_score<=9'"):
        write(targets="eval_fid_score=9")
    for sign, shown in ("<=", "≤ 9"), (">=", "≥ 9"):
        assert shown in write(targets=f"eval_fid_score{sign}9").with_name("table.md").read_text()


def test_a_resumed_run_keeps_the_directions_that_it_has_stored(tmp_path):
    task = classifier(metrics={"error": cross_entropy})
    record = {"evaluate_every": 2, "metric_for_best_model": "error"}
    keys = {"out": tmp_path, "checkpoint": {"every": 2}, "auto_resume": True}
    run(task, record=record | {"greater_is_better": False}, **keys)
    result = run(task, record=record, steps=12, **keys)
    assert result.summary["best"]["value"] == result.metrics.eval_error.min()
    assert result.summary["final"]["step"] == 12


class Noisy(torch.utils.data.TensorDataset):
    def __getitem__(self, index):
        return X[index] + torch.randn(5), Y[index]


def validated(workers, seed):
    return classifier(train=Noisy(X), test=None, validation=(X[:11], Y[:11]))


def test_a_validation_set_of_the_user_chooses_the_best_model():
    task = validated(3, 0)
    result = run(task, record={"evaluate_every": 2, "metric_for_best_model": "loss"})
    expected = cross_entropy(result.best_model(X[:11]), Y[:11]).item()
    assert result.summary["best"]["value"] == pytest.approx(expected, rel=1e-5)
    compare = {"grid": {"optimizer.lr": [0.1, 0.2]}, "pick": {"keys": ["optimizer.lr"]}}
    assert read_sweep(CONFIG | {"task": validated, "compare": compare}).points
    with pytest.raises(UserError, match="its own validation set"):
        run(task, **{"task.validation": 0.2})


def test_a_model_that_is_recalibrated_on_augmented_data_is_the_evaluated_one():
    model = nn.Sequential(nn.BatchNorm1d(5), nn.Linear(5, 3))
    result = run(Task(model, cross_entropy, Noisy(X), (X, Y)), buffers="recalibrate")
    expected = cross_entropy(result.model.eval()(X), Y).item()
    assert result.summary["final"]["eval_loss"] == pytest.approx(expected, rel=1e-5)
