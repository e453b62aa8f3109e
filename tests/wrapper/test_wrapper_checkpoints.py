"""`decentral.save` and `decentral.load`: what they can hold."""

import enum
import io
import json
import os
import shutil
from collections import deque
from contextlib import suppress
from datetime import date
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

import decentral
from decentral.errors import UserError
from decentral.utils.states import load_safely
from decentral.wrapper import AveragingOptimizer
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow


def wrapped(model: nn.Module) -> AveragingOptimizer:
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    return decentral.wrap(model, optimizer, "local_sgd", period=4)


class Holder:
    """An object with a state."""

    def __init__(self, state: Any):
        self.state = state

    def state_dict(self) -> dict[str, Any]:
        return {"state": self.state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.state = state["state"]


def test_a_schedule_that_computes_with_numpy_is_saved(group_of_one, tmp_path):
    rates = []
    for resumes, rate in ((False, np.cos(0.1)), (True, 1.0)):
        model = nn.Linear(2, 1)
        optimizer = wrapped(model)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _, rate=rate: rate)
        if resumes:
            decentral.load(tmp_path / "last", model, optimizer, schedule=schedule)
        else:
            decentral.save(tmp_path / "last", model, optimizer, schedule=schedule).result()
        rates.append((schedule.get_last_lr(), optimizer.param_groups[0]["lr"]))
    assert rates[0] == rates[1]


@pytest.mark.parametrize("number", [np.float32(0.1), np.int64(-3), np.bool_(True), np.uint8(200)])
def test_numbers_of_numpy_keep_their_type(number):
    file = io.BytesIO()
    torch.save([number], file)
    file.seek(0)
    (loaded,) = load_safely(file)
    assert (loaded, type(loaded)) == (number, type(number))


class Colour(enum.Enum):
    RED = 1


@pytest.mark.parametrize(
    ("state", "named"),
    [
        (Path("a"), "Path"),
        (date(2000, 1, 1), "date"),
        (deque([1]), "deque"),
        (Colour.RED, "Colour"),
        (np.ones(2), "numpy.ndarray"),
        (np.datetime64("2000-01-01"), "numpy"),
        (np.dtype("f4"), "numpy.dtype"),
    ],
)
def test_save_refuses_what_load_could_not_open(group_of_one, tmp_path, state, named):
    model = nn.Linear(2, 1)
    with pytest.raises(decentral.UserError, match=rf"^mine: its state has .*{named}.*; let its"):
        decentral.save(tmp_path / "last", model, wrapped(model), mine=Holder([state]))
    assert not [*tmp_path.iterdir()]


class Counting(nn.Linear):
    """A layer whose state has more than tensors."""

    seen: Any = 0

    def get_extra_state(self) -> Any:
        return {"seen": self.seen}

    def set_extra_state(self, state: Any) -> None:
        self.seen = state["seen"]


def test_the_extra_state_of_a_module_is_saved(group_of_one, tmp_path):
    model, other = Counting(2, 1), Counting(2, 1)
    model.seen = 3
    decentral.save(tmp_path / "last", model, wrapped(model)).result()
    decentral.load(tmp_path / "last", other, wrapped(other))
    assert other.seen == 3
    model.seen = Path("a")
    with pytest.raises(decentral.UserError, match=r"^model: its state has pathlib"):
        decentral.save(tmp_path / "last", model, wrapped(model))


class Caching(nn.Linear):
    """A layer with empty tensors, of which one may grow, and extra state that is a tensor."""

    def __init__(self) -> None:
        super().__init__(2, 1)
        self.nothing = nn.Parameter(torch.empty(0, 3))
        self.register_buffer("unused", torch.empty(0))
        self.register_buffer("cache", torch.empty(0, dtype=torch.int64))
        self.seen = torch.empty(0)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x) + self.nothing.sum()

    def get_extra_state(self) -> Any:
        return self.seen

    def set_extra_state(self, state: Any) -> None:
        self.seen = state

    def _load_from_state_dict(self, state: dict[str, Any], *others: Any) -> None:
        self.cache = torch.empty_like(state["cache"])
        super()._load_from_state_dict(state, *others)


@pytest.mark.parametrize(("saved", "present"), [(0, 0), (3, 0), (0, 3)])
def test_empty_tensors_are_saved(group_of_one, tmp_path, saved, present):
    model, other = Caching(), Caching()
    optimizers = wrapped(model), wrapped(other)
    model(torch.ones(2)).backward()
    optimizers[0].step()
    model.cache, model.seen = torch.arange(saved), torch.ones(saved)
    other.cache = torch.arange(present)
    decentral.save(tmp_path / "last", model, optimizers[0]).result()
    decentral.load(tmp_path / "last", other, optimizers[1])
    for each, optimizer in zip((model, other), optimizers, strict=True):
        optimizer.zero_grad()
        each(torch.ones(2)).backward()
        optimizer.step()
    torch.testing.assert_close(other.state_dict(), model.state_dict(), rtol=0, atol=0)


def test_a_kill_at_any_moment_leaves_a_complete_checkpoint(group_of_one, tmp_path, monkeypatch):
    """The folder is copied whenever `save` is about to rename or remove something."""
    model, copies = nn.Linear(2, 1), []
    optimizer = wrapped(model)
    for module, name in ((os, "replace"), (shutil, "rmtree")):
        operation = getattr(module, name)

        def after_a_copy(*arguments, operation=operation, **options):
            copies.append(tmp_path / str(len(copies)))
            shutil.copytree(tmp_path / "last", copies[-1])
            operation(*arguments, **options)

        monkeypatch.setattr(module, name, after_a_copy)
    for number in (1, 2):
        nn.init.constant_(model.bias, number)
        decentral.save(tmp_path / "last", model, optimizer).result()
    monkeypatch.undo()
    found = []
    for folder in copies:
        with suppress(decentral.UserError):  # there is none yet
            decentral.load(folder, model, optimizer)
            found.append(model.bias.item())
    assert found == sorted(found), "the older one until the new one is there"
    assert {*found} == {1, 2}


