"""Runs of simulated sites that earlier releases have stored. released/sites/make.py made them."""

import copy
from pathlib import Path

import pytest
import torch

import decentral
from decentral.config.reading import load
from decentral.sites.simulated.stacked import SiteReplicas
from tests.compat.test_released import unpack
from tests.released.sites import make

CHECKPOINT = "checkpoints/step-00000007"
STEPS = 14


def stored_run(release, name, folder):
    return unpack(Path(make.__file__).with_name(f"{release}.tar.xz"), folder) / name


def assert_equal(found, right):
    torch.testing.assert_close(found, right, rtol=0, atol=0)


@pytest.fixture
def loaded(monkeypatch):
    """Receives the sites of a resume, and copies of their tensors as it has loaded them."""
    found = {}
    load = SiteReplicas.load_state_dict

    def load_and_copy(replicas, state):
        load(replicas, state)
        found["sites"] = sites = replicas.sites
        found["x"] = replicas.x.clone()
        found["optimizers"] = copy.deepcopy(replicas.state_dict()["optimizers"])
        found["outer"] = copy.deepcopy([[r.fragment.state for r in s.rounds] for s in sites])
        found["errors"] = copy.deepcopy([[r.fragment.error for r in s.rounds] for s in sites])
        found["unsent"] = [[work.steps for work in site.unsent] for site in sites]

    monkeypatch.setattr(SiteReplicas, "load_state_dict", load_and_copy)
    return found


@pytest.mark.parametrize("name", make.RUNS)
def test_a_run_of_format_1_keeps_its_tensors_and_its_open_steps(name, loaded, tmp_path):
    run = stored_run("a098c8f", name, tmp_path)
    stored = torch.load(run / CHECKPOINT / "workers.pt")
    bucket = stored["bucket"]
    decentral.resume(run, steps=STEPS)

    if name == "diloco":  # round 0 has counted workers 1 and 2, which have not applied it yet
        for worker in 1, 2:
            (sent, _), _ = bucket["own"][worker][0]
            stored["x"][worker] = bucket["outer"][0]["outer_model"] + (stored["x"][worker] - sent)
    assert_equal(loaded["x"], stored["x"])
    for found, right in zip(loaded["optimizers"], stored["optimizers"], strict=True):
        assert_equal(found["state"], right["state"])
    assert all("outer_momentum_buffer" in fragment for fragment in bucket["outer"])
    assert_equal(loaded["outer"], [bucket["outer"]] * 4)
    assert_equal(loaded["errors"], [[error for _, error in own] for own in bucket["own"]])
    # The workers have taken 9, 8, 8 and 3 steps. Only those of round 0 are in the outer model.
    unsent = {"diloco": [[6], [5], [5], [1]], "streaming": [[7, 5], [6, 4], [6, 4], [3, 1]]}
    assert loaded["unsent"] == unsent[name]


@pytest.mark.parametrize("name", make.RUNS)
@pytest.mark.parametrize(
    ("release", "difference"),
    [
        ("a098c8f", "restart their open rounds"),
        ("b5c6b3f", "contribute their remaining steps"),
        ("9772ad1", "contribute their remaining steps"),
    ],
)
def test_an_old_run_continues_with_a_last_round_and_says_so_once(
    release, difference, name, loaded, tmp_path, capsys
):
    run = stored_run(release, name, tmp_path)
    before = (run / "metrics.jsonl").read_text()
    decentral.resume(run, steps=STEPS)
    result = decentral.resume(run, steps=STEPS + 1)
    assert capsys.readouterr().err.count(difference) == 1
    assert (run / "metrics.jsonl").read_text().startswith(before)
    metrics = result.metrics
    assert metrics.sim_time_s.is_monotonic_increasing
    assert metrics.rounds_closed.is_monotonic_increasing
    assert metrics.rounds_closed.iloc[-1] > metrics.rounds_closed.iloc[make.SAVED - 1]
    # Every step is in the outer model, unless a late site lacks a quorum for its last step.
    site = loaded["sites"][0]
    open_steps = [each.unsent[0].steps + each.offered[0].steps for each in loaded["sites"]]
    assert max(open_steps) <= 1
    assert site.rounds[0].now.head.steps + sum(open_steps) == 4 * (STEPS + 1)


@pytest.mark.parametrize("number", [1, 2])
def test_a_stored_config_with_the_key_format_opens(tmp_path, number):
    """Releases from 0.3 to 0.14 wrote the value 1 when they resumed a run of 0.2."""
    run = stored_run("a098c8f", "diloco", tmp_path)
    config = run / "config.yaml"
    before = load(config)
    config.write_text(config.read_text().replace("\nover:\n", f"\nover:\n  format: {number}\n"))
    assert load(config) == before
    assert decentral.resume(run, steps=STEPS).summary["status"] == "done"
