"""The law: a run trains and evaluates on the batches that torch's own DataLoader gives."""

import copy
import json
import random
import signal
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import (
    DataLoader,
    Dataset,
    Subset,
    TensorDataset,
    default_collate,
    get_worker_info,
)

import decentral
from decentral import Task, UserError
from decentral.tasks.batches.nests import nodes
from tests.helpers.runs import same_model

pytestmark = pytest.mark.slow

EPOCHS = 3
FORMS = {
    "flat": lambda x, i: (x, np.float64(i / 3), i / 7),
    "pair of targets": lambda x, i: (x, (i / 3, i / 7)),
    "list": lambda x, i: [x, [i, i + 1, i + 2]],
    "text": lambda x, i: (x, "a" * (i % 4), i),
    "flat dict": lambda x, i: {"x": x, "label": i},
    "dict": lambda x, i: {"text": "a" * (i % 4), "x": x, "ids": [i, 2 * i], "label": i},
    "inner dict": lambda x, i: (x, {"box": (i, 0.1), "name": str(i)}),
}


class Samples(Dataset):
    """Samples of some form, whose width follows the epoch and whose scale a process may set."""

    width, scale = 2, 1

    def __init__(self, size, form):
        self.size, self.form = size, form

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        x = torch.arange(self.width, dtype=torch.float64) + index * self.scale
        return FORMS[self.form](x, index)


class Growing(Samples):
    def set_epoch(self, epoch):
        self.width = 3 + epoch


def set_scale(_):
    get_worker_info().dataset.scale = 5
    np.random.seed(0)


def reversed_batch(samples):
    return default_collate(samples[::-1])


class Drawn:
    """Indices with repetitions, or batches of them. Each epoch has `growth` more."""

    epoch = 0

    def __init__(self, size, growth, makes_batches):
        self.size, self.growth, self.makes_batches = size, growth, makes_batches

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 9 + self.growth * self.epoch

    def __iter__(self):
        draw = random.Random(self.epoch)
        for _ in range(len(self)):
            batch = draw.choices(range(self.size), k=draw.randint(1, 4))
            yield batch if self.makes_batches else batch[0]


def random_loader(draw, form, trains):
    size = draw.randint(9, 20)
    data = draw.choice([Samples, Growing] if trains else [Samples])(size, form)
    growth = draw.choice([0, 12]) if trains else 0
    options = {"batch_size": draw.randint(2, 4), "drop_last": trains and draw.random() < 0.5}
    options = draw.choice(
        [
            options,
            options | {"sampler": Drawn(size, growth, makes_batches=False)},
            {"batch_sampler": Drawn(size, growth, makes_batches=True)},
        ]
    )
    if draw.random() < 0.3:
        options |= {"num_workers": 1, "worker_init_fn": set_scale}
        options |= {"multiprocessing_context": "fork"}
    return DataLoader(data, collate_fn=draw.choice([None, None, reversed_batch]), **options)


def code_of(batch):
    """Return a number that depends on each value and text of `batch`, and on its position."""
    if isinstance(batch, dict):  # a loss must ask for a text by its key
        batch = [batch.get(key) for key in ("text", "x", "ids", "label")]
    code = 0.0
    for place, node in enumerate(nodes(batch), 1):
        if isinstance(node, torch.Tensor):
            values = node.flatten().double()
            weights = torch.arange(len(values)).double().add(place + node.shape[-1]).sin()
            code = code + values @ weights
        elif isinstance(node, str):
            code = code + place * len(node)
    return code


def coded_loss(model, batch):
    return (model.weight.sum() - code_of(batch) / 100) ** 2


def plain_batches(loader, count):
    """Return the first `count` batches of a plain loop, and the number in its `EPOCHS` epochs."""
    batches, lengths = [], []
    while len(batches) < count or len(lengths) < EPOCHS:
        getattr(loader.dataset, "set_epoch", int)(min(len(lengths), EPOCHS - 1))
        for sampler in loader.sampler, loader.batch_sampler:
            getattr(sampler, "set_epoch", int)(len(lengths))
        batches += (epoch := [*loader])
        lengths.append(len(epoch))
    return batches[:count], sum(lengths[:EPOCHS])


