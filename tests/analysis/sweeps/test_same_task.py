"""A sweep stops for a lost setting, but not for a task that varies between processes."""

import itertools

import pytest

import decentral
from decentral.engines.checks import lost_settings, trial_loss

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


def config_of(name, place):
    return {
        "workers": 2,
        "steps": 2,
        "task": {"name": f"{name}:task", "batch_size": 8, "is_sorted": False},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": "parallel_sgd",
        "network": {"compute_ms": 1},
        "compare": {"on": place, "processes": 1, "seeds": 2},
    }


@pytest.mark.system
@pytest.mark.nightly
@pytest.mark.parametrize("place", ["processes", "ray"])
def test_a_set_and_a_model_built_at_import_are_no_lost_setting(
    request, write_module, monkeypatch, place
):
    monkeypatch.setenv("PYTHONHASHSEED", "42")  # as in the usual `seed_everything`
    monkeypatch.setattr(lost_settings, "WITNESSES", 2)
    if place == "ray":
        request.getfixturevalue("cluster")
    name = f"letters_on_{place}"
    write_module(name, PROJECT)
    config = config_of(name, place)
    assert decentral.compare(config, out="first").failed.empty
    __import__(name).smoothing = 0.1
    failed = decentral.compare(config, out="second", **{"task.is_sorted": True}).failed
    assert ["on a trial batch" in error for error in failed.error] == [True, True]


@pytest.mark.parametrize(
    ("witnesses", "has_same_device", "is_shown"),
    [
        (["ba"], True, True),
        (["ba", "ba", "ab"], True, None),
        (["ba"], False, False),
        ([None], True, False),
    ],
)
def test_only_agreeing_processes_show_a_lost_setting(
    monkeypatch, witnesses, has_same_device, is_shown
):
    answers = itertools.cycle(order and ({"the classes": order}, {}) for order in witnesses)
    monkeypatch.setattr(lost_settings, "_observe", lambda *_: ({"the classes": "ba"}, {}))
    monkeypatch.setattr(lost_settings, "in_fresh_process", lambda *_: next(answers))
    monkeypatch.setattr(trial_loss, "has_gpu", lambda: has_same_device)
    expected = lost_settings.Expected({"the classes": "ab"}, None, True, 3)
    finding = lost_settings.find_lost_setting(expected, None, None, is_worker=False)
    assert (finding and finding.is_shown) == is_shown


@pytest.mark.system
@pytest.mark.nightly
def test_a_suspected_setting_is_among_the_sweeps_warnings(write_module, monkeypatch):
    write_module("suspected", PROJECT)
    other = not trial_loss.has_gpu()
    monkeypatch.setattr(trial_loss, "has_gpu", lambda: other)
    monkeypatch.setattr(__import__("suspected"), "text", "a shorter text in the main program")
    monkeypatch.setattr(lost_settings, "WITNESSES", 1)
    comparison = decentral.compare(config_of("suspected", "processes"), out="sweep")
    assert comparison.failed.empty
    assert (comparison.directory / "warnings.yaml").read_text().count("differs from") == 1
