"""Metrics are those of the whole test set, whatever the batches, the workers and the engine."""

import math
import os
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

import decentral
from decentral.config.reading import load
from decentral.engines.evaluation import outputs
from decentral.engines.preflight import prepare
from tests.helpers.runs import Diary, rows_of, same_model, saved, summary_of

pytestmark = pytest.mark.slow

X = torch.randn(203, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
X = X[(X[:, 0] + X[:, 1] ** 3).argsort()]
Y = (torch.arange(203) > 130).long()  # sorted, so that most batches have one class


def config_of(task, **changes):
    return {
        "workers": 3,
        "steps": 12,
        "dtype": "float64",
        "task": {"name": task, "batch_size": 4},
        "optimizer": {"name": "sgd", "lr": 0.3},
        "algorithm": {"name": "local_sgd", "period": 4},
        "network": {"compute_ms": 1},
        "record": {"every": 4, "batch_size": 7},
    } | changes


def task_of(kind=nn.Linear, loss=cross_entropy, test=(X, Y), **options):
    torch.manual_seed(0)
    return decentral.Task(kind(5, 2), loss, (X, Y), test, **options)


def f1(output, target):
    said, target = output.argmax(-1)[target >= 0], target[target >= 0]
    return 2 * (said * target).sum() / (said.sum() + target.sum()).clamp(min=1)


class Counted:
    """A metric object that cannot be merged."""

    def reset(self):
        self.samples = 0

    def update(self, output, target):
        self.samples += len(target)

    def compute(self):
        return self.samples


@pytest.fixture(params=["sim", "ray"])
def engine(request, cluster):
    return request.param


@pytest.mark.nightly_except("sim")
def test_functions_and_torchmetrics_see_the_whole_test_set(engine):
    metric = pytest.importorskip("torchmetrics").F1Score(
        "multiclass", num_classes=2, average="macro"
    )
    task, diary = task_of(metrics={"f1": f1, "macro": metric}), Diary()
    result = decentral.run(config_of(task, engine=engine), watcher=diary)
    final, output = result.summary["final"], result.model(X).detach()
    assert not metric.update_called
    assert not [line for line in diary.said if "evaluations use only" in line]
    for name, value in {"f1": f1(output, Y), "macro": metric(output, Y)}.items():
        assert 0.5 < value < 1
        assert final[f"eval_{name}"] == pytest.approx(value.item())
        assert final[f"eval_{name}_workers"] == pytest.approx(value.item())


class Summed(Counted):
    def merge_state(self, other):
        self.samples += other.samples


class WronglyMerged(Counted):
    def merge_state(self, other):
        self.samples = (self.samples + other.samples) / 2


def test_a_metric_is_merged_only_if_that_gives_the_result_of_one_object():
    task = task_of(metrics={"right": Summed(), "wrong": WronglyMerged(), "plain": Counted()})
    assert prepare(load(config_of(task))).evaluation.unmergeable == ("wrong", "plain")


def test_workers_merge_their_parts_of_a_metric(cluster):
    config, diary = config_of(task_of(metrics={"samples": Summed()}), workers=2), Diary()
    result = decentral.run(config, engine="ray", watcher=diary)
    assert result.summary["final"]["eval_samples"] == len(X)
    assert not [line for line in diary.said if "evaluations use only" in line]


def padding(samples):
    inputs, targets = zip(*samples, strict=True)
    return pad_sequence(inputs, True), pad_sequence(targets, True, padding_value=-100)


def of_tokens(output, target):
    return cross_entropy(output.flatten(0, 1), target.flatten())


def test_sequences_are_padded_only_for_a_metric_that_ignores_padding():
    sizes = [*range(1, 20), 13]
    rows = [*zip(X.split(sizes), Y.split(sizes), strict=True)]
    metrics = {"f1": f1, "last": lambda output, target: output[:, -1].mean()}
    task = decentral.Task(task_of().model, of_tokens, rows, rows, metrics=metrics, collate=padding)
    result = decentral.run(config_of(task))
    final = result.summary["final"]
    assert final["eval_f1"] == pytest.approx(f1(result.model(X), Y).item())
    ends = [result.model(padding(rows[i : i + 7])[0])[:, -1] for i in (0, 7, 14)]
    assert final["eval_last"] == pytest.approx(torch.cat(ends).mean().item())
    assert "warnings" not in result.summary


def rows_task(metrics, pad=-100):
    def collate(samples):
        inputs, targets = zip(*samples, strict=True)
        return pad_sequence(inputs, True), pad_sequence(targets, True, padding_value=pad)

    def loss(output, target):
        return cross_entropy(output.flatten(0, 1), target.flatten(), ignore_index=pad)

    sizes = [*range(1, 20), 13]
    rows = [*zip(X.split(sizes), Y.split(sizes), strict=True)]
    return decentral.Task(task_of().model, loss, rows, rows, metrics=metrics, collate=collate)


def test_sequences_are_padded_with_the_target_that_the_metric_ignores():
    def hits(output, target):
        return (output.argmax(-1) == target)[target != 9].double().mean()

    result = decentral.run(config_of(rows_task({"hits": hits}, pad=9)))
    assert result.summary["final"]["eval_hits"] == pytest.approx(hits(result.model(X), Y).item())


def test_a_metric_that_padding_changes_is_refused_unless_it_is_a_mean():
    task = rows_task({"spread": lambda output, target: output.std()})
    with pytest.raises(decentral.UserError, match=r"spread is not a mean.*padding changes"):
        prepare(load(config_of(task)))


class Detector(nn.Linear):
    def forward(self, inputs):
        return [{"scores": scores} for scores in map(super().forward, inputs)]


def of_detections(function):
    def metric(output, target):
        scores = torch.cat([each["scores"] for each in output])
        return function(scores, torch.cat([each["labels"] for each in target]))

    return metric


@pytest.mark.parametrize("size", [1, 2, 7])
def test_lists_with_an_entry_per_sample_are_concatenated(size):
    sizes = [*range(1, 20), 13]
    rows = [(x, {"labels": y}) for x, y in zip(X.split(sizes), Y.split(sizes), strict=True)]
    task = decentral.Task(
        Detector(5, 2),
        of_detections(cross_entropy),
        rows,
        rows,
        metrics={"f1": of_detections(f1), "again": of_detections(f1)},
        collate=lambda samples: tuple(zip(*samples, strict=True)),
    )
    result = decentral.run(config_of(task, record={"batch_size": size}))
    expected = f1(result.model([X])[0]["scores"], Y).item()
    for name in "f1", "again", "f1_workers":
        assert result.summary["final"][f"eval_{name}"] == pytest.approx(expected)
    assert "warnings" not in result.summary


def next_token(output, target):
    return of_tokens(output[:, :-1], target[:, 1:])


def masked_hits(output, target):
    return (output[:, :-1].argmax(-1) == target[:, 1:])[target[:, 1:] >= 0].double().mean()


def test_perplexity_and_masked_accuracy_are_exact_without_keeping_outputs(monkeypatch):
    monkeypatch.setattr(outputs, "MAX_BYTES", 2000)
    tokens = (torch.arange(40)[:, None] ** 2 + torch.arange(9)) % 50
    targets = tokens.clone()
    targets[1:8, 3:] = -100  # the trial's samples have no padding
    metrics = {
        "exp": lambda output, target: next_token(output, target).exp(),
        "hits": masked_hits,
        "ppl": lambda model, batch: next_token(model(batch[0]), batch[1]).exp(),
    }
    torch.manual_seed(0)
    data = tokens, targets
    task = decentral.Task(nn.Embedding(50, 50), next_token, data, data, metrics=metrics)
    result = decentral.run(config_of(task, optimizer={"name": "sgd", "lr": 10}))
    final, output = result.summary["final"], result.model(tokens)
    assert 0 < final["eval_hits"] < 1
    assert final["eval_hits"] == pytest.approx(masked_hits(output, targets).item())
    assert final["eval_exp"] == pytest.approx(next_token(output, targets).exp().item())
    assert final["eval_ppl"] == pytest.approx(final["eval_exp"])
    assert final["eval_exp_workers"] == pytest.approx(final["eval_exp"])


class Flattening(nn.Embedding):
    def forward(self, tokens):
        return super().forward(tokens).flatten(0, 1)


class ClassesFirst(nn.Embedding):
    def forward(self, tokens):
        return super().forward(tokens).mT


@pytest.mark.parametrize("void", [slice(1, 8), slice(0, 40, 3)])
@pytest.mark.parametrize(("kind", "shape"), [(Flattening, (-1,)), (ClassesFirst, (-1, 9))])
def test_a_masked_accuracy_is_exact_in_other_layouts(kind, shape, void, monkeypatch):
    def loss(output, target):
        return cross_entropy(output, target.view(shape), ignore_index=255)

    def hits(output, target):
        target = target.view(shape)
        return (output.argmax(1) == target)[target != 255].double().mean()

    monkeypatch.setattr(outputs, "MAX_BYTES", 2000)
    tokens = (torch.arange(40)[:, None] ** 2 + torch.arange(9)) % 50
    targets = tokens.clone()
    targets[void, 3:] = 255
    torch.manual_seed(0)
    data = tokens, targets
    task = decentral.Task(kind(50, 50), loss, data, data, metrics={"hits": hits})
    result = decentral.run(config_of(task, optimizer={"name": "sgd", "lr": 10}))
    expected = hits(result.model(tokens), targets).item()
    assert 0 < expected < 1
    assert result.summary["final"]["eval_hits"] == pytest.approx(expected)


class Gaussian(nn.Linear):
    def forward(self, x):
        return torch.distributions.Normal(super().forward(x)[:, 0], 1.0)


def test_a_mean_of_an_output_that_is_a_distribution_is_exact():
    def error(output, target):
        return (output.mean - target).abs().mean()

    task = task_of(Gaussian, lambda output, y: -output.log_prob(y).mean(), metrics={"mae": error})
    result = decentral.run(config_of(task))
    assert result.summary["final"]["eval_mae"] == pytest.approx(error(result.model(X), Y).item())


def test_a_metric_that_cannot_be_exact_points_to_evaluate(monkeypatch):
    of_batch = {"f1": lambda model, batch: f1(model(batch[0]), batch[1])}
    notes = prepare(load(config_of(task_of(metrics=of_batch)))).evaluation.notes
    assert any("f1 is averaged over batches" in note and "`evaluate`" in note for note in notes)
    monkeypatch.setattr(outputs, "MAX_BYTES", 2000)
    with pytest.raises(decentral.UserError, match=r"score is not a mean over samples.*`evaluate`"):
        prepare(load(config_of(task_of(metrics={"score": f1}))))


def test_a_stored_run_is_not_refused_for_its_metric(tmp_path, monkeypatch):
    def task(workers, seed):
        return task_of(metrics={"f1": f1})

    decentral.run(config_of(task), out=tmp_path, watcher=Diary(stop_at=4))
    monkeypatch.setattr(outputs, "MAX_BYTES", 2000)
    summary = decentral.resume(tmp_path, **{"task.name": task}).summary
    assert "f1 is not a mean over samples" in summary["warnings"][0]


def test_a_perplexity_that_the_loss_returns_is_that_of_the_whole_test_set():
    def loss(output, target):
        value = cross_entropy(output, target)
        return {"loss": value, "ppl": value.exp()}

    final = decentral.run(config_of(task_of(loss=loss))).summary["final"]
    assert final["eval_ppl"] == pytest.approx(math.exp(final["eval_loss"]))


def test_joining_frees_the_outputs_of_the_batches():
    parts = [outputs.Prediction(X[rows].clone(), Y[rows].clone(), 1) for rows in ([0, 1], [2])]
    assert outputs.as_one_batch(parts, may_free=True)[0].equal(X[:3])
    assert not any(part.output.untyped_storage().nbytes() for part in parts)


def test_a_diverged_run_without_a_directory_keeps_its_records_and_its_best_model():
    def loss(output, target):
        return (output.sum(1) - target).square().mean()

    record = {"every": 4, "evaluate_every": 4, "metric_for_best_model": "loss"}
    config = config_of(task_of(loss=loss), steps=400, record=record)
    with pytest.raises(decentral.RunError, match="`metrics` and `best_model`") as caught:
        decentral.run(config, **{"optimizer.lr": 100})
    error = caught.value
    assert loss(error.best_model(X), Y).item() == pytest.approx(error.metrics.eval_loss.min())


class LanguageModel(nn.Embedding):
    def forward(self, tokens, labels):
        logits = super().forward(tokens)
        return {"loss": of_tokens(logits, labels), "logits": logits}


def test_only_the_outputs_that_the_metrics_need_are_gathered():
    data = (Y[100:160].view(-1, 2),) * 2
    metrics = {"perplexity": lambda output, target: output["loss"].exp()}
    config = config_of(decentral.Task(LanguageModel(2, 20_000), None, data, data, metrics=metrics))
    assert prepare(load(config)).evaluation.kept == (True, False)
    final = decentral.run(config, steps=1).summary["final"]
    assert final["eval_perplexity"] == pytest.approx(math.exp(final["eval_loss"]))


def test_a_metric_of_large_outputs_is_that_of_the_whole_test_set():
    data = (Y[100:160].view(-1, 2),) * 2
    metrics = {"peak": lambda output, target: output["logits"].max()}
    task = decentral.Task(LanguageModel(2, 20_000), None, data, data, metrics=metrics)
    result = decentral.run(config_of(task), steps=1)
    assert result.summary["final"]["eval_peak"] == result.model.weight.max().item()
    assert "warnings" not in result.summary


def test_outputs_that_cannot_be_kept_allow_only_a_mean_over_samples(monkeypatch):
    monkeypatch.setattr(outputs, "MAX_BYTES", 2000)
    result = decentral.run(config_of(task_of(metrics={"mean": cross_entropy})))
    expected = cross_entropy(result.model(X), Y).item()
    assert result.summary["final"]["eval_mean"] == pytest.approx(expected)
    assert "warnings" not in result.summary
    task = task_of(metrics={"peak": lambda output, target: output.max()})
    with pytest.raises(decentral.UserError, match="peak is not a mean over samples"):
        decentral.run(config_of(task))


def test_a_cross_entropy_of_outputs_that_cannot_be_kept_counts_its_targets(monkeypatch):
    monkeypatch.setattr(outputs, "MAX_BYTES", 2000)
    inputs, targets = X[:200].view(40, 5, 5), Y[:200].view(40, 5).clone()
    targets[::3, 2:] = -100
    data = inputs, targets
    task = decentral.Task(task_of().model, of_tokens, data, data, metrics={"again": of_tokens})
    result = decentral.run(config_of(task))
    expected = of_tokens(result.model(inputs), targets).item()
    assert result.summary["final"]["eval_again"] == pytest.approx(expected)


def erasing(output, target):
    return output.zero_().sum() + target.zero_().sum()


def erasing_the_batch(model, batch):
    return erasing(*batch)


class Erasing(Counted):
    def update(self, output, target):
        erasing(output, target)


@pytest.mark.parametrize("size", [7, 203])
@pytest.mark.parametrize("metric", [erasing, erasing_the_batch, Erasing()])
def test_a_metric_that_changes_its_arguments_affects_no_other(metric, size):
    class Loss(Counted):
        def update(self, output, target):
            self.samples += cross_entropy(output, target, reduction="sum") / len(X)

    metrics = {"first": cross_entropy, "erasing": metric, "object": Loss(), "last": cross_entropy}
    config = config_of(task_of(metrics=metrics), record={"batch_size": size})
    result = decentral.run(config)
    expected = cross_entropy(result.model(X), Y).item()
    for name in "loss", "first", "object", "last", "first_workers", "object_workers":
        assert result.summary["final"][f"eval_{name}"] == pytest.approx(expected), name


def noisy_spread(output, target):
    return output.var() * torch.rand(())


@pytest.mark.nightly
def test_a_random_loss_of_the_batch_is_the_same_for_any_number_of_workers(cluster):
    config = config_of(task_of(loss=noisy_spread), optimizer={"name": "sgd", "lr": 0})
    expected = decentral.run(config, workers=1).summary["final"]
    for workers in (2, 3):
        final = decentral.run(config, workers=workers, engine="ray").summary["final"]
        for column in ("eval_loss", "train_loss_of_mean"):
            assert final[column] == pytest.approx(expected[column], rel=1e-12)


class WithAttribute(nn.Linear):
    seen = 0

    def forward(self, x):
        if self.training:
            self.seen += (x > 0).sum().item()
        return super().forward(x) * (1 + self.seen % 5)


class WithCounter(nn.Linear):
    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.register_buffer("count", torch.tensor(0))

    def forward(self, x):
        self.count += (x > 0).sum() * self.training
        return super().forward(x) * (1 + self.count % 5)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"kind": WithAttribute}, "may differ in model.seen"),
        ({"kind": WithCounter}, "may differ in count"),
        ({"check_data": False}, "may differ in the data"),
        ({"metrics": {"samples": Counted()}}, "the metric samples cannot be merged"),
    ],
)
@pytest.mark.nightly_except("options0-may differ in model.seen")
def test_only_workers_that_equal_the_first_one_help_to_evaluate(cluster, options, reason):
    config, diary = config_of(task_of(**options), workers=2), Diary()
    final = decentral.run(config, engine="ray", watcher=diary).summary["final"]
    assert [line for line in diary.said if "only 1 of 2 workers" in line and reason in line]
    assert final["eval_loss"] == pytest.approx(decentral.run(config).summary["final"]["eval_loss"])
    assert final.get("eval_samples", len(X)) == len(X)


