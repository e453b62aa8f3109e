"""Each copy of the model has its own loss, and its own metrics if they refer to the model."""

import pickle
import queue
from argparse import Namespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from decentral.training.model.changed_tensors import ChangedTensors
from tests.helpers.programs import Saver, Trainer, mlp, points

pytestmark = pytest.mark.slow

SAVER = None


def run(model, loss, callbacks=(), overrides=None, **keys):
    torch.manual_seed(1)
    data = points()
    task = decentral.Task(model, loss, **{"train": data[:-8], "test": data[-8:]} | keys)
    config = {"workers": 2, "steps": 6, "dtype": "float64", "record": {"every": 1, "batch_size": 3}}
    config |= {"optimizer": {"name": "sgd", "lr": 0.1}, "algorithm": "parallel_sgd"}
    config["task"] = {"name": task, "batch_size": 4}
    return decentral.run(config, callbacks=callbacks, **overrides or {})


def assert_same_losses(result, expected):
    for column in "loss", "eval_loss":
        found, right = (each.metrics[column].dropna().tolist() for each in (result, expected))
        assert found == pytest.approx(right, rel=1e-12)


def new_model():
    torch.manual_seed(0)
    return mlp()


def penalty():
    return SAVER.output.square().mean()


def reads_globals(output, target):
    return F.cross_entropy(output, target) + penalty()


def takes_model(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1]) + model[:2](batch[0]).square().mean()


@pytest.mark.parametrize("is_compiled", [False, True])
def test_a_loss_reaches_a_hook_through_globals(is_compiled, monkeypatch):
    model = new_model()
    monkeypatch.setitem(globals(), "SAVER", Saver(model[1]))
    result = run(torch.compile(model, backend="eager") if is_compiled else model, reads_globals)
    expected = run(new_model(), takes_model)
    assert [*result.metrics.loss] == pytest.approx([*expected.metrics.loss], rel=1e-12)
    assert SAVER.output is None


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


def test_a_metric_that_reads_the_weights_gets_the_trained_ones():
    model = new_model()
    metrics = {"size": lambda output, target: model[0].weight.square().sum()}
    result = run(model, F.cross_entropy, metrics=metrics)
    expected = result.model[0].weight.square().sum().item()
    assert result.summary["final"]["eval_size"] == pytest.approx(expected, rel=1e-12)


def test_a_metric_that_names_the_model_and_is_nan_on_a_batch_gets_the_whole_test_set():
    model = new_model()

    def precision(output, target, label=2):
        return (output[:, label] * (target == label)).sum() / (target == label).sum()

    x = torch.randn(8, 4, dtype=torch.float64)
    test = x, torch.tensor([0, 0, 0, 0, 0, 0, 0, 2])
    metrics = {
        "plain": precision,
        "naming": lambda output, target: precision(output, target, model[2].out_features - 1),
    }
    result = run(model, F.cross_entropy, metrics=metrics, test=test)
    assert result.summary["final"]["eval_naming"] == pytest.approx(result.model(x)[7, 2].item())


def test_a_loss_that_reaches_the_model_through_a_class_attribute_is_refused():
    class Holder:
        model = new_model()

    with pytest.raises(decentral.UserError, match="trains copies of the model"):
        run(Holder.model, lambda out, y: F.cross_entropy(out, y) + Holder.model[0].weight.sum())


@pytest.mark.nightly
def test_on_ray_such_a_loss_reads_what_the_pass_has_stored(cluster):
    class Storing(nn.Sequential):
        penalty = 0.0

        def forward(self, x):
            self.penalty = self[0](x).square().mean()
            return super().forward(x)

    def train(loss_of):
        holder = Namespace(model=Storing(*new_model()))
        return run(holder.model, loss_of(holder), overrides={"engine": "ray"}).metrics.loss

    found = train(lambda holder: lambda out, y: F.cross_entropy(out, y) + holder.model.penalty)
    right = train(lambda _: lambda model, b: F.cross_entropy(model(b[0]), b[1]) + model.penalty)
    assert [*found] == pytest.approx([*right], rel=1e-12)