def run(task, **keys):
    config = {"workers": 2, "steps": 4, "dtype": "float64", "algorithm": "parallel_sgd"}
    config |= {"optimizer": {"name": "sgd", "lr": 0.1}, "network": {"compute_ms": 1}}
    return decentral.run(config | {"task": {"name": task}}, **keys)


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.parametrize("seed", range(28))
def test_a_run_has_the_batches_of_torchs_loader(seed):
    def loaders():
        draw, form = random.Random(seed), [*FORMS][seed % len(FORMS)]
        return random_loader(draw, form, trains=True), random_loader(draw, form, trains=False)

    workers, model = 1 + seed % 3, nn.Linear(1, 1, bias=False)
    result = run(Task(model, coded_loss, *loaders()), workers=workers, epochs=EPOCHS)
    train, test = loaders()
    steps = result.summary["final"]["step"]
    batches, in_epochs = plain_batches(train, steps * workers)
    assert abs(len(batches) - in_epochs) <= EPOCHS * workers  # an epoch has whole steps
    weight = model.weight.item()
    for step in range(steps):
        codes = [code_of(batch) / 100 for batch in batches[step * workers :][:workers]]
        weight -= 0.1 * 2 * (weight - float(sum(codes)) / workers)
    assert result.model.weight.item() == pytest.approx(weight, rel=1e-9)
    sizes = [*map(len, test.batch_sampler)]
    losses = [coded_loss(result.model, batch).item() for batch in test]
    expected = np.average(losses, weights=sizes)
    assert result.summary["final"]["eval_loss"] == pytest.approx(expected, rel=1e-9)


def width_loss(model, batch):
    return 0 * model.weight.sum() + batch[0].shape[-1]


def growing(workers, seed):
    data = Subset(Growing(20, "flat"), range(14))
    return Task(nn.Linear(1, 1), width_loss, DataLoader(data, 4, shuffle=True))


@pytest.mark.parametrize("engine", ["sim", pytest.param("ray", marks=pytest.mark.system)])
def test_a_shuffled_data_set_follows_the_epochs_across_a_resume(engine, tmp_path, request):
    keys = {"record": {"every": 1}, "checkpoint": {"every": 1}, "out": tmp_path}
    if engine == "ray":
        request.getfixturevalue("cluster")
        keys |= {"engine": "ray", "ray": {"cpus_per_worker": 0, "readers": 1}}
    run(growing, epochs=1.5, **keys)
    result = decentral.resume(tmp_path, epochs=3)
    assert [*result.metrics.loss] == [3, 3, 4, 4, 5, 5]
    assert result.summary["final"]["train_loss_of_mean"] == 5
    assert "warnings" not in result.summary


def test_a_data_set_whose_length_follows_the_epoch_is_refused():
    class Longer(Samples):
        def set_epoch(self, epoch):
            self.size = 8 + epoch

    with pytest.raises(UserError, match=r"set_epoch\(1\) changes it from 8 to 9"):
        run(Task(nn.Linear(1, 1), width_loss, Longer(8, "flat")), steps=1)


def test_a_split_of_a_data_set_whose_samples_follow_the_epoch_is_refused():
    train, test = Subset(data := Growing(8, "flat"), range(6)), Subset(data, [6, 7])
    with pytest.raises(UserError, match="set_epoch changes those of `test`"):
        run(Task(nn.Linear(1, 1), width_loss, train, test), steps=1)


def test_worker_init_leaves_the_signals_of_the_process_and_the_attributes_of_the_data():
    def ignore_interrupts(_):
        signal.signal(signal.SIGINT, signal.SIG_IGN)

    handler = signal.getsignal(signal.SIGINT)
    loader = DataLoader(Samples(8, "flat"), 2, num_workers=1, worker_init_fn=ignore_interrupts)
    task = Task(nn.Linear(1, 1), width_loss, loader)
    run(task, steps=1)
    assert (signal.getsignal(signal.SIGINT), task.train.form) == (handler, "flat")


def test_the_boxes_of_a_detector_are_not_taken_for_mixed_samples():
    def loss(model, batch):
        return sum(model(boxes).square().mean() for boxes in batch[0])

    torch.manual_seed(0)
    data = [(torch.randn(2 + n % 2 * 2, 4), 0) for n in range(16)]
    task = Task(nn.Linear(4, 1), loss, data, data, collate=lambda b: tuple(zip(*b, strict=True)))
    result = decentral.run(
        {"workers": 1, "steps": 1, "algorithm": "parallel_sgd"},
        optimizer={"name": "sgd", "lr": 0.1},
        task={"name": task, "batch_size": 4},
    )
    assert result.summary["final"]["eval_loss"] > 0