@pytest.mark.parametrize("name", ["last", ".last.old"])
def test_a_checkpoint_of_an_earlier_release_opens_and_is_replaced(group_of_one, tmp_path, name):
    """Its parts were beside checkpoint.json. A kill could leave it in .last.old."""
    model = nn.Linear(2, 1)
    optimizer, expected = wrapped(model), model.weight.tolist()
    decentral.save(tmp_path / "new", model, optimizer).result()
    (parts,) = (tmp_path / "new").glob("parts-*")
    parts.rename(tmp_path / name)
    about = {"format": 1, "workers": 1, "processes": 1, "id": "3f9ac10d"}
    (tmp_path / name / "checkpoint.json").write_text(json.dumps(about))
    nn.init.zeros_(model.weight)
    decentral.load(tmp_path / "last", model, optimizer)
    assert model.weight.tolist() == expected
    decentral.save(tmp_path / "last", model, optimizer).result()
    assert not [*tmp_path.glob("*/worker-*")]


class Adapted(nn.Module):
    """A frozen layer, and a small one that trains."""

    def __init__(self, seed: int):
        super().__init__()
        torch.manual_seed(seed)
        self.frozen = nn.Linear(100, 100, bias=False).requires_grad_(False)
        self.adapter = nn.Linear(100, 1)
        self.order: torch.Tensor
        self.register_buffer("order", torch.arange(100))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.adapter(self.frozen(x))


def adapt(rank: int, folder: str) -> tuple[list[int], bool]:
    """The sizes of what two workers save, and whether new models have all of it after `load`."""
    model = Adapted(0)
    optimizer = wrapped(model)
    model(torch.randn(4, 100) + rank).sum().backward()
    optimizer.step()
    with torch.no_grad():
        model.frozen.weight.mul_(2)  # on both workers
    if rank:
        model.order.copy_(model.order.flip(0))  # on one
    decentral.save(folder, model, optimizer).result()
    other = Adapted(1)
    decentral.load(folder, other, wrapped(other))
    expected, loaded = model.state_dict(), other.state_dict()
    files = [next(Path(folder).glob(f"*/worker-{w}/part-0.safetensors")) for w in (0, 1)]
    equal = all(torch.equal(expected[name], loaded[name]) for name in expected)
    return [file.stat().st_size for file in files], equal


def test_a_frozen_layer_is_saved_once(tmp_path):
    """But a buffer that differs is saved by each worker, also if it differs in order only."""
    for (first, second), equal in run_on_ranks(2, adapt, str(tmp_path / "last")):
        assert equal
        assert first > 40_000 > 10_000 > second


def save_too_slowly(rank: int, folder: str) -> None:
    """A worker gives up. The next save says why again, and the one after works."""
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = decentral.wrap(model, optimizer, "local_sgd", period=2, timeout_s=3)
    with (
        mock.patch("decentral.wrapper.saving.folder.places_in", return_value=set()),
        pytest.raises(TimeoutError, match=r"after 3 s, .* is still incomplete"),
    ):
        decentral.save(Path(folder, "last"), model, optimizer).result()
    dist.barrier()
    with pytest.raises(TimeoutError):
        decentral.save(Path(folder, "last"), model, optimizer)
    decentral.save(Path(folder, "last"), model, optimizer).result()


def test_frozen_layers_can_be_left_out(group_of_one, tmp_path):
    def adapted(seed, *, gives_all=False):
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Linear(50, 50), nn.BatchNorm1d(50), nn.Linear(50, 2))
        model[0].requires_grad_(False)
        model[1].tied = model[0]  # as the last layer of a language model is its first
        parameters = [p for p in model.parameters() if gives_all or p.requires_grad]
        optimizer = torch.optim.AdamW(parameters, lr=0.01)
        return model, decentral.wrap(model, optimizer, "local_sgd", period=4)

    for frozen in (True, False):
        model, optimizer = adapted(1)
        model(torch.ones(3, 50)).sum().backward()
        optimizer.step()
        decentral.save(tmp_path / str(frozen), model, optimizer, frozen=frozen).result()
    sizes = [
        sum(file.stat().st_size for file in (tmp_path / name).rglob("*.safetensors"))
        for name in ("True", "False")
    ]
    assert sizes[0] - sizes[1] > 50 * 50 * 4
    same, optimizer = adapted(1)
    decentral.load(tmp_path / "False", same, optimizer)
    expected = model.state_dict()
    assert all(torch.equal(tensor, expected[name]) for name, tensor in same.state_dict().items())
    # A layer that the optimizer has may have trained before, so it is saved in any case.
    model, optimizer = adapted(1, gives_all=True)
    decentral.save(tmp_path / "all", model, optimizer, frozen=False).result()
    decentral.load(tmp_path / "all", *adapted(2, gives_all=True))
    other, optimizer = adapted(2)
    with pytest.raises(UserError, match=r"0\.\w+ is not as it was .* the same pretrained model"):
        decentral.load(tmp_path / "False", other, optimizer)


def test_save_waits_for_other_workers_as_long_as_wrap_does(tmp_path):
    run_on_ranks(2, save_too_slowly, str(tmp_path))
