"""A sweep stops for a lost setting, but not for a task that varies between processes."""

import itertools

import pytest

import decentral
from decentral.analysis.sweeps import same_task
from decentral.utils.messages import muted

PROJECT = """
import torch, decentral
text = "workers average with their neighbours, and sometimes with everybody"
model = torch.nn.Embedding(32, 32)
smoothing = 0.0
def task(workers, seed, is_sorted: bool):
    letters = sorted(set(text)) if is_sorted else list(set(text))
    ids = torch.tensor([letters.index(each) for each in text])
    loss = torch.nn.CrossEntropyLoss(label_smoothing=smoothing)
    return decentral.Task(model, loss, (ids[:-1], ids[1:]))
"""


@pytest.mark.system
@pytest.mark.nightly
@pytest.mark.parametrize("place", ["processes", "ray"])
def test_a_set_and_a_model_built_at_import_are_no_lost_setting(
    request, write_module, monkeypatch, place
):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    if place == "ray":
        request.getfixturevalue("cluster")
    name = f"letters_on_{place}"
    write_module(name, PROJECT)
    config = {
        "workers": 2,
        "steps": 2,
        "task": {"name": f"{name}:task", "batch_size": 8, "is_sorted": False},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": "parallel_sgd",
        "network": {"compute_ms": 1},
        "compare": {"on": place, "processes": 1, "seeds": 2},
    }
    assert decentral.compare(config, out="first").failed.empty
    __import__(name).smoothing = 0.1
    failed = decentral.compare(config, out="second", **{"task.is_sorted": True}).failed
    assert ["on a trial batch" in error for error in failed.error] == [True, True]


@pytest.mark.parametrize(
    ("witnesses", "has_same_device", "is_error", "warnings"),
    [
        (["ba"], True, True, 0),
        (["ba", "ba", "ab"], True, False, 0),
        (["ba"], False, False, 1),
        ([None], True, False, 1),
    ],
)
def test_only_agreeing_processes_show_a_lost_setting(
    monkeypatch, witnesses, has_same_device, is_error, warnings
):
    answers = itertools.cycle(order and ({"the classes": order}, {}) for order in witnesses)
    monkeypatch.setattr(same_task, "_observe", lambda _: ({"the classes": "ba"}, {}))
    monkeypatch.setattr(same_task, "in_fresh_process", lambda *_: next(answers))
    monkeypatch.setattr(same_task, "has_gpu", lambda: has_same_device)
    expected = same_task.DriverTask(None, {"the classes": "ab"}, None, True, same_task.lock_name())
    with muted() as received:
        assert bool(same_task._lost_setting(expected)) == is_error
    assert len(received.warnings) == warnings
