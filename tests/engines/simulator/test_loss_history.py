"""Each simulated worker has its own history of a loss, which passes do not copy."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from decentral.tasks import snapshot
from tests.helpers.runs import same_model

pytestmark = pytest.mark.slow

X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))


class Normalized(nn.Module):
    """Divides the loss by the mean of its history."""

    def __init__(self, kind):
        super().__init__()
        self.kind, self.history = kind, None if kind == "lazy" else []
        self.append = self.history.append if kind == "alias" else None

    def forward(self, output, target):
        loss = F.mse_loss(output, target)
        if self.kind == "tuple":  # never changed in place
            self.history = (*self.history, loss.detach())
        else:
            self.history = [] if self.history is None else self.history
            (self.append or self.history.append)(loss.detach())
        return loss / torch.stack([*self.history]).mean()


def run(loss, steps=12, **keys):
    torch.manual_seed(0)
    return decentral.run(
        {"workers": 3, "steps": steps, "record": {"every": 2, "evaluate_every": 4}},
        task={"name": decentral.Task(nn.Linear(4, 4), loss, (X, X), (X, X)), "batch_size": 4},
        algorithm={"name": "local_sgd", "period": 3},
        optimizer={"name": "sgd", "lr": 0.1},
        **keys,
    )


@pytest.mark.parametrize("kind", ["list", "lazy", "alias"])
def test_each_worker_reads_its_own_history(kind):
    keys = {"faults": [{"kind": "kill", "worker": 0, "step": 5}], "on_worker_failure": "replace"}
    assert same_model(run(loss := Normalized(kind), **keys), run(Normalized("tuple"), **keys))
    assert not loss.history


@pytest.mark.parametrize("kind", ["list", "lazy"])
def test_the_work_of_snapshots_grows_linearly(kind, monkeypatch):
    sizes, content = [], snapshot._content

    def counted(obj, *args):
        sizes.append(len(obj) if isinstance(obj, list) else 1)
        return content(obj, *args)

    monkeypatch.setattr(snapshot, "_content", counted)
    totals = []
    for steps in 20, 80:
        sizes.clear()
        run(Normalized(kind), steps, record={"every": steps})
        totals.append(sum(sizes))
    assert totals[1] < 5 * totals[0]
