"""A task's own `evaluate`, the schedule `plateau`, and metrics that follow a plain loop."""

import copy
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import decentral

X = torch.randn(90, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = X[:, :1] * X[:, 1:2] + X[:, 2:3]
TRAIN, TEST = (X[:60], Y[:60]), (X[60:], Y[60:])


@pytest.fixture(params=["sim", pytest.param("ray", marks=pytest.mark.slow)])
def engine(request):
    if request.param == "ray":
        request.getfixturevalue("cluster")
    return request.param


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Dropout(0.0), nn.Linear(6, 1)).double()


def config(task, **keys):
    return {
        "workers": 2,
        "steps": 12,
        "dtype": "float64",
        "task": {"name": task, "sampling": "full"},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "local_sgd", "period": 3},
        "record": {"every": 2, "evaluate_every": 4},
    } | keys


def validate(model):
    assert not any(layer.training for layer in model.modules())
    assert not torch.is_grad_enabled()
    error = F.mse_loss(model(TEST[0]), TEST[1])
    return {"error": error, "score": -error.item(), "draw": torch.rand(())}


def task_with(evaluate=validate, **arguments):
    return decentral.Task(network(), F.mse_loss, TRAIN, evaluate=evaluate, **arguments)


def test_evaluate_gets_the_averaged_model_and_cannot_change_the_training(engine):
    def destructive(model):
        numbers = validate(model)
        model.train()[0].weight.zero_()
        return numbers

    result = decentral.run(config(task_with(destructive, test=TEST), engine=engine, ema=0.5))
    rows = result.metrics.dropna(subset="eval_error")
    assert [*rows.step] == [4, 8, 12]
    assert [*rows.eval_error] == pytest.approx([*rows.eval_loss], abs=1e-12)
    assert [*rows.eval_error_ema] == pytest.approx([*rows.eval_loss_ema], abs=1e-12)
    assert rows.eval_draw.nunique() == 1
    without = decentral.run(config(task_with(None)))
    torch.testing.assert_close(result.model.state_dict(), without.model.state_dict())


def test_a_number_of_evaluate_chooses_the_best_model_and_stops_early():
    scores = iter([1, 5, 2, 3, 9])
    record = {"every": 2, "evaluate_every": 2, "early_stopping_patience": 2}
    record |= {"metric_for_best_model": "auc", "greater_is_better": True}
    task = task_with(lambda model: {"auc": next(scores)})
    result = decentral.run(config(task, record=record))
    assert (result.summary["best"]["step"], result.summary["best"]["metric"]) == (4, "eval_auc")
    assert result.summary["final"]["step"] == 8
    expected = decentral.run(config(task_with(None), steps=4)).model
    torch.testing.assert_close(result.best_model.state_dict(), expected.state_dict())


def failing_task(workers, seed, flag: str):
    def evaluate(model):
        if Path(f"{flag}.fails").exists() and not model[0].weight.equal(network()[0].weight):
            raise ValueError("no such split")
        return validate(model)

    return task_with(evaluate)


def test_an_error_in_evaluate_saves_a_checkpoint_and_a_resume_repeats_it(engine, tmp_path):
    (flag := tmp_path / "flag.fails").touch()
    keys = config(failing_task, engine=engine)
    keys["task"]["flag"] = str(tmp_path / "flag")
    with pytest.raises(decentral.RunError, match=r"(?s)`evaluate` has failed at step 4.*no such"):
        decentral.run(keys, out=tmp_path / "run")
    assert [path.name for path in tmp_path.glob("run/checkpoints/*")] == ["step-00000004"]
    flag.unlink()
    resumed = decentral.run(keys, out=tmp_path / "run", auto_resume=True).metrics.eval_error
    whole = decentral.run(keys, engine="sim", out=tmp_path / "whole").metrics.eval_error
    assert [*resumed.dropna()] == pytest.approx([*whole.dropna()], abs=1e-12)


def test_an_error_in_the_last_evaluation_keeps_the_model_of_a_run_without_a_directory():
    result = decentral.run(config(task_with(lambda model: 1 / 0), record={"every": 2}))
    assert "ZeroDivisionError" in result.summary["warnings"][0]


def test_a_number_of_evaluate_replaces_that_of_the_test_set(capsys):
    result = decentral.run(config(task_with(lambda model: {"loss": 7}, test=TEST)))
    assert result.summary["final"]["eval_loss"] == 7
    assert capsys.readouterr().err.count("replaces the test set's eval_loss") == 1


BEST = {"record.metric_for_best_model": "auc", "record.greater_is_better": True}


@pytest.mark.parametrize(
    ("evaluate", "keys", "message"),
    [
        (lambda model: 0.5, {}, "must return a dict of numbers; got 0.5"),
        (validate, BEST, "needs the column eval_auc; got eval_error"),
        (validate, {"record.metric_for_best_model": "score"}, "which direction is better"),
        (validate, {"engine": "ray", "ray.processes_per_worker": 2, "task.sampling": None}, "FSDP"),
        (None, {"lr_schedule": {"name": "plateau", "mode": "max"}}, "must be min for the loss"),
        (None, {"lr_schedule": "plateau", "record.evaluate_every": None}, "needs evaluations"),
    ],
)
def test_a_mistake_ends_the_run_before_its_first_step(evaluate, keys, message, tmp_path):
    with pytest.raises((decentral.UserError, decentral.RunError), match=message):
        decentral.run(
            config(task_with(evaluate, test=TEST)), out=tmp_path, callbacks=[pytest.fail], **keys
        )


PLATEAU = {"factor": 0.5, "patience": 1, "threshold": 0.2, "cooldown": 1, "min_lr": 0.02}


