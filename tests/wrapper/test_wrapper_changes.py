"""Loops that freeze, unfreeze or add parameters while `wrap` trains."""

from typing import Any

import pytest
import torch
from torch import nn

import decentral
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow

STEPS, UNFROZEN, FROZEN = 12, 3, 8  # neither at a global average
ADAMW = {"name": "adamw", "lr": 0.01}
METHODS = {
    "parallel_sgd": {},
    "local_sgd": {"period": 4, "outer": ADAMW},
    "diloco": {"period": 4},
    "slowmo": {"period": 4},
    "gossip_pga": {"period": 4, "topology": "ring"},
    "gossip_cta": {"topology": "ring"},
    "gradient_tracking": {"topology": "ring"},
    "momentum_tracking": {"topology": "ring"},
    "d2": {"topology": {"name": "ring", "weights": "lazy"}},
    "qg_dsgdm": {"topology": "ring"},
    "decentlam": {"topology": "ring"},
    "sgp": {"topology": "ring"},
    "noloco": {"period": 4, "topology": "ring"},
    "streaming_diloco": {"period": 4, "fragments": 1, "delay": 0},
}
# Their messages depend on all parameters, so that the others do not train on as before.
ANEW = {
    "relay_sgd": {"topology": "path"},
    "streaming_diloco": {"period": 6, "fragments": 2, "delay": 2, "wire": {"name": "int8"}},
    "noloco": {"period": 4, "delay": 2, "topology": "ring"},
}


class Two(nn.Module):
    """Two parameters whose gradients do not depend on each other."""

    def __init__(self, names="ab"):
        super().__init__()
        for name in names:
            self.register_parameter(name, nn.Parameter(torch.ones(3, dtype=torch.float64)))

    def forward(self, target):
        return sum((parameter - target).square().sum() for parameter in self.parameters())


def train(rank, method, options, names="ab"):
    """The parameters after each step. `b` trains only between two steps."""
    model, seen = Two(names), []
    if "b" in names:
        model.b.requires_grad_(False)
    momentum = 0.5 if method in ("local_sgd", "diloco", "gossip_pga") else 0.0
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=momentum)
    optimizer = decentral.wrap(model, optimizer, method, **options)
    for step in range(STEPS):
        if "b" in names:
            model.b.requires_grad_(UNFROZEN <= step < FROZEN)
        optimizer.zero_grad(set_to_none=False)
        model(torch.tensor([0.0, rank, step], dtype=torch.float64)).backward()
        optimizer.step()
        seen.append({name: p.tolist() for name, p in model.named_parameters()})
    with optimizer.averaged():
        mean = {name: p.tolist() for name, p in model.named_parameters()}
    return seen, mean


def train_all(rank):
    """Each method with both parameters, and with `a` alone."""
    exact = {
        method: (train(rank, method, options), train(rank, method, options, "a"))
        for method, options in METHODS.items()
    }
    return exact, {method: train(rank, method, options) for method, options in ANEW.items()}


@pytest.fixture(scope="module")
def three_workers():
    return run_on_ranks(3, train_all)


@pytest.mark.parametrize("method", METHODS)
def test_the_other_parameters_train_as_if_nothing_had_happened(three_workers, method):
    for exact, _ in three_workers:
        (both, _), (alone, _) = exact[method]
        for step, (seen, expected) in enumerate(zip(both, alone, strict=True)):
            assert seen["a"] == pytest.approx(expected["a"], rel=1e-12), step


@pytest.mark.parametrize("method", [*METHODS, *(f"{name} anew" for name in ANEW)])
def test_a_parameter_is_averaged_while_it_trains_and_stays_while_it_is_frozen(
    three_workers, method
):
    name, _, anew = method.partition(" ")
    runs = [worker[1][name] if anew else worker[0][name][0] for worker in three_workers]
    b = torch.tensor([[step["b"] for step in seen] for seen, _ in runs])  # [worker, step, 3]
    assert (b[:, :UNFROZEN] == 1).all()
    trained = b[:, FROZEN - 1]
    assert (trained != 1).any()
    for step in range(FROZEN, STEPS):
        torch.testing.assert_close(b[:, step], trained.mean(0).expand(3, 3))
        assert torch.equal(b[:, step], b[:, FROZEN])
    for _, mean in runs:
        assert mean == runs[0][1]
        assert torch.tensor(mean["a"]).isfinite().all()


def resume(rank, folder, method, options):
    """A run that saves after step 5, and one that goes on from there. Then `b` trains already."""
    ends = []
    for resumes in (False, True):
        model = Two()
        model.b.requires_grad_(False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
        optimizer = decentral.wrap(model, optimizer, method, **options)
        if resumes:
            decentral.load(folder, model, optimizer)
        for step in range(optimizer.steps, STEPS):
            if step == 5 and not resumes:
                decentral.save(folder, model, optimizer).result()
            model.b.requires_grad_(UNFROZEN <= step < FROZEN)
            optimizer.zero_grad()
            model(torch.tensor([0.0, rank, step], dtype=torch.float64)).backward()
            optimizer.step()
        ends.append([p.tolist() for p in model.parameters()])
    return ends


@pytest.mark.parametrize("method", ["diloco", "gossip_pga", "gossip_cta"])
def test_a_checkpoint_knows_which_parameters_were_averaged(tmp_path, method):
    for whole, resumed in run_on_ranks(2, resume, str(tmp_path / "saved"), method, METHODS[method]):
        assert resumed == whole


def add_groups(rank):
    """Add `b` and a new layer, each by another optimizer; the workers' models in the end."""
    torch.manual_seed(rank)
    model: Any = Two()
    model.b.requires_grad_(False)
    bare = torch.optim.SGD([model.a], lr=0.05)
    optimizer = decentral.wrap(model, bare, "diloco", period=4)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    for step in range(8):
        if step == 2:
            model.b.requires_grad_(True)
            bare.add_param_group({"params": [model.b], "initial_lr": 0.05})
        if step == 5:
            model.c = nn.Parameter(torch.randn(3, dtype=torch.float64))
            optimizer.add_param_group({"params": [model.c], "lr": 0.01})
        optimizer.zero_grad()
        model(torch.tensor([0.0, rank, step], dtype=torch.float64)).backward()
        optimizer.step()
        scheduler.step()
    lrs = [group["lr"] for group in bare.param_groups]
    return [p.tolist() for p in model.parameters()], lrs


def test_parameters_of_a_new_group_are_averaged():
    first, second = run_on_ranks(2, add_groups)
    assert first == second
    assert len(first[0]) == len(first[1]) == 3


def unfreeze_what_no_optimizer_has(rank):
    model = Two()
    model.b.requires_grad_(False)
    optimizer = decentral.wrap(model, torch.optim.SGD([model.a], lr=0.05), "local_sgd", period=9)
    model(torch.full((3,), float(rank))).backward()
    optimizer.step()
    model.b.requires_grad_(True)
    with pytest.raises(decentral.UserError, match="b trains but is not in the optimizer"):
        optimizer.step()


def test_a_parameter_that_no_optimizer_has_cannot_train_later():
    run_on_ranks(2, unfreeze_what_no_optimizer_has)
