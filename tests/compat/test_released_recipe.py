"""A run with `ddp_recipe` that release 0.13 began continues from its state, with today's k."""

import json
import tarfile
from pathlib import Path

import pytest
import torch

import decentral
from tests.helpers.processes import run_on_ranks
from tests.helpers.runs import Diary
from tests.released.recipe.make import CONFIG, ON_RAY, SAVED, STEPS, WORKERS, train, wrapped

pytestmark = pytest.mark.slow

SAMPLE = Path(__file__).parents[1] / "released" / "recipe" / "c2dff6d.tar.xz"
ROUND_OFF = 1e-9  # of float64, on another processor or engine


@pytest.fixture
def expected(tmp_path):
    """The losses of that release. Its states are unpacked in `tmp_path`."""
    with tarfile.open(SAMPLE) as archive:
        for member in (each for each in archive if each.isfile()):
            path = tmp_path / member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())
    return json.loads((tmp_path / "expected.json").read_text())


@pytest.mark.parametrize("stop", SAVED)
def test_a_stored_run_continues_with_k_and_says_so_once(tmp_path, expected, stop):
    config, out, watcher = CONFIG | {"steps": STEPS}, tmp_path / f"run-{stop}", Diary()
    decentral.run(config, steps=stop + 2, out=out, auto_resume=True, watcher=watcher)
    losses = [*decentral.run(config, out=out, auto_resume=True, watcher=watcher).metrics.loss]
    assert sum("counts only the workers that mix" in line for line in watcher.said) == 1
    assert losses[: stop + 1] == pytest.approx(expected["run"][: stop + 1], rel=ROUND_OFF)
    assert losses != pytest.approx(expected["run"], rel=1e-3)
    if stop == SAVED[0]:  # k plays no part in the warm-up
        assert losses == pytest.approx([*decentral.run(config).metrics.loss], rel=ROUND_OFF)


@pytest.mark.nightly
def test_real_workers_continue_a_stored_run_as_simulated_ones_do(cluster, tmp_path, expected):
    resumed = decentral.run(ON_RAY, out=tmp_path / "ray", auto_resume=True)
    out = tmp_path / f"run-{SAVED[0]}"
    simulated = decentral.run(CONFIG, steps=STEPS, out=out, auto_resume=True)
    assert [*resumed.metrics.loss] == pytest.approx([*simulated.metrics.loss], rel=ROUND_OFF)


def continued(rank, folder, stop):
    """Return the losses after a loaded state_dict, after `decentral.load`, and of a new run."""
    model, optimizer = wrapped()
    state = torch.load(folder / f"state-{stop}-{rank}.pt")
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    from_state = train(model, optimizer, rank, STEPS)
    model, optimizer = wrapped()
    decentral.load(folder / f"saved-{stop}", model, optimizer)
    return from_state, train(model, optimizer, rank, STEPS), train(*wrapped(), rank, STEPS)


@pytest.mark.parametrize("stop", SAVED)
def test_a_stored_loop_continues_with_k(tmp_path, expected, stop):
    found = run_on_ranks(WORKERS, continued, tmp_path, stop)
    for (from_state, from_folder, new), losses in zip(found, expected["wrapped"], strict=True):
        assert from_state == from_folder != pytest.approx(losses[stop:], rel=1e-3)
        assert from_state[0] == pytest.approx(losses[stop], rel=ROUND_OFF)
        if stop == SAVED[0]:
            assert from_state == pytest.approx(new[stop:], rel=ROUND_OFF)
