"""Each simulated worker has its own history of a loss, which passes do not copy."""

from collections import defaultdict, deque

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from decentral.inspection import snapshot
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


class Keeping(nn.Module):
    """Like `Normalized`, with other containers. It reads them through a second attribute."""

    def __init__(self, kind):
        super().__init__()
        make, self.add, self.read = CONTAINERS[kind]
        self.history = self.same = make()

    def forward(self, output, target):
        loss = F.mse_loss(output, target)
        self.add(self.history, loss.detach())
        return loss / torch.stack([*self.read(self.same)]).mean()


CONTAINERS = {
    "two references": (list, list.append, iter),
    "deque": (deque, deque.append, iter),
    "dict": (dict, lambda h, loss: h.update({len(h): loss}), dict.values),
    "named": (dict, lambda h, loss: h.update({f"batch {len(h)}": loss}), dict.values),
    "lists": (lambda: defaultdict(list), lambda h, loss: h["a"].append(loss), lambda h: h["a"]),
}


def new_loss(kind):
    if kind == "outer":
        history = (loss := Normalized("list")).history
        loss.append = lambda value: history.append(value)
        return loss
    return Keeping(kind) if kind in CONTAINERS else Normalized(kind)


@pytest.mark.parametrize("kind", ["list", "lazy", "alias", "outer", *CONTAINERS])
def test_each_worker_reads_its_own_history(kind):
    keys = {"faults": [{"kind": "kill", "worker": 0, "step": 5}], "on_worker_failure": "replace"}
    history = (loss := new_loss(kind)).history
    result = run(loss, callbacks=[lambda _: None], **keys)
    assert same_model(result, run(Normalized("tuple"), **keys))
    assert loss.history is history
    assert not history


@pytest.mark.parametrize("kind", ["list", "lazy", *CONTAINERS])
def test_the_work_of_snapshots_grows_linearly(kind, monkeypatch):
    sizes, content = [], snapshot.Content

    def counted(name, obj, saved):
        sizes.append(len(saved) if isinstance(saved, list | dict) else 1)
        return content(name, obj, saved)

    monkeypatch.setattr(snapshot, "Content", counted)
    totals = []
    for steps in 20, 80:
        sizes.clear()
        run(new_loss(kind), steps, record={"every": steps})
        totals.append(sum(sizes))
    assert totals[1] < 4.5 * totals[0]