class Files(torch.utils.data.Dataset):
    """Sample 202 is damaged, or kills its reader, while a file of that name is in `folder`."""

    def __init__(self, folder):
        self.folder = folder

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        if index == 202:
            if Path(self.folder, "damaged").exists():
                raise OSError("a test file is damaged")
            if Path(self.folder, "kills once").exists():
                Path(self.folder, "kills once").unlink()
                os._exit(1)
            if Path(self.folder, "kills all").exists():
                os._exit(1)
        return X[index], Y[index]


def with_files(workers, seed, folder: str):
    return task_of(test=Files(folder))


def files_config(folder, **changes):
    config = config_of(with_files, steps=11, **changes)
    config["task"]["folder"] = str(folder / "files")
    config["record"]["worker_test_samples"] = 21  # so the workers do not test on sample 202
    (folder / "files").mkdir()
    return config


def test_a_worker_that_dies_in_an_evaluation_changes_no_result(cluster, tmp_path):
    config = files_config(tmp_path, workers=2, on_worker_failure="shrink")
    expected = decentral.run(config)
    (tmp_path / "files/kills once").touch()
    result = decentral.run(config, engine="ray")
    assert len(result.summary["failures"]) == 1
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict())
    for column in ("eval_loss", "train_loss_of_mean"):
        assert result.summary["final"][column] == pytest.approx(expected.summary["final"][column])


