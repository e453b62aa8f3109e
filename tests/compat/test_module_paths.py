"""Runs and sweeps that store the earlier path of one of decentral's classes are found again."""

import json

import pytest

import decentral
from decentral.analysis.results import alike
from decentral.analysis.results.runs import read_all
from decentral.compat.module_paths import with_current_paths
from decentral.config.object_hashes import hashes_of
from decentral.core.adapt_then_combine import AdaptThenCombine
from decentral.records import run_directory
from decentral.training.optim.lamb import Lamb
from tests.helpers.runs import crash, same_model, sign, small_config

CONFIG = small_config() | {"algorithm": {"name": AdaptThenCombine}}
CURRENT = "decentral.algorithms.rules.adapt_then_combine:"
EARLIER = "decentral.algorithms.adapt_then_combine:"


def store_earlier_path(folder):
    """Make the runs below `folder` look as if release 0.14 had written them."""
    for path in (*folder.rglob("*.yaml"), *folder.rglob("coordinator.json")):
        path.write_text(path.read_text().replace(CURRENT, EARLIER))
        if path.suffix == ".json":
            assert EARLIER in json.loads(path.read_text())["config"]["algorithm"]["name"]
            sign(path.parent)


def test_only_the_paths_of_decentrals_modules_are_translated():
    others = ["mine.decentral.optim:f", "decentral.optimal:f", "decentral.optim.csv", 3]
    stored = {"a": [{"name": "decentral.optim.lamb:Lamb"}], "b": others}
    expected = {"a": [{"name": "decentral.training.optim.lamb:Lamb"}], "b": others}
    assert with_current_paths(stored) == expected


def test_an_option_that_holds_a_moved_class_has_the_hash_of_release_0_14():
    assert hashes_of([Lamb]).content == "f20f1332e85952cc"


@pytest.mark.slow
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_stored_run_continues(tmp_path, is_restarted):
    crash(CONFIG, tmp_path, 14)
    store_earlier_path(tmp_path)
    if is_restarted:
        resumed = decentral.run(CONFIG, out=tmp_path, auto_resume=True)
    else:
        resumed = decentral.resume(tmp_path)
    assert same_model(resumed, decentral.run(CONFIG))


@pytest.mark.slow
def test_a_sweep_keeps_its_finished_run_as_it_is(runner, tmp_path):
    sweep = CONFIG | {"compare": {"seeds": 1}}
    decentral.compare(sweep, out=tmp_path)
    store_earlier_path(tmp_path)
    (run,) = tmp_path.glob("points/*")
    run = run.rename(run.with_name("ours-seed=0-e682a62189e6"))  # the hash that 0.14 gives it
    before = [(run / name).read_bytes() for name in ("config.yaml", "summary.json")]
    comparison = decentral.compare(
        tmp_path / "compare.yaml", out=tmp_path, resume=True, **{"compare.seeds": 2}
    )
    assert [*comparison.table.status] == ["done", "done"]
    assert [(run / name).read_bytes() for name in ("config.yaml", "summary.json")] == before


@pytest.mark.slow
def test_a_ranking_says_that_its_runs_come_from_different_releases(tmp_path, monkeypatch):
    for seed in 0, 1:
        decentral.run(small_config(), out=tmp_path / str(seed), seed=seed)
    assert alike.differences(read_all([tmp_path])) == []
    monkeypatch.setattr(run_directory, "VERSION", "0.9.0")
    run_directory.write_format(tmp_path / "0")
    (found,) = alike.differences(read_all([tmp_path]))
    assert found.startswith("come from different releases (0.9, ")