def test_an_object_in_a_closure_holds_the_workers_model():
    holder = Namespace(model=new_model())
    found = run(holder.model, lambda out, y: F.cross_entropy(out, y) + holder.model[0].bias.sum())
    right = run(
        new_model(), lambda model, b: F.cross_entropy(model(b[0]), b[1]) + model[0].bias.sum()
    )
    assert_same_losses(found, right)


class Counted(nn.Sequential):
    def __init__(self):
        super().__init__(*new_model())
        self.count, self.items = 0, []

    def forward(self, x):
        return super().forward(x) * (1 + (self.count + len(self.items)) / 8)

    def loss(self, output, target):
        self.count += self.training
        self.items += [1] * self.training
        return F.cross_entropy(output, target)


def test_a_hook_of_a_parameter_reads_the_workers_model():
    class Masked(nn.Sequential):
        def __init__(self):
            super().__init__(*new_model())
            self.register_buffer("mask", torch.tensor(False))

        def loss(self, output, target):
            self.mask.fill_(True)
            return F.cross_entropy(output, target)

    model, plain = Masked(), Masked()
    model[0].weight.register_hook(lambda gradient: gradient * model.mask)
    assert_same_losses(run(model, model.loss), run(plain, plain.loss))


def test_forward_sees_what_the_loss_has_counted():
    model = Counted()
    expected = run(Counted(), lambda model, batch: model.loss(model(batch[0]), batch[1]))
    assert_same_losses(run(model, model.loss), expected)
    assert (model.count, model.items) == (0, [])


def test_a_running_mean_of_the_loss_continues_through_the_batches_of_an_evaluation():
    class Normalized:
        mean = 1.0

        def __call__(self, output, target):
            loss = F.cross_entropy(output, target)
            self.mean = 0.9 * self.mean + 0.1 * loss.item()
            return loss / self.mean

    keys = {"workers": 1, "steps": 1, "optimizer.lr": 0.0, "record.batch_size": 4}
    sample = points()[:1]
    result = run(new_model(), Normalized(), overrides=keys, train=sample * 4, test=sample * 8)
    x, y = torch.utils.data.default_collate(sample)
    plain = Normalized()
    _, *evaluated = (plain(result.model(x), y).item() for _ in range(3))
    assert result.summary["final"]["eval_loss"] == pytest.approx(np.mean(evaluated))


def test_diagnostics_use_the_state_of_the_workers_loss():
    class Separate(Trainer):
        def loss(self, model, batch):
            output = model(batch[0])
            if model.training:
                self.center.lerp_(output.detach().mean(0), 0.1)
            return F.cross_entropy(output - 5 * self.center, batch[1])

    norms = []
    for holds_model in True, False:
        torch.manual_seed(0)
        trainer = Separate()
        model = trainer.model
        if not holds_model:
            del trainer.model
        diagnostics = {"every": 6, "gradient_norms": {"batches": 2}}
        result = run(model, trainer.loss, overrides={"diagnostics": diagnostics})
        norms.append(result.metrics.gradient_square_full.iloc[-1])
    assert norms[0] == pytest.approx(norms[1], rel=1e-12)


@pytest.mark.parametrize("name", ["loss.center", "model._decentral_functions.loss.center"])
def test_the_state_of_a_loss_loads_under_the_names_of_earlier_releases(name):
    trainer = Trainer()
    trainer.model.register_buffer("scale", torch.tensor(1.0))
    trainer.model._decentral_functions = {"loss": trainer}
    state = {name: torch.ones(3, dtype=torch.float64), "loss.model.scale": torch.tensor(2.0)}
    ChangedTensors(trainer.model, trainer).load_state_dict(trainer.model, trainer, state)
    assert trainer.center.tolist() == [1, 1, 1]


# What the copies share.