@pytest.mark.parametrize(
    ("name", "fault", "every"),
    [("sim", "damaged", None), ("ray", "damaged", None), ("ray", "kills all", 11)],
)
@pytest.mark.nightly_except("sim-damaged-None", "ray-kills all-11")
def test_a_failed_last_evaluation_keeps_the_model_and_a_checkpoint(
    cluster, tmp_path, name, fault, every
):
    config, out = files_config(tmp_path, workers=2), tmp_path / "run"
    expected = decentral.run(config)
    (tmp_path / "files" / fault).touch()
    with pytest.raises(decentral.RunError, match="auto_resume=True repeats the evaluation"):
        decentral.run(config, engine=name, out=out, checkpoint={"every": every})
    assert (saved(out), summary_of(out)["status"]) == (["step-00000011"], "failed")
    torch.testing.assert_close(torch.load(out / "model.pt"), expected.model.state_dict())
    (tmp_path / "files" / fault).unlink()
    (out / "format.json").unlink()  # it has the hash of the folder with the fault
    final = decentral.resume(out).summary["final"]
    assert [row["step"] for row in rows_of(out)] == [4, 8, 11]
    for column in ("loss", "consensus_distance", "eval_loss"):
        assert final[column] == pytest.approx(expected.summary["final"][column])