def test_epochs_cover_all_passes_of_a_sampler_that_grows():
    loader = DataLoader(Samples(8, "flat"), batch_sampler=Drawn(8, 3, makes_batches=True))
    result = run(Task(nn.Linear(1, 1), width_loss, loader), epochs=3)
    assert result.summary["final"]["step"] == (9 + 12 + 15) / 2


def test_a_resume_with_more_epochs_of_a_growing_sampler_names_the_steps(tmp_path):
    def train(**keys):
        loader = DataLoader(Samples(8, "flat"), batch_sampler=Drawn(8, 3, makes_batches=True))
        return run(
            Task(nn.Linear(1, 1), width_loss, loader), out=tmp_path, auto_resume=True, **keys
        )

    train(epochs=3)
    with pytest.raises(UserError, match=f"steps={(9 + 12 + 15 + 18 + 21 + 1) // 2} instead"):
        train(epochs=5)
    assert train(steps=38).summary["final"]["step"] == 38


def test_a_list_of_numbers_that_the_model_takes_for_a_tensor_is_explained():
    with pytest.raises(UserError, match="let the data set return tensors"):
        run(Task(nn.Linear(2, 2), cross_entropy, DataLoader([([0.5, 1.5], 0)] * 8, 2)))


# Random numbers.


class Noise(Dataset):
    """Draws from its own generator, which it may get from a `worker_init_fn`."""

    def __init__(self, generator):
        self.generator = generator

    def __len__(self):
        return 16

    def __getitem__(self, index):
        return torch.zeros(1), self.generator.random()


def make_generator(_):
    get_worker_info().dataset.generator = np.random.default_rng(0)


def with_noise(generator, samples):
    return torch.zeros(len(samples), 1), torch.rand(len(samples), generator=generator)


GENERATOR = np.random.default_rng(0)


class GlobalNoise(Noise):
    def __getitem__(self, index):
        return torch.zeros(1), GENERATOR.random()


class ClassNoise(Noise):
    shared = random.Random(0)

    def __getitem__(self, index):
        return torch.zeros(1), self.shared.random()


def with_global_noise(samples):
    return torch.zeros(len(samples), 1), GENERATOR.random(len(samples))


def with_closure():
    generator = torch.Generator()
    return lambda samples: with_noise(generator, samples)


NOISY = {
    "global of a data set": lambda: DataLoader(GlobalNoise(None), 4, True),
    "class attribute": lambda: DataLoader(ClassNoise(None), 4, True),
    "global of a collator": lambda: DataLoader(range(16), 4, True, collate_fn=with_global_noise),
    "closure": lambda: DataLoader(range(16), 4, True, collate_fn=with_closure()),
    "data set": lambda: DataLoader(Noise(np.random.default_rng(0)), 4, True),
    "inner data set": lambda: DataLoader(Subset(Noise(random.Random(0)), range(16)), 4, True),
    "init": lambda: DataLoader(Noise(None), 4, True, num_workers=1, worker_init_fn=make_generator),
    "collator": lambda: DataLoader(
        range(16), 4, True, collate_fn=partial(with_noise, torch.Generator())
    ),
}


def noisy(workers, seed, owner):
    return Task(nn.Linear(1, 1), lambda out, y: (out[:, 0] - y).square().mean(), NOISY[owner]())


@pytest.mark.parametrize("owner", NOISY)
def test_own_generators_differ_between_workers_and_continue_after_a_resume(owner, tmp_path):
    keys = {"task.owner": owner, "algorithm": {"name": "local_sgd", "period": 100}}
    whole = run(noisy, **keys)
    run(noisy, **keys, steps=2, out=tmp_path, checkpoint={"every": 2})
    assert same_model(decentral.resume(tmp_path, steps=4), whole)
    assert whole.metrics.consensus_distance.max() > 0
    assert "warnings" not in whole.summary


@pytest.mark.parametrize("owner", ["global of a data set", "global of a collator"])
def test_a_global_generator_gives_the_same_numbers_on_ray(owner, cluster):
    task = noisy(2, 0, owner)
    simulated = run(copy.deepcopy(task))
    torch.testing.assert_close(run(task, engine="ray").model.bias, simulated.model.bias)


# The collators of evaluations.