class Owner:
    """Notes the memory of the `large` tensor and the `data` that each of its copies uses."""

    def __init__(self, data, changes):
        self.model, self.data, self.changes = new_model(), data, changes
        self.large = torch.zeros(2**19, dtype=torch.float64)
        self.model.register_buffer("step", torch.tensor(0))

    def loss(self, output, target):
        if self.model.training:
            Seen.items.add((self.large.data_ptr(), id(self.data)))
            if self.changes == "later":
                self.model.step += 1
            if self.changes == "at once" or self.model.step > 2:
                self.large[12_345] += output.detach().mean()
        return F.cross_entropy(output * (1 + self.large[12_345].item()), target)


class Seen:
    items = set()  # noqa: RUF012 all workers share the attributes of a class


def seen_in_third_step(owner, **keys):
    seen = {}

    class Noting(decentral.Watcher):
        def advance(self, step, record):
            seen[step] = {*Seen.items}
            Seen.items.clear()

    run(owner.model, owner.loss, overrides={"watcher": Noting()}, **keys)
    return seen[3]


@pytest.mark.parametrize("changes", ["at once", "later"])
def test_workers_share_the_data_and_have_their_own_large_tensor(changes):
    owner = Owner(points(), changes)
    addresses, data = zip(*seen_in_third_step(owner, train=owner.data), strict=True)
    assert (len(addresses), {*data}, owner.large.any()) == (2, {id(owner.data)}, False)


def test_workers_share_the_data_sets_that_only_the_trainer_holds():
    owner = Owner(torch.utils.data.DataLoader(points()), "at once")
    assert {data for _, data in seen_in_third_step(owner)} == {id(owner.data)}


class Following:
    """The first numbers of its `bank` follow the model's bias, which they equal at the start."""

    def __init__(self, bank, min_distance):
        self.model, self.bank, self.min_distance = new_model().double(), bank, min_distance
        torch.as_tensor(bank)[:3] = self.model[2].bias.detach()

    def loss(self, output, target):
        mean, bias = torch.as_tensor(self.bank).data[:3], self.model[2].bias.detach()
        if self.model.training and (mean - bias).norm() >= self.min_distance:
            mean.lerp_(bias, 0.5)
        return F.cross_entropy(output - 10 * mean, target)


@pytest.mark.parametrize(
    ("zeros", "min_distance"),
    [(torch.zeros, 0.02), (torch.zeros, 0.0), (np.zeros, 0.02)],
    ids=["conditional", "moving average", "array"],
)
def test_a_large_bank_that_the_first_pass_leaves_unchanged_trains_like_a_small_one(
    zeros, min_distance
):
    dtype = torch.float64 if zeros is torch.zeros else np.float64
    small, large = (Following(zeros(size, dtype=dtype), min_distance) for size in (3, 2**20))
    initial = large.bank[:3].tolist()
    local = {"algorithm": {"name": "local_sgd", "period": 3}}
    assert_same_losses(*(run(each.model, each.loss, overrides=local) for each in (large, small)))
    assert large.bank[:3].tolist() == initial


def test_a_loss_that_keeps_an_activation_survives_the_failure_of_a_worker():
    class Keeping:
        def __init__(self):
            self.model, self.hidden = new_model(), None

        def loss(self, model, batch):
            self.hidden = self.model[:2](batch[0])
            output = self.model[2](self.hidden)
            return F.cross_entropy(output, batch[1]) + self.hidden.square().mean()

    keys = {"workers": 3, "faults": [{"kind": "kill", "worker": 0, "step": 2}]}
    trainer = Keeping()
    result = run(trainer.model, trainer.loss, overrides=keys)
    assert_same_losses(result, run(new_model(), takes_model, overrides=keys))


def test_copies_write_to_the_users_log_file_and_queue(tmp_path):
    class Logging(Trainer):
        def loss(self, output, target):
            print("pass", file=self.log)
            self.messages.put("pass")
            return super().loss(output, target)

    trainer = Logging()
    with open(tmp_path / "log", "w") as trainer.log:
        trainer.messages = queue.Queue()
        run(trainer.model, trainer.loss)
    assert len((tmp_path / "log").read_text().split()) == trainer.messages.qsize() > 12