def test_without_a_directory_failed_evaluations_warn_and_return_the_model(tmp_path):
    config = files_config(tmp_path)
    expected = decentral.run(config)
    (tmp_path / "files/damaged").touch()
    result = decentral.run(config, **{"record.evaluate_every": 8})
    assert same_model(result, expected)
    assert "a test file is damaged" in result.summary["evaluation_error"]
    assert len(result.summary["warnings"]) == 2


def forces(model, batch):
    points = batch[0].clone().requires_grad_()
    (slope,) = torch.autograd.grad(model(points).tanh().sum(), points, create_graph=True)
    return (slope - batch[0]).square().mean()


def test_a_loss_that_needs_autograd_is_evaluated_with_it(engine):
    result = decentral.run(config_of(task_of(loss=forces), engine=engine))
    assert result.summary["final"]["eval_loss"] == pytest.approx(forces(result.model, [X]).item())


class Full(nn.Linear):
    def forward(self, x):
        if len(x) > 4:
            raise torch.OutOfMemoryError("out of memory")
        return super().forward(x)


def wide(inputs, outputs):
    return nn.Sequential(nn.Linear(inputs, 2**16), nn.Linear(2**16, outputs))


@pytest.mark.parametrize(("kind", "size"), [(nn.Linear, 2**16), (wide, 64), (Full, 4)])
def test_the_default_batch_follows_the_memory_of_a_sample(kind, size):
    assert prepare(load(config_of(task_of(kind), record={}))).evaluation.batch_size == size


