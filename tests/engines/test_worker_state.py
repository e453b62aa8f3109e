"""A tensor that training changes belongs to one worker, only training changes it, and it goes
wherever the weights go. tests/test_programs.py compares such programs with plain loops.
"""

import math
import os
import time

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from decentral.training.model import changed_tensors
from tests.helpers.programs import Teacher

pytestmark = pytest.mark.slow

LARGE = 2**18 + 1  # numbers, which a `Snapshot` does not copy by itself


def data():
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    return {"train": (x[:48], x[:48, :1]), "test": (x[48:], x[48:, :1])}


def run(model, loss=F.mse_loss, **keys):
    config = {
        "workers": 3,
        "steps": 12,
        "task": {"name": decentral.Task(model, loss, **data()), "batch_size": 4},
        "optimizer": {"name": "sgd", "lr": 0.05},
        "algorithm": {"name": "local_sgd", "period": 3},
        "record": {"every": 1, "evaluate_every": 4, "batch_size": 4},
    }
    return decentral.run(config, **keys)


class Counting(nn.Linear):
    """Counts its passes, in either mode, in a large attribute and in a frozen parameter."""

    def __init__(self):
        super().__init__(4, 1)
        self.calls = torch.zeros(LARGE)
        self.frozen = nn.Parameter(torch.zeros(LARGE), requires_grad=False)

    def forward(self, x):
        self.calls += 1
        self.frozen.data += 1
        return super().forward(x)


@pytest.mark.parametrize("engine", ["sim", "ray"])
@pytest.mark.nightly_except("sim")
def test_each_returned_model_has_the_changes_of_training_alone(engine, tmp_path, request):
    if engine == "ray":
        request.getfixturevalue("cluster")
    seen = []
    keys = {"engine": engine, "workers": 2, "ema": 0.5, "record.metric_for_best_model": "loss"}
    keys |= {"out": tmp_path, "auto_resume": True}
    callbacks = [lambda progress: seen.append(progress.model.calls[0].item())]
    for _ in range(2):  # the second call reads the files of the finished run
        torch.manual_seed(0)
        result = run(Counting(), callbacks=callbacks, **keys)
        best = result.summary["best"]["step"]
        for model, step in (result.model, 12), (result.ema_model, 12), (result.best_model, best):
            assert model.calls.unique().tolist() == model.frozen.unique().tolist() == [step]
    assert seen == [*range(1, 13)]


class Bank(nn.Module):
    """A loss that counts its calls in either mode, and adds the count to its value."""

    def __init__(self):
        super().__init__()
        self.register_buffer("calls", torch.zeros(LARGE))

    def forward(self, output, target):
        self.calls += 1
        return 0 * output.sum() + self.calls[0]


@pytest.mark.parametrize(
    "keys", [{}, {"diagnostics": {"every": 2, "gradient_norms": {"batches": 2}}}]
)
def test_each_simulated_worker_has_its_own_large_buffer_of_the_loss(keys):
    result = run(nn.Linear(4, 1), loss := Bank(), **keys)
    assert [*result.metrics.loss] == [*range(1, 13)]
    # As in a plain loop, the count continues through the four batches of an evaluation.
    assert [*result.metrics.eval_loss.dropna()] == [6.5, 10.5, 14.5]
    assert not loss.calls.any()


class SlowBank(Bank):
    """Changes its large buffer only in every third training step."""

    def __init__(self):
        super().__init__()
        self.register_buffer("step", torch.tensor(0))

    def forward(self, output, target):
        self.step += self.training
        if self.training and self.step % 3 == 0:
            self.calls.data += 1
        return 0 * output.sum() + self.calls[0]


