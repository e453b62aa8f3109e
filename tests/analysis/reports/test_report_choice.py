"""Which runs a report shows, and which keys its labels show."""

from dataclasses import replace
from pathlib import Path

import pytest

from decentral.analysis.results.choice import choose, in_order
from decentral.analysis.results.labels import shortened
from decentral.analysis.results.runs import Run
from decentral.analysis.results.stored_sweep import read_stored_sweep
from decentral.config.reading import load
from decentral.errors import UserError


@pytest.fixture
def runs(quick):
    """Gossip SGD and Gossip-PGA on a ring, Local SGD without a topology."""
    changes = {
        "first": {"algorithm": "gossip_sgd", "name": "ours"},
        "second": {"algorithm": {"name": "gossip_pga", "period": 4}, "optimizer.lr": 0.05},
        "third": {"algorithm": {"name": "local_sgd", "period": 8}, "topology": None},
    }
    return [Run(Path(name), load(quick, own), {}, "done", None) for name, own in changes.items()]


@pytest.mark.parametrize(
    ("only", "where", "left"),
    [
        ([], [], "first second third"),
        (["ours"], [], "first"),
        (["our*", "th*"], [], "first third"),
        ([], ["algorithm.name=gossip*"], "first second"),
        ([], ["algorithm=gossip_sgd", "algorithm=local_sgd"], "first third"),
        ([], ["algorithm=gossip*", "optimizer.lr=0.10"], "first"),
        ([], ["topology=null"], "third"),
        ([], ["algorithm=*pga"], "second"),
        (["quick"], ["topology=ring"], "second"),
    ],
)
def test_runs_are_chosen_by_name_and_config(runs, only, where, left):
    assert [run.path.name for run in choose(runs, only, where)] == left.split()


def test_runs_of_a_sweep_are_in_the_order_of_its_table(runs, tmp_path):
    """So the first method is the baseline, whatever its name."""
    (tmp_path / "compare.yaml").touch()
    (tmp_path / "table.csv").write_text("method,directory\nb,points/third\na,points/second\n")
    alone, *others = runs
    sweep = read_stored_sweep(tmp_path)
    points = [replace(run, sweep=sweep) for run in others]
    ordered = in_order([*points, alone])
    assert [run.path.name for run in ordered] == ["third", "second", "first"]


def test_a_topology_from_a_file_has_the_name_of_the_file(quick):
    config = load(quick, {"topology": {"file": "/data/campus.gml"}})
    run = Run(Path("run"), config, {}, "done", None)
    assert choose([run], [], ["topology=campus"]) == [run]


@pytest.mark.parametrize(
    ("only", "where", "message"),
    [
        (["theirs"], [], "--only: no run is called theirs; there are ours, quick"),
        ([], ["topology.nam=ring"], r"--where: .* did you mean topology\.name"),
        ([], ["optimizer.lr=7"], r"--where: no run has optimizer\.lr=7; there are 0\.05, 0\.1"),
        ([], ["optimizer.lr"], "--where: must be KEY=VALUE"),
    ],
)
def test_a_choice_that_leaves_no_run_is_refused(runs, only, where, message):
    with pytest.raises(UserError, match=message):
        choose(runs, only, where)


def test_few_keys_are_all_in_the_labels():
    configs = [{"a": 1, "b": 1}, {"a": 2, "b": 2}]
    assert shortened(configs, ["a", "b"]) == configs


def test_labels_have_only_the_keys_that_tell_a_group_from_others():
    """Five keys differ. The method is enough for the third group, and the lr tells apart the
    others."""
    keys = ["steps", "record.every", "optimizer.lr", "optimizer.momentum", "algorithm.name"]
    configs = [
        dict(zip(keys, values, strict=True))
        for values in [(1, 1, 0.1, 0.8, "pga"), (2, 2, 0.2, 0.9, "pga"), (3, 1, 0.1, 0.9, "local")]
    ]
    assert shortened(configs, keys) == [
        {"algorithm.name": "pga", "optimizer.lr": 0.1},
        {"algorithm.name": "pga", "optimizer.lr": 0.2},
        {"algorithm.name": "local"},
    ]