def test_a_batch_that_does_not_fit_is_refused_before_the_first_step():
    with pytest.raises(decentral.UserError, match="a batch of its evaluation: OutOfMemoryError"):
        prepare(load(config_of(task_of(Full))))


def test_a_large_model_has_fewer_extras(quick, monkeypatch):
    monkeypatch.setattr("decentral.engines.experiment.MIN_LARGE_PARAMETERS", 100)
    experiment = prepare(load(quick))
    assert (
        len(experiment.evaluation_data.train_samples)
        == experiment.evaluation_data.worker_test_size
        == 100
    )
    assert experiment.evaluation.batch_size == quick["task"]["batch_size"]


def test_with_bits_the_saved_and_evaluated_model_is_close_to_the_exact_mean(engine, monkeypatch):
    def kind(inputs, outputs):
        layers = nn.Linear(inputs, 256), nn.Tanh(), nn.Linear(256, 256), nn.Linear(256, outputs)
        return nn.Sequential(*layers)

    task = task_of(kind)
    config = config_of(task, steps=3, algorithm={"name": "local_sgd", "period": 4, "bits": 2})
    result = decentral.run(config, engine=engine)
    final = result.summary["final"]
    assert final["eval_loss"] == pytest.approx(cross_entropy(result.model(X), Y).item(), rel=1e-12)
    monkeypatch.setattr("decentral.engines.evaluation.averaged_model.MIN_COSTLY_SIZE", math.inf)
    initial, exact, found = (
        m[2].weight for m in (task.model, decentral.run(config).model, result.model)
    )
    assert 1e-4 < (found - exact).norm() / (exact - initial).norm() < 0.03  # 8 bits, twice


