"""Paths, numbers, abbreviations and names mean what a user expects."""

from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral import UserError, topology
from decentral.analysis.sweeps.spec import read_sweep
from decentral.config.reading import dump, load, parse_overrides, read, to_yaml
from decentral.tasks.metrics import entries_of
from tests.helpers.runs import Diary, command, small_config


@pytest.fixture
def home(tmp_path, monkeypatch):
    """The home folder. The working directory is another, empty folder."""
    for name in "home", "project":
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "home"


def test_a_tilde_in_a_config_is_the_home_folder(home):
    (home / "run.yaml").write_text(to_yaml(small_config()))
    changes = {
        "topology": {"file": "~/a.gml"},
        "network.file": "~/b.gml",
        "task": {"name": "table", "file": "~/c", "test_file": "~/d", "data": {"path": "~/e"}},
        "checkpoint.path": "~/f",
    }
    text = dump(load("~/run.yaml", changes))
    assert "~" not in text
    assert text.count(str(home)) == 6


@pytest.mark.slow
def test_a_tilde_in_an_argument_is_the_home_folder(home):
    decentral.run(small_config(), out="~/first", watcher=Diary(stop_at=5))
    assert decentral.resume("~/first").directory == home / "first"
    assert command("run", "~/first/config.yaml", "--out=~/second")[0] == 0
    assert command("run", "--resume=~/second")[0] == 0
    (home / "pair.edges").write_text("0 1\n")
    assert command("topology", "~/pair.edges")[0] == 0
    assert (home / "second/model.pt").exists()
    assert [*Path().iterdir()] == []


@pytest.mark.slow
def test_a_run_in_a_folder_named_tilde_resumes_by_its_full_path(home):
    stored = Path("~/run").absolute()
    decentral.run(small_config(), out=stored, watcher=Diary(stop_at=5))
    assert decentral.resume(stored).directory == stored


@pytest.mark.parametrize(
    ("text", "value", "warning"),
    [
        ("010", 10, ""),
        ("-0_30", -30, ""),
        ("[030, 060, 090]", [30, 60, 90], ""),
        ("1:30", 90, "YAML reads 1:30 in base 60, as 90"),
        ("007", 7, ""),
        ("0x10", 16, ""),
        ("010.5", 10.5, ""),
        ("08", "08", ""),
        ("[1, '08']", [1, "08"], ""),
        ("[08, a]", ["08", "a"], ""),
        ("{on: ray}", {"on": "ray"}, ""),
    ],
)
def test_leading_zeros_are_decimal_and_base_60_is_told(text, value, warning, caplog):
    assert parse_overrides([f"key={text}"]) == {"key": value}
    assert warning in caplog.text
    assert bool(warning) == bool(caplog.text)


def test_texts_that_look_like_numbers_survive_storing(tmp_path, caplog):
    raw = {"name": "08", "values": [8, "010", "1:30", "1e3", "on"], "months": [7, "08"], "on": 1}
    (tmp_path / "config.yaml").write_text(to_yaml(raw))
    assert read(tmp_path / "config.yaml") == raw
    assert not caplog.text


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"task.partition": "iid"}, {"kind": "iid"}),
        ({"task.partition": "dirichlet"}, {"kind": "dirichlet", "alpha": 7.0}),
        (
            {"task.partition": "dirichlet_unequal", "task.partition.alpha": 2.0},
            {"kind": "dirichlet_unequal", "alpha": 2.0},
        ),
    ],
)
def test_a_bare_kind_keeps_only_the_options_of_that_kind(changes, expected, quick):
    base = load(quick, {"task.partition": {"kind": "dirichlet", "alpha": 7.0}})
    assert load(base, changes).known()["task"]["partition"] == expected


@pytest.mark.slow
def test_a_bare_kind_trains_and_can_be_a_value_of_a_grid(quick):
    base = load(quick, {"task.partition": None, "network.compute_ms": 1.0}).known(["seed"])
    grid = {"compare.grid.task.partition": ["iid", "dirichlet"]}
    iid, dirichlet = (point.config for point in read_sweep(base, grid).points)
    assert decentral.run(iid).summary["final"] != decentral.run(dirichlet).summary["final"]


@pytest.mark.parametrize("changes", [{"lr": 0.05}, {"algorithm.name": "gossip_sgd"}])
def test_advice_leaves_out_keys_that_would_mislead(changes, quick):
    with pytest.raises(UserError) as error:
        decentral.run(quick, **changes)
    assert "gossip_period" not in str(error.value)
    assert "lr_schedule" not in str(error.value)


@pytest.mark.parametrize("n", [2, 3, 6])
@pytest.mark.parametrize(("file", "delimiter"), [("W.txt", " "), ("W.csv", ",")])
def test_a_saved_matrix_is_the_topology(n, file, delimiter, tmp_path):
    W = 0.75 * np.eye(n) + 0.25 * np.roll(np.eye(n), 1, axis=1)
    np.savetxt(tmp_path / file, W, delimiter=delimiter)
    (matrix,) = topology.build(n, file=tmp_path / file).matrices
    np.testing.assert_array_equal(matrix.toarray(), W)
    adjacency = np.eye(n, k=1) + np.eye(n, k=-1)
    np.savetxt(tmp_path / file, adjacency, delimiter=delimiter)
    (graph,) = topology.build(n, file=tmp_path / file).graphs
    assert sorted(graph.edges) == [(i, i + 1) for i in range(n - 1)]


def test_only_entries_whose_columns_would_collide_keep_their_spelling():
    entries = entries_of("recall", dict.fromkeys(["A+", "A-", "BigCat", "кот", "пёс"], 1.0))
    assert [*entries] == ["recall_A+", "recall_A-", "recall_big_cat", "recall_кот", "recall_пёс"]


@pytest.mark.slow
def test_a_metric_may_have_any_name():
    x = torch.randn(64, 2)
    metrics = {"RMSE [mm]": nn.functional.mse_loss}
    task = decentral.Task(nn.Linear(2, 2), nn.functional.mse_loss, (x, x), (x, x), metrics=metrics)
    changes = {"task": task, "record.metric_for_best_model": "RMSE [mm]"}
    changes["record.greater_is_better"] = False
    final = decentral.run(small_config(), **changes).summary["final"]
    assert final["eval_RMSE [mm]"] == final["eval_loss"]
