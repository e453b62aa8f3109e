"""Every warning of a run reaches its watcher and its summary, wherever it arises."""

import logging
import threading

import pytest
import torch
from torch import nn

import decentral
from decentral.records.storage import background
from decentral.utils.messages import say, sent_to, warn, warn_once
from tests.helpers.command_line import call
from tests.helpers.runs import Diary


class Weighted(nn.Linear):
    def forward(self, x, weight):
        return (super().forward(x) * weight).square().mean() if self.training else x.mean()


def loss(model, batch):
    return model(batch["x"], batch["weight"])


def task(workers, seed):
    """The column `note` cannot be stacked, and worker 1 has an infinite sample."""
    rows = [
        {"x": torch.ones(1), "weight": 1.0, "note": {"audio": torch.ones(i + 1)}} for i in range(6)
    ]
    rows[2]["weight"] = float("inf")
    shards = [*torch.arange(6).split(2)]
    return decentral.Task(Weighted(1, 1), loss, rows, shards=shards)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["sim", "ray"])
def test_a_message_about_the_data_and_a_warning_of_a_worker_appear_once(request, small, engine):
    if engine == "ray":
        request.getfixturevalue("cluster")
    small |= {"workers": 3, "steps": 4, "engine": engine, "checkpoint": {}, "record": {"every": 4}}
    small["task"] = {"name": f"{__name__}:task", "batch_size": 2}
    for _ in range(2 if engine == "sim" else 1):  # a further run in this process warns again
        warnings = decentral.run(small, watcher=(diary := Diary())).summary["warnings"]
        [warning] = [each for each in warnings if "Worker 1 is not finite" in each]
        assert diary.said.count(f"warning: {warning}") == 1
        assert sum("the column 'note' cannot be stacked" in each for each in diary.said) == 1


def test_concurrent_receivers_get_the_messages_of_their_own_threads():
    lines, barrier = {"a": [], "b": []}, threading.Barrier(2)

    def run(name):
        with sent_to(lines[name].append):
            barrier.wait()
            say(name)
            background(lambda: warn("%s again", name)).result()
            barrier.wait()

    for each in [background(lambda name=name: run(name)) for name in lines]:
        each.result()
    assert lines == {name: [name, f"warning: {name} again"] for name in lines}


def test_a_repeated_warning_is_kept_once():
    with sent_to((lines := []).append) as receiver:
        for _ in range(2):
            warn("100% sure")
            warn_once("rare")
    assert receiver.warnings == ["100% sure", "rare"]
    assert lines == ["warning: 100% sure", "warning: rare", "warning: 100% sure"]


def test_without_a_run_a_warning_is_logged(caplog):
    warn("in a loop of %s", "your own")
    assert caplog.record_tuples == [("decentral", 30, "in a loop of your own")]


def test_the_command_shows_the_messages_that_a_users_logger_lets_through(monkeypatch, capsys):
    monkeypatch.setattr(logging.root, "handlers", [])  # pytest's
    monkeypatch.setattr(logging.lastResort, "level", logging.WARNING)
    call(capsys, "--version")
    logging.getLogger("talkative").setLevel(logging.INFO)
    for name in "talkative", "quiet":
        logging.getLogger(name).info(name)
    assert capsys.readouterr().err == "talkative\n"
    assert not logging.root.handlers  # otherwise the user's `basicConfig` would do nothing


def test_a_repeated_warning_leaves_room_for_others():
    with sent_to((shown := []).append) as kept:
        for step in range(200):
            warn(f"cannot write probe-0{step:x} at step {step}")
        warn("something else")
    assert (len(shown), len(kept.warnings)) == (201, 11)
    assert kept.warnings[-2].endswith("at step 9 (further warnings of this kind are not listed)")
    assert kept.warnings[-1] == "something else"