def test_the_parts_of_the_time_add_up(engine, tmp_path):
    config = config_of(task_of(), engine=engine, checkpoint={"every": 4})
    result = decentral.run(config, out=tmp_path, faults=[{"kind": "kill", "worker": 1, "step": 5}])
    parts = result.summary["time"]
    assert sum(parts.values()) == pytest.approx(result.summary["seconds"])
    assert len(parts) == 8
    assert all(seconds > 0 and f"{name}: " in repr(result) for name, seconds in parts.items())


class OneAtATime(nn.Linear):
    def forward(self, x):
        return super().forward(x.view(5))[0]


def test_a_model_for_single_samples_is_evaluated_on_single_samples():
    metrics = {"spread": lambda output, target: output.max() - output.min()}
    task = task_of(
        OneAtATime, lambda output, target: (output - target).abs().mean(), metrics=metrics
    )
    result = decentral.run(config_of(task, record={}), **{"task.batch_size": 1})
    outputs = torch.stack([*map(result.model, X)])
    assert result.summary["final"]["eval_spread"] == pytest.approx(
        metrics["spread"](outputs, Y).item()
    )


def ready_batches():
    """Return a task whose items are batches. Its first losses are equal, since it starts at 0."""
    items = [*zip(X.split(7), Y.split(7), strict=True)]
    model = nn.Linear(5, 2)
    nn.init.zeros_(model.weight)
    nn.init.zeros_(model.bias)
    return decentral.Task(model, cross_entropy, items, items, collate=lambda items: items[0])


