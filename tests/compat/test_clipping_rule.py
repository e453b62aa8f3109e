"""Runs and sweeps that began when each worker clipped its own gradient keep that rule."""

import json
import shutil

import pytest
import yaml

import decentral
from decentral.analysis.results.groups import group
from decentral.analysis.results.runs import read_all
from decentral.analysis.sweeps.spec import read_sweep
from decentral.errors import UserError
from tests.helpers.runs import crash, same_model, sign, small_config

pytestmark = pytest.mark.slow

KEY = "gradient.clip_before_average"
CLIPS = small_config() | {"gradient": {"clip_norm": 0.1}}
PARALLEL = CLIPS | {"algorithm": {"name": "parallel_sgd"}, "topology": None}
OWN_RULE = {"gradient": {"clip_norm": 0.1, "clip_before_average": True}}


def remove_key(folder):
    """Make the runs below `folder` look as if a release without the key had written them."""
    for path in folder.rglob("config.yaml"):
        config = yaml.safe_load(path.read_text())
        del config["gradient"]["clip_before_average"]
        path.write_text(yaml.safe_dump(config))
    for path in folder.rglob("format.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"version": "0.7.0"}))
    for path in folder.rglob("coordinator.json"):
        content = json.loads(path.read_text())
        del content["config"]["gradient"]["clip_before_average"]
        path.write_text(json.dumps(content))
        sign(path.parent)


@pytest.mark.parametrize("how", ["resume", "auto_resume", "checkpoint.path"])
def test_a_stored_run_continues_to_clip_before_the_average(tmp_path, how):
    out, config = tmp_path / "run", PARALLEL
    if how == "checkpoint.path":
        config = config | {"checkpoint": {"every": 5, "path": str(tmp_path / "bucket")}}
    crash(config | OWN_RULE, out, 14)
    remove_key(tmp_path)
    if how == "checkpoint.path":
        shutil.rmtree(out)
    for _ in range(2):  # the second call finds the finished run
        if how == "resume":
            resumed = decentral.resume(out)
        else:
            resumed = decentral.run(config, out=out, auto_resume=True)
        assert resumed.config.gradient.clip_before_average
    assert same_model(resumed, decentral.run(PARALLEL | OWN_RULE))
    assert not same_model(resumed, decentral.run(PARALLEL))


def test_a_new_run_continues_to_clip_the_mean_and_cannot_change_its_rule(tmp_path):
    crash(PARALLEL, tmp_path / "run", 14)
    with pytest.raises(UserError, match=f"a resumed run keeps its {KEY}"):
        decentral.resume(tmp_path / "run", **{KEY: True})
    assert same_model(decentral.resume(tmp_path / "run"), decentral.run(PARALLEL))


@pytest.mark.parametrize(
    ("changes", "groups"), [(PARALLEL, 2), ({}, 1)], ids=["parallel", "gossip"]
)
def test_a_report_separates_old_and_new_runs_only_if_the_rule_matters(tmp_path, changes, groups):
    decentral.run(CLIPS | changes, out=tmp_path / "old", **{KEY: True})
    remove_key(tmp_path)
    decentral.run(CLIPS | changes, out=tmp_path / "new", seed=1)
    found = group(read_all([tmp_path]))
    assert len(found) == groups
    assert all(("clip_before_average" in each.label) == (groups == 2) for each in found)


def test_a_stored_sweep_keeps_its_runs_and_gives_added_runs_the_same_rule(runner, tmp_path):
    # The method replaces the whole section, so that a key of the sweep itself would not reach it.
    methods = {"ddp": {"gradient": {"clip_norm": 0.1}}}
    sweep = PARALLEL | {"compare": {"methods": methods, "seeds": 1}}
    stored = tmp_path / "points" / "ddp-seed=0-63e1bf14df72"  # the name that 0.7.0 gives it
    decentral.run(PARALLEL | OWN_RULE, out=stored, name="ddp", **{"network.codec_ms": 0})
    remove_key(tmp_path)
    assert [point.name for point in read_sweep(sweep, out=tmp_path).points] == [stored.name]
    assert read_sweep(sweep, out=tmp_path / "new").points[0].name != stored.name

    before = (stored / "summary.json").read_bytes()
    (tmp_path / "compare.yaml").write_text(yaml.safe_dump(sweep))
    decentral.compare(sweep, out=tmp_path, resume=True, **{"compare.seeds": 2})
    assert (stored / "summary.json").read_bytes() == before
    [found] = group(read_all([tmp_path]))
    assert [run.config.gradient.clip_before_average for run in found.runs] == [True, True]
    names = {path.name for path in stored.parent.iterdir()}
    grown = read_sweep(sweep, {"compare.seeds": 2}, out=tmp_path)
    assert {point.name for point in grown.points} == names
