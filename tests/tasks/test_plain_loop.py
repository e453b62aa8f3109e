"""With one worker, a run gives the weights that a plain loop gives on the same batches."""

import os
import random
import threading
from collections import namedtuple
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, normalize, one_hot
from torch.nn.utils.rnn import pack_sequence
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    Dataset,
    Subset,
    TensorDataset,
    default_collate,
)

import decentral
from decentral import Stream, Task, UserError
from decentral.engines.experiment import build
from decentral.tasks import labels
from decentral.utils.generators import seed_generators

STEPS, BATCH = 4, 6
X = torch.randn(27, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
PAIRS = [*zip(X, Y.tolist(), strict=True)]
RAGGED = [(X[i : i + 1 + i % 3], int(Y[i])) for i in range(24)]
Pair = namedtuple("Pair", "x y")


@dataclass(frozen=True)
class Views:
    views: list
    y: torch.Tensor


class Conditioned(nn.Linear):
    def forward(self, x, condition=None, kind=None):
        x = x if condition is None else x + condition["z"]
        return super().forward(x) * (1 if kind is None else len(kind[0]))


class Recurrent(nn.GRU):
    def forward(self, packed):
        return super().forward(packed)[1][0]


class Detector(nn.Sequential):
    """Takes lists, and returns its losses only in training mode, as in torchvision."""

    def forward(self, images, targets=None):
        boxes = [self[0](image) for image in images]
        if not self.training:
            return [{"boxes": each} for each in boxes]
        errors = [(a - b["boxes"]).square().mean() for a, b in zip(boxes, targets, strict=True)]
        return {"boxes": sum(errors) / len(errors)}


class Centers(nn.Module):
    def __init__(self):
        super().__init__()
        self.centers = nn.Parameter(torch.randn(3, 3, dtype=torch.float64))

    def forward(self, output, target):
        return cross_entropy(normalize(output) @ self.centers, target)


class Distilled(Centers):
    """Also holds two networks that the plain loop does not train."""

    def __init__(self):
        super().__init__()
        self.teacher = nn.Linear(3, 3).double()
        self.features = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)).double().eval()

    def forward(self, output, target):
        with torch.no_grad():
            taught = self.teacher(output)
        return super().forward(output, target) + (self.features(output) - taught).square().mean()


class Penalized(nn.Module):
    def __init__(self, model):
        super().__init__()
        self.model = model

    def forward(self, output, target):
        return cross_entropy(output, target) + self.model.weight.abs().sum()


class Lazy(Dataset):
    """Opens something that cannot be pickled at its first read, and has its own generator."""

    handle = None

    def __init__(self):
        self.rng = np.random.default_rng(0)

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        self.handle = self.handle or (threading.Lock(), os.getpid())
        assert self.handle[1] == os.getpid()
        return X[index] + self.rng.normal() + random.random(), Y[index]


class Batched(TensorDataset):
    def __getitems__(self, indices):
        return [(X[i] - X[indices].mean(0), Y[i]) for i in indices]


class Mixup:
    def __init__(self):
        self.calls = 0

    def __call__(self, samples):
        assert len(samples) % 2 == 0, "needs pairs"
        self.calls += 1
        x, y = default_collate(samples)
        share = np.random.random() / self.calls
        return [torch.lerp(t, t.flip(0), share) for t in (x, one_hot(y, 3).double())]


def two_targets(samples):
    x, y = default_collate(samples)
    return x, (y, y.flip(0), random.random())


def sometimes_conditioned(samples):
    x, y = default_collate(samples)
    return {"x": x, "labels": y} | ({"condition": {"z": x.sin()}} if y[0] else {})


def by_keywords(model, batch):
    target = batch.pop("labels")
    return cross_entropy(model(**batch), target)


def case(train=PAIRS, model=None, loss=cross_entropy, plain=None, **arguments):
    """Return the arguments of a Task, and the loss of a batch as a plain loop writes it."""
    model = (nn.Linear(4, 3) if model is None else model).double()
    plain = plain or (lambda model, batch: loss(model(batch[0]), batch[1]))
    return {"model": model, "loss": loss, "train": train, **arguments}, plain


def whole(loss, *arguments, **options):
    return case(*arguments, loss=loss, plain=loss, **options)


def rows(**more):
    return [{"x": x, "condition": {"z": x.cos()}, "labels": y, **more} for x, y in PAIRS]


