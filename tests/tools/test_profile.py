"""What `decentral profile` makes of its measurements. No test here takes a time."""

import json
import os
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch

from decentral.algorithms.outer_advice import outer_settings
from decentral.clock.clock import Clock
from decentral.errors import UserError
from decentral.tools.profile.files import Files
from decentral.tools.profile.link import link_of
from decentral.tools.profile.measurements import Link, Loop, Measurements
from decentral.tools.profile.show import as_json, left_behind, report
from decentral.tools.profile.timing import (
    UNTIMED,
    local_steps_to_time,
    machines_of,
    steps_to_time,
    typical,
)
from decentral.tools.profile.verdict import decide

# An average of 5 MB takes 0.2 s between two machines.
SLOW = Measurements(
    Loop("plain", 3000), 2, 1, "cpu", 5_000_000, 0.3, 1, (0.11, 0.12), 0, Link(0.0, 0.2)
)
FAST = Link(0.05, 20.0)  # 2.1 ms


def said(measured):
    return " ".join(report(measured, decide(measured)).split())


def test_the_promise_is_a_local_step_and_a_share_of_the_average():
    verdict = decide(SLOW)
    assert verdict.advice is not None
    # 0.2 s in 10 steps would be more than a tenth of a step, in 20 steps it is less.
    assert verdict.advice.candidate.options == {"period": 20, **outer_settings(150, 2)._asdict()}
    assert verdict.speed_up == pytest.approx(0.3 / (0.12 + 0.2 / 20))
    for text in (
        "waiting 180 ms, 60% of the step",
        "the link 200 Mbit/s",
        "One machine alone would be faster: it trains on 1.36 times",  # 0.3 / (2 * 0.11)
        "130 ms a step: 2.3 times as fast as now, and 1.7 times as fast as one machine",
        "3,000 steps take 6.5 min instead of 15 min",
        "20 MB more memory",
        " ".join(verdict.advice.cost.split()),
    ):
        assert text in said(SLOW)
    assert "2 machines with DDP train on 1.10 times" in said(replace(SLOW, ddp_s=0.2))


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"ddp_s": 0.14}, "no problem. Fewer averages would gain little"),  # DDP hides the link
        ({"ddp_s": 0.11}, "waiting 0 ms"),
        ({"loop": Loop("plain", 100), "link": Link(0.0, 0.025)}, "although it waits"),
        ({"link": FAST}, "The link is faster than this waiting"),
        ({"ddp_s": 0.004, "local_s": (0.001, 0.001), "link": FAST}, "no problem"),
        ({"machines": 1, "processes": 2}, "there is no network between these processes"),
    ],
)
def test_ddp_stays_if_little_is_to_gain(changes, why):
    measured = replace(SLOW, **changes)
    assert as_json(measured, decide(measured))["advice"] is None
    assert "Keep DDP" in said(measured)
    assert why in said(measured)
    assert "decentral.wrap" not in said(measured)


@pytest.mark.parametrize(
    ("changes", "note"),
    [
        (
            {"loop": Loop("plain", 100), "ddp_s": 2, "link": Link(0.0, 0.02)},
            "it is the better choice",
        ),
        ({"averages": 4}, "no_sync"),
        ({"collectives": 3, "link": Link(2.0, 0.2)}, "communicates 3 times in each step"),
        ({"collectives": 1, "ddp_s": 0.13}, "communicates once in each step"),
        ({"local_s": (0.05, 0.12)}, "worker 1 computes a step in 120 ms"),
        ({"loop": Loop("plain")}, "profile --steps"),
    ],
)
def test_what_limits_the_result_is_said(changes, note):
    assert note in said(replace(SLOW, **changes))
    assert note not in said(replace(SLOW, collectives=1))


def test_a_fast_link_is_too_slow_for_many_averages_in_a_step():
    assert decide(replace(SLOW, link=FAST, averages=64)).advice is not None


def test_the_link_is_that_of_all_processes_of_a_machine():
    assert "the link 800 Mbit/s" in said(replace(SLOW, processes=4))


def test_the_json_has_the_lines_that_are_printed():
    advice = json.loads(json.dumps(as_json(SLOW, decide(SLOW))))["advice"]
    lines = [line for change in advice["changes"] for line in change["lines"]]
    assert len(lines) == 3
    assert all(f"\n    {line}\n" in report(SLOW, decide(SLOW)) for line in lines)


@pytest.mark.parametrize("workers", [2, 3, 5])
@pytest.mark.parametrize(("least_s", "is_far"), [(0.002, False), (0.06, True)])
def test_on_the_measured_link_the_clock_takes_the_measured_time(workers, least_s, is_far):
    link = link_of(workers, least_s, 40_000_000, 2.5, is_far)
    clock = Clock(np.zeros(workers), link.latency_ms * 1e-3, link.bandwidth_gbps * 1e9 / 8)
    assert clock.all_reduce_s(0) == pytest.approx(least_s)
    assert clock.all_reduce_s(40_000_000) == pytest.approx(2.5)
    assert link_of(workers, 0.002, 40, 0.0019).bandwidth_gbps > 0


def test_a_step_with_an_evaluation_does_not_count_but_a_long_batch_does():
    assert typical([1, 1, 2.5, 40, 1.5]) == 1.5


def test_as_many_steps_are_timed_as_time_and_training_allow():
    assert [steps_to_time(s, None) for s in (0.01, 1.5, 60)] == [30, 10, 3]
    assert steps_to_time(0.01, UNTIMED + 11) == 5
    cases = (0.01, None), (0.01, 9000), (0.3, 9000), (0.01, UNTIMED + 110), (9, 9000)
    assert [local_steps_to_time(*case, 30) for case in cases] == [30, 150, 50, 40, 30]


def test_machines_need_equal_numbers_of_ranks_that_follow_each_other():
    assert machines_of([*"aaabbb"]) == (2, 3)
    for names in "aab", "abab":
        with pytest.raises(UserError, match="--nproc_per_node"):
            machines_of([*names])


def test_the_files_that_a_script_touches_are_named(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("old").mkdir()
    for name in "best.pt", "last.pt", "log.txt", "data.txt", "gone.txt", "old/model":
        Path(name).write_text("from a real training")
    files = Files()
    with files.watching():
        Path("data.txt").read_text()
        with open("log.txt", "a") as log:
            log.write("step 1")
        torch.save(1, f="best.pt")
        torch.save(1, "last.tmp")
        os.replace("last.tmp", "last.pt")
        safetensors.torch.save_file({"x": torch.ones(1)}, "model.safetensors")
        Path("lock").write_text("")
        os.remove("lock")
        os.remove("gone.txt")
        shutil.rmtree("old")
        os.mkdir("scratch")
        shutil.rmtree("scratch")
    Path("later.txt").write_text("")
    assert left_behind(files.created, files.changed, files.removed, 7).splitlines()[-3:] == [
        "  created: model.safetensors",
        "  changed: best.pt, last.pt, log.txt",
        "  removed: gone.txt, old",
    ]
    assert left_behind([], [], [], 7) == ""
    many = [tmp_path / f"step-{n % 2}" / f"{n}" for n in range(9)]
    assert "created: files in step-0, files in step-1" in left_behind(many, [], [], None)
