"""A sweep stops for a lost setting and only warns of a task that varies between processes."""

import pytest

import decentral

PROJECT = """
import torch, decentral
text = "workers average with their neighbours, and sometimes with everybody"
model = torch.nn.Embedding(32, 32)
smoothing, shift = 0.0, 0
def task(workers, seed, is_sorted: bool):
    letters = sorted(set(text)) if is_sorted else list(set(text))
    ids = torch.tensor([letters.index(each) + shift for each in text])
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
def test_a_set_and_a_model_built_at_import_are_no_lost_setting(request, write_module, place):
    if place == "ray":
        request.getfixturevalue("cluster")
    name = f"letters_on_{place}"
    write_module(name, PROJECT)
    config = config_of(name, place)
    comparison = decentral.compare(config, out="first")
    assert comparison.failed.empty
    assert (comparison.directory / "warnings.yaml").read_text().count("differs from") == 1
    __import__(name).shift = 1
    failed = decentral.compare(config, out="second").failed
    assert [".shift (0 instead of 1)" in error for error in failed.error] == [True, True]
    __import__(name).smoothing = 0.1
    failed = decentral.compare(config, out="third").failed
    assert ["loss.label_smoothing" in error for error in failed.error] == [True, True]