def test_each_simulated_worker_has_its_own_buffer_also_if_it_changes_later():
    result = run(nn.Linear(4, 1), SlowBank())
    assert [*result.metrics.loss] == [step // 3 for step in range(1, 13)]


class Late(nn.Linear):
    """Changes a frozen parameter from its third training pass on."""

    def __init__(self):
        super().__init__(4, 1)
        self.norm = nn.BatchNorm1d(4)
        self.base = nn.Parameter(torch.ones(1000), requires_grad=False)

    def forward(self, x):
        x = self.norm(x)
        if self.training and self.norm.num_batches_tracked >= 3:
            self.base.data += 1
        return self.base[0] * super().forward(x)


def test_a_change_to_a_shared_base_is_refused(monkeypatch):
    monkeypatch.setattr(changed_tensors, "MAX_BYTES", 100)
    monkeypatch.setattr(changed_tensors, "MAX_PART_BYTES", 100)
    with pytest.raises(decentral.RunError, match=r"training changes model\.base, .* engine=ray"):
        run(Late())


def test_recalibration_changes_no_other_tensor():
    result = run(Late(), buffers="recalibrate", **{"optimizer.lr": 1e-4})
    assert result.model.base.unique().tolist() == [11]


def test_diagnostics_use_the_changed_tensors():
    model = Late()
    for parameter in model.parameters():
        nn.init.zeros_(parameter) if parameter.requires_grad else None
    keys = {"diagnostics": {"every": 2, "gradient_norms": {"batches": 2}}, "optimizer.lr": 0.0}
    keys |= {"task": {"name": decentral.Task(model, F.mse_loss, **data()), "sampling": "full"}}
    squares = run(model, **keys).metrics.gradient_square_full.dropna()
    # The weights stay 0, so the gradient is proportional to the base.
    assert [*squares / squares.iloc[0]] == pytest.approx([b**2 for b in (1, 3, 5, 7, 9, 11)])


class Poisoned(nn.Linear):
    """Keeps a running mean of its inputs. The third batch of worker 0 is NaN."""

    def __init__(self):
        super().__init__(4, 1)
        self.center = torch.zeros(4)
        self.register_buffer("step", torch.tensor(0))

    def forward(self, x):
        if self.training:
            self.step += 1
            if self.step == 3 and x[0, 0] > 100:
                x = x * math.nan
            self.center.lerp_(x.mean(0).tanh(), 0.1)
        return super().forward(x.tanh() - self.center)


@pytest.mark.parametrize(
    ("engine", "algorithm"),
    [
        ("sim", "gossip_sgd"),
        ("sim", "parallel_sgd"),
        ("sim", {"name": "gossip_pga", "period": 5}),
        ("sim", {"name": "gossip_pga", "period": 5, "overlap": True}),
        ("sim", {"name": "local_sgd", "period": 100}),
        pytest.param("ray", "gossip_sgd", marks=pytest.mark.system),
    ],
)
def test_a_nan_batch_leaves_no_nan_in_a_workers_tensors(engine, algorithm, request):
    if engine == "ray":
        request.getfixturevalue("cluster")
    x = torch.randn(16, 4)
    x[:8, 0] = 1000
    shards = [range(8), range(8, 16)]
    task = decentral.Task(
        Poisoned(), F.mse_loss, (x, x[:, 1:2]), (x, x[:, 1:2]), [*map(list, shards)]
    )
    keys = {"task.name": task, "workers": 2, "engine": engine, "algorithm": algorithm}
    if "gossip" in str(algorithm):
        keys["topology"] = "complete"
    result = run(task.model, **keys)
    assert result.summary["not_finite"] == "the loss of worker 0 is not finite at step 2"
    assert result.model.center.isfinite().all()
    assert result.metrics.eval_loss.count() == 3
    assert result.workers.query("step == 12").eval_loss.count() == 2


class Dying(Teacher):
    """The process of worker 0 dies in its fifth step, once."""

    def __init__(self, flag):
        super().__init__()
        self.flag = flag
        self.register_buffer("step", torch.tensor(0))

    def forward(self, x):
        self.step += self.training
        if self.step == 5 and self.training and x[0, 0] > 100 and not self.flag.exists():
            self.flag.touch()
            os._exit(1)
        time.sleep(0.02)  # so that the replacement is ready before the end
        return super().forward(x.tanh())


@pytest.mark.system
@pytest.mark.nightly
@pytest.mark.parametrize("ray", [{}, {"processes_per_worker": 2}], ids=["plain", "fsdp"])
def test_the_process_that_replaces_worker_0_gets_the_teacher_and_the_ema(cluster, tmp_path, ray):
    """With `parallel_sgd`, all teachers are equal, so an untrained one would show."""
    x = torch.randn(16, 4)
    x[:8, 0] = 1000
    task = decentral.Task(
        Dying(tmp_path / "flag"),
        lambda loss, _: loss,
        (x, x),
        shards=[[*range(8)], [*range(8, 16)]],
    )
    joined = []

    def stop_after_the_join(progress):
        if progress.metrics["workers_lost"] and progress.metrics["workers"] == 2:
            joined.append(progress.step)
            progress.stop()

    keys = {"task.name": task, "algorithm": "parallel_sgd", "workers": 2, "ema": 0.9, "steps": 5000}
    keys |= {"engine": "ray", "ray": ray | {"cpus_per_worker": 0}, "record": {"every": 1}}
    result = run(task.model, callbacks=[stop_after_the_join], **keys)
    assert joined
    initial = task.model.teacher[2].bias
    for model in result.model, result.ema_model:
        student = result.model.student[2].bias
        assert (model.teacher[2].bias - student).norm() < 0.7 * (initial - student).norm()
        assert (model.student[2].bias - student).norm() < 0.7 * (initial - student).norm()


class Blocks(nn.Module):
    """Has teachers in FSDP's root and in its blocks, with each way to change a parameter."""

    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList([Teacher()])
        self.head = nn.Linear(4, 1)
        self.slow = nn.Linear(4, 1).requires_grad_(False)

    def forward(self, x):
        if self.training:
            self.slow.weight.data.lerp_(self.head.weight.data, 0.3)
            self.slow.bias.add_(1 / 16)
        return self.head(x) + self.slow(x) + 0 * self.blocks[0](x)


@pytest.mark.system
@pytest.mark.parametrize("fsdp", [True, False])
@pytest.mark.nightly
def test_the_processes_of_a_worker_keep_their_changes_to_frozen_parameters(cluster, fsdp, tmp_path):
    model = Blocks()
    model.blocks[0].teacher[0].bias += 1
    keys = {"workers": 2, "dtype": "float64", "faults": [{"kind": "kill", "worker": 0, "step": 7}]}
    ray = {"processes_per_worker": 2, "fsdp": fsdp, "cpus_per_worker": 0}
    on_ray = keys | {"engine": "ray", "ray": ray, "out": tmp_path, "auto_resume": True}
    run(model, steps=4, **on_ray)
    states = (run(model, **each).model.state_dict() for each in (on_ray, keys))
    torch.testing.assert_close(*states, rtol=0, atol=1e-9)