def test_a_batch_is_not_enlarged_if_collate_takes_only_its_first_item():
    result = decentral.run(config_of(ready_batches(), record={}), **{"task.batch_size": 1})
    accuracy = (result.model(X).argmax(1) == Y).double().mean().item()
    assert result.summary["final"]["eval_accuracy"] == pytest.approx(accuracy)
    assert "warnings" not in result.summary


def test_a_chosen_batch_size_that_loses_samples_is_refused():
    with pytest.raises(decentral.UserError, match="drops some from a batch of 7"):
        decentral.run(config_of(ready_batches()), **{"task.batch_size": 1})


def test_a_collate_that_packs_samples_with_less_padding_is_accepted():
    def packed(items):
        x, y = map(torch.stack, zip(*items, strict=True))
        padding = -len(x) % 4
        return nn.functional.pad(x, (0, 0, 0, padding)), nn.functional.pad(
            y, (0, padding), value=-100
        )

    items = [*zip(X, Y, strict=True)]
    task = decentral.Task(nn.Linear(5, 2), cross_entropy, items, items, collate=packed)
    result = decentral.run(config_of(task), **{"task.batch_size": 1})
    loss = cross_entropy(result.model(X), Y).item()
    assert result.summary["final"]["eval_loss"] == pytest.approx(loss)


def test_a_batch_is_enlarged_if_collate_pads_or_crops():
    for length in max, min:

        def collate(items, length=length):
            size = length(len(x) for x, _ in items)
            rows = [nn.functional.pad(x, (0, size - len(x))) for x, _ in items]
            return torch.stack(rows), torch.stack([y for _, y in items])

        items = [(X[i, : 1 + i % 5], Y[i]) for i in range(len(X))]
        task = decentral.Task(
            nn.Linear(1, 2),
            lambda model, batch: cross_entropy(model(batch[0][:, :1]), batch[1]),
            items,
            items,
            collate=collate,
        )
        assert prepare(load(config_of(task, record={}))).evaluation.batch_size == 16


def test_batches_of_integers_and_of_floats_are_joined_without_rounding():
    targets = [torch.zeros(2, dtype=torch.int64), torch.tensor([0.5, 1.5])]
    predictions = [outputs.Prediction(torch.zeros(2), target, 1) for target in targets]
    assert outputs.as_one_batch(predictions)[1].tolist() == [0, 0, 0.5, 1.5]


@pytest.mark.parametrize("pad", [0, -100.0])
def test_a_metric_that_ignores_padding_on_the_left_is_that_of_all_targets(pad):
    def masked_mean(output, target):
        return target[target != pad].double().mean().item()

    targets = [torch.tensor([[pad, 1], [2, 3]]), torch.tensor([[pad, pad, 4], [5, 6, 7]])]
    predictions = [outputs.Prediction(target.float(), target, 1) for target in targets]
    task = decentral.Task(nn.Linear(5, 2), cross_entropy, (X, Y), metrics={"m": masked_mean})
    assert outputs.metric_of_all(task, "m", predictions) == {"m": 4}


def test_the_error_of_a_metric_on_joined_batches_is_shown():
    def spread(output, target):
        if len(output) > 7:
            raise ValueError("too many rows")
        return output.max() - output.min()

    with pytest.raises(decentral.UserError, match="joined batches: ValueError: too many rows"):
        decentral.run(config_of(task_of(metrics={"spread": spread})))


def test_a_loss_that_needs_the_training_mode_shows_its_error_in_that_mode():
    def loss(model, batch):
        output = model(batch[0]) if model.training else None
        return cross_entropy(output, batch[1])

    with pytest.raises(decentral.UserError, match=r"In training mode: .* out of bounds"):
        decentral.run(config_of(task_of(loss=loss, test=(X, Y + 5))))