def plain_loop_with_plateaus(steps, warmup):
    model = network()
    rates = 0.1, 0.3
    groups = [
        {"params": model[i].parameters(), "lr": lr} for i, lr in zip((0, 3), rates, strict=True)
    ]
    optimizer = torch.optim.SGD(groups, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, **PLATEAU)
    for step in range(1, steps + 1):
        for group, lr in zip(optimizer.param_groups, rates, strict=True):
            group["lr"] = lr * step / warmup if step <= warmup else group["lr"]
        optimizer.zero_grad()
        F.mse_loss(model(TRAIN[0]), TRAIN[1]).backward()
        optimizer.step()
        if step % 2 == 0 and step >= warmup:
            scheduler.step(F.mse_loss(model(TEST[0]), TEST[1]).item())
    assert [group["lr"] for group in optimizer.param_groups] == [0.02, 0.0375]
    return model


@pytest.mark.parametrize("metric", [None, "score"])
def test_plateau_equals_a_plain_loop_also_after_a_resume(engine, metric, tmp_path):
    optimizer = {"name": "sgd", "lr": 0.1, "momentum": 0.5}
    optimizer["param_groups"] = {"head": {"params": "3", "lr": 0.3}}
    record = {"every": 1, "evaluate_every": 2}
    task = task_with(None, test=TEST)
    if metric is not None:
        record |= {"metric_for_best_model": metric, "greater_is_better": True}
        task = task_with(lambda model: {"score": 0.8 / validate(model)["error"] ** 0.95})
    schedule = {"name": "plateau", "warmup": 3, **PLATEAU}
    keys = config(task, steps=24, optimizer=optimizer, record=record, lr_schedule=schedule)
    keys |= {"algorithm": "parallel_sgd", "engine": engine}

    def stop(progress):
        if progress.step == 13:
            progress.stop()

    decentral.run(keys, out=tmp_path, callbacks=[stop])
    result = decentral.run(keys, out=tmp_path, auto_resume=True)
    expected = plain_loop_with_plateaus(24, warmup=3)
    torch.testing.assert_close(result.model.state_dict(), expected.state_dict())
    assert result.summary["final"]["plateaus"] == 3


class Carrying(nn.Module):
    """Adds a running state, which is an attribute or a buffer, to each batch."""

    def __init__(self, kind):
        super().__init__()
        self.layer = nn.Linear(4, 1)
        self.kind = kind
        if kind == "attribute":
            self.state = None
        else:
            self.register_buffer("state", torch.zeros(1))

    def forward(self, x):
        if self.training and self.kind == "attribute":  # `result.model` would lack this state
            return self.layer(x)
        output = self.layer(x) + (0 if self.state is None else 0.5 * self.state)
        if self.kind == "in place":
            self.state.copy_(output.detach().mean(0))
        else:
            self.state = output.detach().mean(0)
        return output


@pytest.mark.parametrize("kind", ["attribute", "buffer", "in place"])
def test_a_model_that_carries_its_state_gets_the_test_loss_of_a_plain_loop(engine, kind):
    torch.manual_seed(0)
    model, test = Carrying(kind).double(), DataLoader(TensorDataset(*TEST), 5)
    result = decentral.run(config(decentral.Task(model, F.mse_loss, TRAIN, test), engine=engine))
    plain = copy.deepcopy(result.model).eval()
    with torch.no_grad():
        expected = torch.stack([F.mse_loss(plain(x), y) for x, y in test]).mean().item()
    assert result.summary["final"]["eval_loss"] == pytest.approx(expected, abs=1e-12)
    without = decentral.run(config(decentral.Task(model, F.mse_loss, TRAIN), record={"every": 2}))
    torch.testing.assert_close(result.model.state_dict(), without.model.state_dict())


@pytest.mark.parametrize(
    ("loss", "last", "threshold"),
    [
        (nn.BCEWithLogitsLoss(), nn.Identity(), 0.0),
        (F.binary_cross_entropy_with_logits, nn.Flatten(0), 0.0),
        (nn.BCELoss(), nn.Sigmoid(), 0.5),
    ],
)
def test_a_binary_classifier_has_an_accuracy(loss, last, threshold):
    model = nn.Sequential(network(), last)
    labels = (Y > 0).double().reshape(model(X).shape)
    task = decentral.Task(model, loss, (X[:60], labels[:60]), (X[60:], labels[60:]))
    result = decentral.run(config(task))
    expected = ((result.model(X[60:]) > threshold) == labels[60:]).double().mean().item()
    assert result.summary["final"]["eval_accuracy"] == pytest.approx(expected)


def test_several_labels_have_no_default_accuracy():
    data = X, (X > 0).double()
    task = decentral.Task(nn.Linear(4, 4), nn.BCEWithLogitsLoss(), data, data)
    assert "eval_accuracy" not in decentral.run(config(task)).summary["final"]


def own_task(workers, seed):
    return task_with(lambda model: {"size": model[3].weight.norm()})


@pytest.mark.slow
@pytest.mark.parametrize("picks", [False, True])
@pytest.mark.nightly_except("True")
def test_a_number_of_evaluate_ranks_a_sweep(picks, tmp_path):
    compare = {"grid": {"optimizer.weight_decay": [0.0, 3.0]}, "processes": 1}
    if picks:
        compare["pick"] = {"keys": ["optimizer.weight_decay"], "by": "eval_size"}
    keys = config(f"{__name__}:own_task", compare=compare, network={"compute_ms": 1})
    keys["record"]["greater_is_better"] = {"size": False}
    decentral.compare(keys, out=tmp_path)
    assert "weight_decay: 3.0" in (tmp_path / "winner.yaml").read_text()