X = torch.randn(24, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = nn.functional.one_hot(torch.arange(24) % 3).double()
DATA = TensorDataset(X, Y)


def mixup(samples, share=None):
    share = share or random.random()
    return [each.lerp(each.roll(1, 0), share) for each in default_collate(samples)]


def scaled(samples):
    x, y = default_collate(samples)
    return 3 * x, y


def centred(samples):
    x, y = default_collate(samples)
    return x - x.mean(), y


def classifier(collate, test=None, **arguments):
    loader = DataLoader(DATA, 4, shuffle=True, collate_fn=collate)
    return Task(nn.Linear(3, 3), cross_entropy, loader, test, **arguments)


def test_the_training_loss_is_evaluated_with_the_collator_of_training():
    result = run(classifier(scaled, DataLoader(DATA, 8)))
    final = result.summary["final"]
    assert final["eval_loss"] == pytest.approx(cross_entropy(result.model(X), Y).item())
    of_train = cross_entropy(result.model(3 * X), Y).item()
    assert final["train_loss_of_mean"] == pytest.approx(of_train)


@pytest.mark.parametrize("collate", [mixup, partial(mixup, share=0.3)])
def test_held_out_samples_never_get_the_mixup_of_training(collate):
    for task, keys in [
        (classifier(collate, DATA), {}),
        (classifier(collate, validation=DATA), {}),
        (classifier(collate, DataLoader(DATA, 8)), {"task.validation": 0.25}),
    ]:
        with pytest.raises(UserError, match="mixes or augments"):
            run(task, **keys)
    for task in (
        classifier(collate, DataLoader(DATA, 8)),
        classifier(collate, DATA, test_collate=default_collate),
    ):
        result = run(task)
        expected = cross_entropy(result.model(X), Y).item()
        assert result.summary["final"]["eval_loss"] == pytest.approx(expected)


def test_collators_that_do_not_augment_or_are_confirmed_serve_the_test_set():
    def shuffled(samples):
        return default_collate(random.sample(samples, len(samples)))

    for collate in scaled, centred, reversed_batch, shuffled:
        run(classifier(collate, DATA))
    run(classifier(mixup, DATA, test_collate=mixup))
    run(classifier(mixup, DataLoader(DATA, 8, collate_fn=mixup)))


def test_a_loss_gets_a_column_that_cannot_be_stacked():
    def loss(model, batch):
        lengths = torch.tensor([len(each["wave"]) for each in batch.get("audio", ())])
        assert lengths.equal(batch["y"])
        return model(batch["x"]).square().mean()

    rows = [{"x": X[i], "audio": {"wave": np.zeros(i + 1)}, "y": i + 1} for i in range(16)]
    result = run(Task(nn.Linear(3, 1), loss, rows), **{"task.batch_size": 4})
    assert "warnings" not in result.summary


# The fingerprint of a stored run.


class Jittered(Noise):
    def __getitem__(self, index):
        return torch.tensor([random.random()]), 1.0


def jittered(workers, seed):
    return Task(
        nn.Linear(1, 1), lambda out, y: (out[:, 0] - y).square().mean(), Jittered(GENERATOR)
    )


def test_a_run_that_did_not_seed_the_generators_of_its_data_can_be_resumed(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("decentral.tasks.batches.own_generators.seed_own", lambda _: None)
        run(jittered, steps=2, out=tmp_path, checkpoint={"every": 2}, **{"task.batch_size": 4})
    stored = json.loads((tmp_path / "task.json").read_text())
    del stored["reads_as_0_15"]
    (tmp_path / "task.json").write_text(json.dumps(stored))
    assert decentral.resume(tmp_path, steps=4).summary["status"] == "done"


SCALE = [1.0]


def for_workers(workers, seed):
    return Task(nn.Linear(3, 3), cross_entropy, (SCALE[0] * X[: 8 * workers], Y[: 8 * workers]))


def test_a_resume_with_other_workers_refuses_only_data_that_have_changed(tmp_path):
    run(for_workers, steps=2, out=tmp_path, checkpoint={"every": 2}, **{"task.batch_size": 4})
    SCALE[0] = 2.0
    try:
        with pytest.raises(UserError, match="differs from that of the checkpoint in input 1"):
            decentral.resume(tmp_path, steps=4, workers=3)
    finally:
        SCALE[0] = 1.0
    assert "warnings" not in decentral.resume(tmp_path, steps=4, workers=3).summary


def test_reading_leaves_a_global_generator_as_it_was():
    before = GENERATOR.bit_generator.state
    run(noisy, **{"task.owner": "global of a data set"})
    assert GENERATOR.bit_generator.state == before