CASES = {
    "tensors": lambda: case(TensorDataset(X, Y), nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3))),
    "inner dict": lambda: case(rows(), Conditioned(4, 3), plain=by_keywords, test=rows()),
    "collated inner dict and text": lambda: case(
        rows(kind="ab"), Conditioned(4, 3), plain=by_keywords, collate=default_collate
    ),
    "varying keys": lambda: case(
        PAIRS, Conditioned(4, 3), plain=by_keywords, collate=sometimes_conditioned, test=PAIRS
    ),
    "values in order": lambda: whole(
        lambda model, batch: nn.functional.triplet_margin_loss(*map(model, batch.values())),
        [{"y": x, "positive": x.sin(), "negative": x.cos()} for x in X],
        nn.Linear(4, 3, bias=False),
    ),
    "popped target": lambda: whole(by_keywords, rows(), Conditioned(4, 3), test=rows()),
    "text for the loss": lambda: whole(
        lambda model, batch: model(batch["x"]).mean() * len(batch["name"][0]),
        rows(name="abc"),
        collate=default_collate,
    ),
    "dict and path in a tuple": lambda: whole(
        lambda model, batch: cross_entropy(model(batch[0]["x"]), batch[1]),
        [({"x": x}, y, "a.png") for x, y in PAIRS],
    ),
    "named tuple": lambda: whole(
        lambda model, batch: cross_entropy(model(batch.x), batch.y), [Pair(*p) for p in PAIRS]
    ),
    "dataclass": lambda: whole(
        lambda model, batch: cross_entropy(sum(map(model, batch.views)), batch.y),
        [([x, x.sin()], y) for x, y in PAIRS],
        collate=lambda samples: Views(*default_collate(samples)),
    ),
    "packed sequences": lambda: case(
        RAGGED,
        Recurrent(4, 3),
        test=RAGGED,
        collate=lambda s: (
            pack_sequence([x for x, _ in s], False),
            torch.tensor([y for _, y in s]),
        ),
    ),
    "detector": lambda: whole(
        lambda model, batch: sum(model(*batch).values()),
        [(x, {"boxes": x[:, :3], "id": y}) for x, y in RAGGED],
        Detector(nn.Linear(4, 3)),
        collate=lambda samples: tuple(zip(*samples, strict=True)),
    ),
    "mixup": lambda: case(collate=Mixup()),
    "mixup and a test set": lambda: case(collate=Mixup(), test=PAIRS, test_collate=default_collate),
    "two targets": lambda: case(
        loss=lambda out, t: t[2] * cross_entropy(out, t[0]) + cross_entropy(out, t[1]),
        collate=two_targets,
        test=PAIRS,
    ),
    "lazy file": lambda: case(Subset(Lazy(), range(20)), test=PAIRS),
    "batched reads": lambda: case(Batched(X, Y)),
    "loss with parameters": lambda: case(model=nn.Sequential(nn.Linear(4, 3)), loss=Centers()),
    "loss with a teacher": lambda: case(loss=Distilled(), test=PAIRS),
    "loss with the model": lambda: case(PAIRS, model := nn.Linear(4, 3), Penalized(model)),
    "stream": lambda: case(Stream(lambda worker, epoch: PAIRS), collate=Mixup()),
}


def task(workers, seed, case: str):
    return Task(**CASES[case]()[0])


def run(task, **keys):
    config = {"workers": 1, "steps": STEPS, "dtype": "float64", "algorithm": "parallel_sgd"}
    config["optimizer"] = {"name": "adamw", "lr": 0.1}
    return decentral.run(config | {"task": {"name": task, "batch_size": BATCH}}, **keys)


def assert_plain(name, result):
    workers = result.config.workers
    sampler = build(result.config).data.sampler([*range(workers)])
    seed_generators(0)
    arguments, plain = CASES[name]()
    model, loss, data = (arguments[key] for key in ("model", "loss", "train"))
    centers = [loss.centers] if isinstance(loss, Centers) else []
    optimizer = torch.optim.AdamW([*model.parameters(), *centers], 0.1)
    for step in range(STEPS):
        optimizer.zero_grad()
        for indices, seed in zip(sampler.indices(step), sampler.sample_seeds(step), strict=True):
            seed_generators(int(seed))
            if isinstance(lazy := getattr(data, "dataset", None), Lazy):
                lazy.rng = np.random.default_rng(random.getrandbits(32))
            (batch,) = DataLoader(
                PAIRS if isinstance(data, Stream) else data,
                batch_sampler=[indices.tolist()],
                collate_fn=arguments.get("collate"),
                generator=torch.Generator(),
            )
            (plain(model, batch) / workers).backward()
        optimizer.step()
    torch.testing.assert_close(result.model.state_dict(), model.state_dict(), rtol=1e-9, atol=1e-12)
    if centers:
        torch.testing.assert_close(result.loss_module.state_dict(), loss.state_dict())
    assert "evaluation_error" not in result.summary


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_the_simulator_trains_as_a_plain_loop(name):
    assert_plain(name, run(task, **{"task.case": name}))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["inner dict", "detector", "loss with a teacher"])
