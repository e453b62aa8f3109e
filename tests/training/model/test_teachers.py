"""The user gets the mean of the workers' teachers, and evaluations measure that model."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral

pytestmark = pytest.mark.slow

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = X[:, :3] + torch.arange(24.0).unsqueeze(1) / 8


class Distilled(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Linear(4, 4).requires_grad_(False)
        self.student = nn.Linear(4, 3)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, x):
        if self.training:
            for own, new in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
                own.data.lerp_(new.data, 0.3)
        x = self.base(x)
        return self.student(x) + 0.5 * self.teacher(x)


def distilled(workers, seed, first: int):
    torch.manual_seed(0)
    shards = torch.arange(24).tensor_split([first])
    return decentral.Task(Distilled(), F.mse_loss, (X, Y), (X, Y), shards=shards)


def plain_local_sgd(first):
    """Return the mean of two models that average their students after every third step."""
    task = distilled(2, 0, first)
    models = [copy.deepcopy(task.model).double() for _ in task.shards]

    def average(part):
        for pair in zip(*(part(model).parameters() for model in models), strict=True):
            mean = pair[1].data.lerp(pair[0].data, first / 24)
            for parameter in pair:
                parameter.data.copy_(mean)

    for step in range(1, 10):
        for model, shard in zip(models, task.shards, strict=True):
            model.zero_grad()
            F.mse_loss(model(X[shard]), Y[shard]).backward()
            torch.optim.SGD(model.student.parameters(), lr=0.1).step()
        if step % 3 == 0:
            average(lambda model: model.student)
    average(lambda model: model.teacher)
    return models[0]


@pytest.mark.parametrize("way", ["sim", "by samples", "ray", "replicated", "fsdp"])
@pytest.mark.nightly_except("sim", "by samples")
def test_the_returned_and_evaluated_teacher_is_the_mean(way, request):
    keys, task = {}, {"first": 12, "batch_size": 12}
    if way == "by samples":
        keys, task = {"weighting": "samples"}, {"first": 4, "sampling": "full"}
    if way in ("ray", "replicated", "fsdp"):
        request.getfixturevalue("cluster")
        keys = {"engine": "ray"}
    if way in ("replicated", "fsdp"):
        keys |= {
            "ray.processes_per_worker": 2,
            "ray.fsdp": way == "fsdp",
            "ray.cpus_per_worker": 0.5,
        }
    result = decentral.run(
        {"workers": 2, "steps": 9, "dtype": "float64", "ema": 0.5},
        task={"name": f"{__name__}:distilled", **task},
        algorithm={"name": "local_sgd", "period": 3},
        optimizer={"name": "sgd", "lr": 0.1},
        record={"every": 2, "evaluate_every": 2},
        **keys,
    )
    plain = plain_local_sgd(task["first"])
    torch.testing.assert_close(result.model.state_dict(), plain.state_dict())
    torch.testing.assert_close(result.ema_model.teacher.weight, plain.teacher.weight)
    for model, column in (result.model, "eval_loss"), (result.ema_model, "eval_loss_ema"):
        loss = F.mse_loss(model.eval()(X), Y).item()
        assert result.summary["final"][column] == pytest.approx(loss, rel=1e-9)