def test_three_workers_average_the_gradients_of_plain_loops(name):
    assert_plain(name, run(task, workers=3, **{"task.case": name}))


@pytest.mark.system
@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize(("name", "readers"), [(name, n) for name in CASES for n in (0, 1)])
@pytest.mark.nightly_except("lazy file-1")
def test_ray_trains_as_a_plain_loop(name, readers):
    assert_plain(name, run(task, engine="ray", ray={"readers": readers}, **{"task.case": name}))


@pytest.mark.slow
def test_a_nested_column_that_the_model_does_not_use_is_ignored():
    data = [
        {"label": y, "x": x, "audio": {"array": np.zeros(y + 1), "path": "a"}} for x, y in PAIRS
    ]
    model = nn.Linear(4, 3)
    expected = run(Task(model, cross_entropy, (X, Y))).model.weight
    torch.testing.assert_close(run(Task(model, cross_entropy, data)).model.weight, expected)


def test_making_a_task_opens_no_file_and_calls_no_collator():
    data, mixup = Lazy(), Mixup()
    Task(nn.Linear(4, 3), cross_entropy, data)
    Task(nn.Linear(4, 3), cross_entropy, data, collate=mixup)
    assert (data.handle, data.rng.normal(), mixup.calls) == (None, Lazy().rng.normal(), 0)


@pytest.mark.slow
def test_evaluations_use_the_test_collator_and_never_mixup():
    result = run(task, **{"task.case": "mixup and a test set"})
    final, output = result.summary["final"], result.model(X)
    assert final["eval_loss"] == pytest.approx(cross_entropy(output, Y).item())
    assert final["train_loss_of_mean"] == pytest.approx(final["eval_loss"])
    assert final["eval_accuracy"] == pytest.approx((output.argmax(1) == Y).double().mean().item())
    assert "warnings" not in result.summary
    with pytest.raises(UserError, match=r"mixes or augments.*`test_collate`"):
        run(Task(**case(collate=Mixup(), test=PAIRS[:24])[0]))
    with pytest.raises(UserError, match=r"(?s)batch of 3 samples.*`test_collate`"):
        run(Task(**case(collate=Mixup(), test=PAIRS)[0]))


@pytest.mark.slow
def test_a_trained_loss_is_saved_beside_the_model_and_resumes(tmp_path):
    run(
        task,
        out=tmp_path,
        steps=2,
        checkpoint={"every": 2},
        **{"task.case": "loss with parameters"},
    )
    result = decentral.resume(tmp_path, steps=STEPS)
    assert_plain("loss with parameters", result)
    for file, module in ("model.pt", result.model), ("loss.pt", result.loss_module):
        torch.testing.assert_close(torch.load(tmp_path / file), module.state_dict())


@pytest.mark.slow
def test_a_loss_trains_without_a_warning_and_a_resume_may_confirm_that(tmp_path):
    keys, confirmed = {"task.case": "loss with parameters"}, {"optimizer.train_loss_module": True}
    assert "warnings" not in run(task, out=tmp_path, auto_resume=True, steps=2, **keys).summary
    assert_plain("loss with parameters", decentral.resume(tmp_path, steps=STEPS, **confirmed))


@pytest.mark.slow
def test_parameters_that_a_run_cannot_train_are_reported():
    centers = Centers()
    result = run(Task(**case(loss=lambda output, target: centers(output, target))[0]))
    assert "9 parameters that are not trained" in result.summary["warnings"][0]
    holder = SimpleNamespace(loss=centers)
    metrics = {"again": lambda output, target: holder.loss(output, target)}
    with pytest.raises(UserError, match="trains a copy"):
        run(Task(**case(loss=centers, test=PAIRS, metrics=metrics)[0]))


def test_a_metric_that_is_a_method_of_the_loss_uses_its_trained_parameters():
    centers = Centers()
    result = run(Task(**case(loss=centers, test=PAIRS, metrics={"again": centers.forward})[0]))
    final = result.summary["final"]
    assert final["eval_again"] == pytest.approx(final["eval_loss"])


def test_subsets_and_concatenations_have_the_classes_of_their_parts():
    data = Subset(ConcatDataset([Subset(TensorDataset(X, Y), [5, 2, 9]), PAIRS]), [7, 0, 2, 3])
    for collate in None, default_collate:
        found = labels(Task(nn.Linear(4, 3), cross_entropy, data, collate=collate).train)
        assert found.tolist() == [int(data[i][1]) for i in range(4)]


def test_a_state_dict_without_all_trained_parameters_is_refused_before_training():
    class Partial(nn.Linear):
        def state_dict(self, **options):
            return {"bias": self.bias}

    with pytest.raises(UserError, match="through its state_dict"):
        run(Task(**case(model=Partial(4, 3))[0]))
