"""Sweeps: what a config stands for, each point once, what is picked, what becomes of failures."""

import json
import math
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pandas
import psutil
import pytest
import torch
import yaml

import decentral
from decentral import UserError
from decentral.analysis.reports import write
from decentral.analysis.sweeps import driver, spec
from decentral.analysis.sweeps.job import Outcome
from decentral.analysis.sweeps.observer import Observer
from decentral.analysis.sweeps.pick import pick
from decentral.analysis.sweeps.spec import identify, read_sweep
from decentral.analysis.sweeps.table import table_of
from decentral.cli import main
from decentral.config.reading import dump, load
from decentral.utils.units import without_folders
from tests.helpers.command_line import call
from tests.helpers.fake_runs import in_memory, record
from tests.helpers.pages import one_block

ROOT = Path(__file__).parents[3]


@pytest.fixture
def sweep(quick):
    """Three methods, one of them without a topology; 2 topologies, 2 learning rates, 2 seeds."""
    quick["task"]["validation"] = 0.2
    quick |= {"name": "sweep", "steps": 6, "record": {"every": 3}, "compare": {
        "grid": {"topology.name": ["ring", "complete"], "optimizer.lr": [0.01, 0.3]},
        "methods": {
            "local": {"algorithm": {"name": "local_sgd", "period": 2}},
            "gossip": {"algorithm.name": "gossip_sgd", "algorithm.period": None},
            "pga": {},
        },
        "seeds": 2,
    }}  # fmt: skip
    del quick["topology"]
    return quick


def compared(sweep, out, changes: dict[str, Any]):
    return decentral.compare(sweep, out=out, **changes)


def with_loader(workers, seed, secret="a"):
    data = torch.utils.data.TensorDataset(torch.zeros(256, 2), torch.zeros(256, 1))
    loader = torch.utils.data.DataLoader(data, 8, shuffle=True)
    return decentral.Task(torch.nn.Linear(2, 1), torch.nn.MSELoss(), loader)


class TestExpansion:
    @pytest.mark.parametrize("size", [32, 16])
    def test_a_batch_size_of_null_is_that_of_the_loader(self, quick, size):
        quick["task"] = {"name": f"{__name__}:with_loader"}
        quick["compare"] = {"grid": {"task.batch_size": [None, size]}, "seeds": 1}
        points = read_sweep(quick).points
        assert [point.values["task.batch_size"] for point in points] == [8, size]

    def test_a_grid_over_a_secret_is_refused_with_that_reason(self, quick):
        quick["task"] = {"name": f"{__name__}:with_loader"}
        quick["compare"] = {"grid": {"task.secret": [None, "a", "b"]}}
        with pytest.raises(UserError, match=r"stores no secrets.*rename the option"):
            read_sweep(quick)

    def test_a_method_without_a_topology_is_run_once_and_not_once_a_topology(self, sweep):
        points = read_sweep(sweep).points
        count = {name: sum(p.method == name for p in points) for name in ("local", "gossip", "pga")}
        assert count == {"local": 2 * 2, "gossip": 2 * 2 * 2, "pga": 2 * 2 * 2}
        local = [p for p in points if p.method == "local"]
        assert all(p.config.topology is None and "topology.name" not in p.values for p in local)
        assert len({p.identity for p in points}) == len({p.name for p in points}) == len(points)

    def test_a_file_of_cables_stays_where_the_clock_needs_it(self, sweep):
        sweep["compare"]["grid"].pop("topology.name")
        sweep |= {"workers": 11, "topology": {"file": str(ROOT / "topologies/abilene.gml")}}
        assert all(p.config.topology is not None for p in read_sweep(sweep).points)

    @pytest.mark.parametrize(
        ("attributes", "network", "count"),
        [("", {}, 4), ("{'latency_ms': 1}", {}, 8), ("{'latency_ms': 1}", {"file": "a.txt"}, 4)],
    )
    def test_a_method_without_a_topology_is_run_once_a_file_only_for_the_clock(
        self, sweep, tmp_path, monkeypatch, attributes, network, count
    ):
        monkeypatch.chdir(tmp_path)
        Path("a.txt").write_text(f"0 1 {attributes}\n1 2\n")
        Path("b.txt").write_text(f"0 1 {attributes}\n1 2\n2 0\n")
        del sweep["compare"]["grid"]["topology.name"]
        sweep["compare"]["grid"]["topology.file"] = ["a.txt", "b.txt"]
        sweep |= {"workers": 3, "network": {"compute_ms": 2, **network}}
        methods = [point.method for point in read_sweep(sweep).points]
        assert {name: methods.count(name) for name in methods} == {
            "local": count,
            "gossip": 8,
            "pga": 8,
        }

    def test_a_points_config_is_that_of_a_run_with_these_overrides(self, sweep):
        point = read_sweep(sweep).points[-1]
        base = {key: value for key, value in sweep.items() if key != "compare"}
        changes = {"topology.name": "complete", "optimizer.lr": 0.3, "seed": 1, "name": "pga"}
        assert point.config == load(base, changes | {"record.evaluations": 10})
        assert point.values == {"topology.name": "complete", "optimizer.lr": 0.3}

    def test_what_a_method_says_goes_over_the_grid(self, sweep):
        sweep["compare"]["methods"]["pga"] = {"optimizer.lr": 0.5}
        points = [p for p in read_sweep(sweep).points if p.method == "pga"]
        assert len(points) == 2 * 2
        assert {p.values["optimizer.lr"] for p in points} == {0.5}

    def test_a_method_may_replace_a_section_that_the_grid_sets_a_key_of(self, sweep):
        sweep["compare"]["methods"]["pga"] = {
            "optimizer": {"name": "adam", "lr": 0.1},
            "optimizer.lr": 0.2,
        }
        points = [p for p in read_sweep(sweep).points if p.method == "pga"]
        assert {p.config.optimizer.name for p in points} == {"adam"}
        assert {p.values["optimizer.lr"] for p in points} == {0.2}

    def test_without_methods_the_algorithms_of_the_grid_are_the_methods(self, sweep):
        del sweep["compare"]["methods"]
        del sweep["algorithm"]["period"]
        sweep["compare"]["grid"]["algorithm.name"] = ["parallel_sgd", "gossip_sgd"]
        points = read_sweep(sweep).points
        assert [p.method for p in points].count("parallel_sgd") == 2 * 2
        assert [p.method for p in points].count("gossip_sgd") == 2 * 2 * 2

    def test_overrides_reach_the_grid_and_the_methods(self, sweep):
        changes = {
            "steps": 9,
            "compare.seeds": [3],
            "compare.grid.topology.name": ["ring"],
            "compare.methods.pga.algorithm.period": 3,
            "compare.methods.gossip": None,
        }
        points = read_sweep(sweep, changes).points
        assert {p.method for p in points} == {"local", "pga"}
        assert {p.config.seed for p in points} == {3}
        assert {p.config.steps for p in points} == {9}
        assert {p.config.algorithm.options["period"] for p in points if p.method == "pga"} == {3}

    def test_what_is_written_is_the_same_sweep_read_from_anywhere(
        self, sweep, tmp_path, monkeypatch
    ):
        source = (ROOT / "topologies/abilene.gml").read_text()
        (tmp_path / "configs").mkdir()
        (tmp_path / "configs/mine.gml").write_text(source)
        del sweep["compare"]["grid"]["topology.name"]
        sweep |= {"workers": 11}
        sweep["compare"]["methods"]["pga"] = {"topology": {"file": "mine.gml"}}
        sweep["compare"]["methods"]["gossip"]["topology.file"] = "mine.gml"
        (tmp_path / "configs/sweep.yaml").write_text(yaml.safe_dump(sweep))
        made = read_sweep(tmp_path / "configs/sweep.yaml", out="out")
        (tmp_path / "compare.yaml").write_text(made.dump())
        monkeypatch.chdir("/")
        again = read_sweep(tmp_path / "compare.yaml", out="out")
        assert again == made
        files = {p.config.topology.file for p in again.points if p.config.topology}
        assert files == {str(tmp_path / "configs/mine.gml")}


class TestIdentity:
    def one(self, sweep, **changes):
        sweep["compare"] = {"grid": {}}
        (point,) = read_sweep(sweep, {"topology.name": "ring", **changes}).points
        return point.identity

    @pytest.mark.parametrize(
        "change",
        [
            {"optimizer.lr": 0.2},
            {"compare.seeds": [1]},
            {"task.partition.alpha": 0.4},
            {"steps": 7},
        ],
    )
    def test_what_changes_the_records_changes_it(self, sweep, change):
        assert self.one(sweep) != self.one(sweep, **change)

    @pytest.mark.parametrize(
        "change",
        [{"name": "other"}, {"compare.on": "ray", "ray.address": "a:1"}, {"checkpoint.every": 2}],
    )
    def test_what_does_not_change_the_records_does_not(self, sweep, change):
        assert self.one(sweep) == self.one(sweep, **change)

    def test_two_methods_with_the_same_settings_both_run(self, sweep):
        sweep["compare"]["methods"] = {"pga": {}, "same": {"algorithm.period": 4}}
        points = read_sweep(sweep).points
        assert {p.method for p in points} == {"pga", "same"}
        assert len({p.identity for p in points}) == len(points)


BAD = {
    "compare": ({"compare": None}, "a sweep needs this section"),
    "compare.gird": ({"compare.gird": {}}, "did you mean compare.grid"),
    "compare.grid.optimizer.lr": ({"compare.grid.optimizer.lr": 0.1}, "list"),
    "compare.seeds": ({"compare.seeds": 0}, "list"),
    "compare.grid.seed": ({"compare.grid.seed": [0, 1]}, "use compare.seeds"),
    "compare.methods.pga.engine": ({"compare.methods.pga.engine": "ray"}, "cannot vary engine"),
    "seed": ({"seed": 4}, r"compare\.seeds=\[4\]"),
    "engine": ({"engine": "ray"}, "runs in the simulator"),
    "optimizer.lr": ({"optimizer.lr": 0.5}, r"compare\.grid\.optimizer\.lr"),
    "network.compute_ms": ({"network.compute_ms": None}, r"network\.compute_ms=2"),
    "checkpoint.path": ({"checkpoint.path": "x"}, "its own run directory"),
    "compare.baseline": ({"compare.baseline": "d2"}, "gossip, local, pga; got 'd2'"),
    "compare.pick.keys": ({"compare.pick": {"keys": ["steps"]}}, "must be keys of the grid"),
    "compare.pick.by": (
        {"compare.pick": {"keys": ["optimizer.lr"]}, "task.validation": None},
        r"task\.validation=0\.1",
    ),
    "compare.grid.algorithm.period": ({"compare.grid.algorithm.period": [2, 4]}, None),
    "compare.grid.task.validation": (
        {f"compare.methods.{name}.task.validation": 0.2 for name in ("local", "gossip", "pga")}
        | {"compare.grid.task.validation": [0.1, 0.3]},
        "makes no difference",
    ),
}


@pytest.mark.parametrize("key", BAD)
def test_bad_input_is_refused_by_its_key(sweep, key):
    changes, message = BAD[key]
    if message is None:  # good input: pga takes its period from the grid, the others have their own
        assert len(read_sweep(sweep, changes).points) == 4 + 8 + 2 * 8
        return
    with pytest.raises(UserError, match=message) as refused:
        read_sweep(sweep, changes)
    assert refused.value.key == key


@pytest.mark.parametrize("by", ["eval_loss", "own_loss"])
def test_the_test_set_is_nothing_to_pick_by(sweep, by, tmp_path):
    with pytest.raises(UserError, match=r"compare\.pick\.by: .*validation_loss"):
        decentral.compare(
            sweep, out=tmp_path, **{"compare.pick": {"keys": ["optimizer.lr"], "by": by}}
        )


def test_a_run_says_that_a_sweep_is_none(sweep):
    with pytest.raises(UserError, match="decentral compare"):
        decentral.run(sweep)


@pytest.mark.slow
def test_every_point_is_checked_before_the_first_runs(sweep, tmp_path, runner):
    sweep["compare"]["methods"]["last"] = {"optimizer.momentun": 0.9}
    with pytest.raises(UserError, match=r"momentun.*at the point last topology") as refused:
        decentral.compare(sweep, out=tmp_path / "out")
    assert refused.value.key == "optimizer.momentun"
    assert not runner.jobs
    assert not (tmp_path / "out").exists()


class TestPick:
    @pytest.fixture
    def points(self, sweep):
        sweep["compare"]["methods"] = {"pga": {}}
        sweep["compare"]["grid"] = {"topology.name": ["ring"], "optimizer.lr": [0.1, 0.2, 0.4]}
        sweep["compare"]["pick"] = {"keys": ["optimizer.lr"]}
        return sweep

    def picked(self, points, scores, by="validation_loss", **other):
        """`scores` by learning rate, a value a seed."""
        made = read_sweep(points, {"compare.pick.by": by})
        found = {}
        for point in made.points:
            value = scores[point.values["optimizer.lr"]][point.config.seed]
            status = "failed" if value == "failed" else "done"
            rows = [record(1, 1.0, **{by: value}, eval_loss=-point.values["optimizer.lr"])]
            found[point.identity] = in_memory("", point.config, rows, status)
        (choice,) = pick(made.points, made.compare, found) or (None,)
        return choice

    def test_the_mean_over_seeds_of_the_validation_decides_and_not_the_test(self, points):
        choice = self.picked(points, {0.1: (1.0, 4.0), 0.2: (2.0, 2.0), 0.4: (3.0, 3.0)})
        assert choice is not None
        assert (choice.values, choice.score, choice.at_edge) == ({"optimizer.lr": 0.2}, 2.0, ())
        assert [p.config.seed for p in choice.points] == [0, 1]

    def test_of_accuracies_the_greatest_is_best(self, points):
        scores = {0.1: (0.5, 0.5), 0.2: (0.6, 0.6), 0.4: (0.9, 0.5)}
        choice = self.picked(points, scores, by="validation_accuracy")
        assert choice is not None
        assert (choice.values["optimizer.lr"], choice.score) == (0.4, pytest.approx(0.7))
        assert choice.at_edge == ("optimizer.lr",)

    @pytest.mark.parametrize("missing", ["failed", None])
    def test_values_without_a_score_of_every_seed_are_not_eligible(self, points, missing):
        scores = {0.1: (0.1, missing), 0.2: (2.0, 2.0), 0.4: (1.0, 1.5)}
        choice = self.picked(points, scores)
        assert choice is not None
        assert choice.values["optimizer.lr"] == 0.4
        assert self.picked(points, dict.fromkeys(scores, (missing, 1.0))) is None


class TestSweep:
    @pytest.mark.slow
    def test_gives_a_row_a_point_and_picks_what_a_run_would(self, sweep, tmp_path, runner):
        sweep["compare"]["pick"] = {"keys": ["optimizer.lr"]}
        result = compared(sweep, tmp_path / "out", {"compare.methods.gossip": None})
        assert list(result.table.columns[:5]) == [
            "method", "topology.name", "optimizer.lr", "seed", "status",
        ]  # fmt: skip
        assert len(result.table) == len(runner.jobs) == 4 + 8
        assert len(result.failed) == 0
        local = result.table[result.table.method == "local"]
        means = local.groupby("optimizer.lr").validation_loss.mean()
        best = result.best[result.best.method == "local"]
        assert set(best["optimizer.lr"]) == {means.idxmin()}
        assert len(best) == 2
        row = local.iloc[0]
        alone = decentral.run(load(f"{row.directory}/config.yaml").model_dump(exclude_none=True))
        assert alone.summary["final"]["validation_loss"] == row.validation_loss
        assert alone.summary["final"]["eval_loss"] == row.eval_loss
        page = result.report(figures=False)
        assert page == tmp_path / "out/report/report.html"
        reported = pandas.read_csv(page.with_name("table.csv"))
        assert reported.iloc[:, 0].nunique() == 3  # local, and pga on either topology
        told = yaml.safe_load((tmp_path / "out/picked.yaml").read_text())["picked"]
        assert [choice["method"] for choice in told] == ["local", "pga", "pga"]

    @pytest.mark.slow
    def test_never_runs_a_point_twice_and_may_grow(self, sweep, tmp_path, runner):
        sweep["steps"] = 2
        first = compared(sweep, tmp_path, {"compare.seeds": 1})
        assert len(runner.jobs) == 10
        again = decentral.compare(tmp_path / "compare.yaml", out=tmp_path, resume=True)
        assert len(runner.jobs) == 10
        assert again.table.equals(first.table)
        compared(sweep, tmp_path, {"compare.grid.gradient.clip_norm": [None, 1.0], "resume": True})
        assert len(runner.jobs) == 2 * 2 * 10
        with pytest.raises(UserError, match="not part of this sweep"):
            compared(sweep, tmp_path, {"compare.seeds": [7]})

    @pytest.mark.slow
    def test_two_drivers_are_not_at_work_in_one_directory(self, sweep, tmp_path, runner):
        refused = []

        def start(job):
            with pytest.raises(UserError, match=f"process {os.getpid()} on .* is writing"):
                decentral.compare(sweep, out=tmp_path)
            refused.append(job)
            raise KeyboardInterrupt

        runner.start = start
        with pytest.raises(KeyboardInterrupt):
            decentral.compare(sweep, out=tmp_path)
        assert len(refused) == 1

    @pytest.mark.slow
    def test_a_point_that_fails_sinks_no_other_and_runs_again_when_asked_again(
        self, sweep, tmp_path, runner
    ):
        sweep["compare"] = {
            "grid": {"faults": [[], [{"kind": "kill", "worker": 1, "step": 4}]]},
            "seeds": 1,
        }
        sweep |= {"topology": {"name": "ring"}, "on_worker_failure": "stop"}
        told = []
        observer = Observer()
        observer.failure = lambda point, error: told.append(error)  # pyright: ignore
        result = decentral.compare(sweep, out=tmp_path, observer=observer)
        assert list(result.table.status) == ["done", "failed"]
        (error,) = told
        assert error.startswith("WorkerError: worker 1 died before step 4, as config.faults says;")
        (row,) = result.failed.to_dict("records")
        assert "worker 1 died before step 4" in row["error"]
        assert row["step"] == 6  # the survivors continue to the next record
        assert "Traceback" in (Path(row["directory"]) / "error.txt").read_text()
        with pytest.raises(UserError, match=r"holds a finished sweep.* with resume=True$"):
            decentral.compare(sweep, out=tmp_path)
        decentral.compare(sweep, out=tmp_path, resume=True)
        assert len(runner.jobs) == 3

    @pytest.mark.slow
    def test_the_report_has_the_warnings_of_the_sweep_and_its_runs(self, quick, tmp_path, runner):
        kill = [{"kind": "kill", "worker": 1, "step": 1}]
        quick |= {"steps": 3, "on_worker_failure": "stop", "compare": {
            "grid": {"optimizer.lr": [0.001, 0.01]},
            "methods": {"decays": {"optimizer.weight_decay": 0.1}, "dies": {"faults": kill}},
            "pick": {"keys": ["optimizer.lr"], "by": "optimality_gap"},
            "seeds": 1,
        }}  # fmt: skip
        quick["task"] = {"name": "table", "sklearn": "iris", "l2": 0.1, "standardize": True}
        decentral.compare(quick, out=tmp_path / "sweep")
        said = []
        page = write([tmp_path / "sweep"], tmp_path / "report", figures=False, say=said.append)
        for warning in (
            "decays: the best optimizer.lr, 0.01, is the lowest or highest that was tried",
            "dies: 2 of 2 runs failed",
            "the optimizer has weight_decay=0.1",
        ):
            assert warning in page.read_text()
            assert sum(warning in line for line in said) == 1
        assert "iris: 150 rows, 4 features" in page.read_text()

    @pytest.mark.slow
    def test_what_was_cut_short_is_run_from_the_start(self, sweep, tmp_path, runner):
        sweep["compare"] = {"grid": {}, "seeds": 1}
        sweep["topology"] = {"name": "ring"}
        result = decentral.compare(sweep, out=tmp_path)
        point = Path(result.table.directory[0])
        rows = (point / "metrics.jsonl").read_text().splitlines()
        (point / "summary.json").unlink()
        (point / "metrics.jsonl").write_text(rows[0] + "\n" + rows[1][:20])
        again = decentral.compare(sweep, out=tmp_path)
        assert len(runner.jobs) == 2
        assert same(again.table).equals(same(result.table))
        assert len((point / "metrics.jsonl").read_text().splitlines()) == len(rows)


def test_a_section_of_the_grid_is_in_words_in_tables(sweep):
    iid, dirichlet = {"kind": "iid"}, {"kind": "dirichlet", "alpha": 0.1}
    sweep["task"].pop("partition")
    sweep["compare"] = {"grid": {
        "topology": ["ring", {"file": str(ROOT / "topologies/square4.gml")}],
        "task.partition": [iid, dirichlet],
        "faults": [[], [{"kind": "kill", "worker": 1, "step": 4}]],
    }, "seeds": 1}  # fmt: skip
    made = read_sweep(sweep)
    keys = list(made.compare.grid)
    table = table_of(made.points, keys, {point.identity: Path() for point in made.points}, {})
    assert [list(dict.fromkeys(map(str, table[key]))) for key in keys] == [
        ["ring", "square4.gml"],
        ["iid", "dirichlet alpha 0.1"],
        ["none", "kill worker 1 step 4"],
    ]


def test_the_printed_table_has_files_without_folders_if_their_names_differ():
    paths = ["/a/x.gml", "/b/y.gml", "ring"]
    assert without_folders(paths) == ["x.gml", "y.gml", "ring"]
    paths = ["/a/x.gml", "/b/x.gml"]
    assert without_folders(paths) == paths


TASK = """
from pathlib import Path
from decentral.tasks import TASKS

def mine(workers, seed, data):
    return TASKS["digits"](workers, seed, model={"name": "mlp", "hidden": [len(data)]})
"""


class Finishing:
    """A runner whose jobs finish at once. `began` has their directories."""

    slots = 1

    def __init__(self):
        self.began = []

    def start(self, job):
        self.job = job
        self.began.append(job.directory)
        job.directory.mkdir(parents=True, exist_ok=True)
        (job.directory / "config.yaml").write_text(dump(job.point.config))
        summary = {"status": "done", "final": record(job.point.config.steps, 1.0)}
        (job.directory / "metrics.jsonl").write_text(json.dumps(summary["final"]) + "\n")
        (job.directory / "summary.json").write_text(json.dumps(summary))

    def wait(self, timeout_s):
        return [Outcome(self.job, None)]

    def close(self):
        pass


@pytest.mark.slow
def resumed(sweep):
    """Run `sweep` in the directory `out`, and keep the runs that are there."""
    return decentral.compare(sweep, out="out", resume=Path("out").exists())


class TestFiles:
    """A sweep in `here`. Its points use a/net.edgelist and b/net.edgelist, or one data.txt."""

    @pytest.fixture
    def here(self, tmp_path, monkeypatch):
        here = tmp_path / "here"
        for folder, links in (("a", "0 1\n1 2\n"), ("b", "0 1\n1 2\n2 0\n")):
            (here / folder).mkdir(parents=True)
            (here / folder / "net.edgelist").write_text(links)
        (here / "data.txt").write_text("one")
        (here / "own_files_task.py").write_text(TASK)
        monkeypatch.syspath_prepend(here)
        monkeypatch.chdir(here)
        return here

    @pytest.fixture
    def began(self, monkeypatch):
        made = Finishing()
        monkeypatch.setattr(driver, "_runner", lambda sweep: made)
        return made.began

    @pytest.fixture(params=["topology", "task"])
    def case(self, request, quick):
        """A sweep, and the file that changes."""
        quick |= {"workers": 3, "compare": {"grid": {}, "seeds": 1}}
        if request.param == "topology":
            del quick["topology"]
            files = ["a/net.edgelist", "b/net.edgelist"]
            quick["compare"]["grid"] = {"topology.file": files}
            return quick, "a/net.edgelist"
        quick["task"] = {"name": "own_files_task:mine", "data": "data.txt"}
        return quick, "data.txt"

    def test_a_resume_stops_if_a_file_has_changed(self, here, began, case):
        sweep, file = case
        first = resumed(sweep).table.directory
        (here / file).write_text("0 1\n0 2\n")
        with pytest.raises(
            UserError, match=f"{Path(file).name} has changed since the sweep made 1"
        ):
            resumed(sweep)
        assert {*Path("out/points").iterdir()} == {*map(Path, first)}
        Path(first[0]).rename("old")
        resumed(sweep)
        assert len(began) == len(first) + 1

    def test_other_files_of_the_same_name_do_not_replace_runs(self, here, began, quick):
        quick |= {"workers": 3, "topology": {"file": "a/net.edgelist"}, "compare": {}}
        resumed(quick)
        quick["topology"] = {"file": "b/net.edgelist"}
        with pytest.raises(UserError, match="not part of this sweep"):
            resumed(quick)

    def test_finished_runs_are_found_after_a_move(self, here, began, case, monkeypatch):
        sweep, _ = case
        first = resumed(sweep).table
        began.clear()
        there = here.rename(here.with_name("there"))
        monkeypatch.chdir(there)
        moved = resumed(sweep)
        assert not began
        assert list(moved.table.directory) == list(first.directory)
        configs = [load(f"{directory}/config.yaml") for directory in moved.table.directory]
        assert configs == [point.config for point in moved.sweep.points]

    @pytest.mark.parametrize("moves", [False, True])
    def test_runs_of_an_earlier_release_are_found(
        self, here, began, case, moves, caplog, monkeypatch
    ):
        """It knew files by their paths. If two files have one name, nobody knows which is which."""
        sweep, file = case
        if moves and file != "data.txt":
            sweep["compare"]["grid"]["topology.file"].pop()
        made = resumed(sweep)
        for point, directory in zip(made.sweep.points, made.table.directory, strict=True):
            by_path = identify(point.config, str)
            Path(directory).rename(directory.replace(point.identity, by_path))
        began.clear()
        if moves:
            there = here.rename(here.with_name("there"))
            monkeypatch.chdir(there)
        told = "did not record the content of their files"
        for count in (1, 1):  # only the first time
            again = resumed(sweep).table
            assert list(again.directory) == list(made.table.directory)
            assert caplog.text.count(told) == count
        assert not began

    @pytest.fixture
    def mixed(self, quick):
        """Parallel SGD, which uses no topology, and a method that does, on two graphs."""
        del quick["topology"], quick["algorithm"]
        pga = {"algorithm": {"name": "gossip_pga", "period": 2}}
        methods = {"sgd": {"algorithm": {"name": "parallel_sgd"}}, "pga": pga}
        grid = {"topology.file": ["a/net.edgelist", "b/net.edgelist"]}
        return quick | {"workers": 3, "compare": {"methods": methods, "grid": grid}}

    @pytest.mark.parametrize("file", [None, "b/net.edgelist"])
    def test_runs_that_an_earlier_release_made_once_a_file_are_found(
        self, here, began, mixed, caplog, monkeypatch, file
    ):
        mixed["network"] = {"compute_ms": 2, "file": file}
        with monkeypatch.context() as earlier:
            earlier.setattr(spec, "without_unused_topology", lambda config, _: config)
            assert len(resumed(mixed).table) == 4
        began.clear()
        for _ in range(2):
            table = resumed(mixed).table
            assert list(table.method) == ["sgd", "pga", "pga"]
            assert load(f"{table.directory[0]}/config.yaml").topology is None
        assert not began
        assert not caplog.text

    @pytest.mark.parametrize("had_latencies", [False, True])
    def test_all_runs_are_outdated_if_a_graph_gets_latencies_or_loses_them(
        self, here, began, mixed, had_latencies
    ):
        def write(has_latencies):
            for path, text in plain.items():
                link = "0 1 {'latency_ms': 1}" if has_latencies else "0 1"
                path.write_text(text.replace("0 1", link))

        plain = {path: path.read_text() for path in here.glob("*/net.edgelist")}
        write(had_latencies)
        resumed(mixed)
        assert len(began) == (4 if had_latencies else 3)
        write(not had_latencies)
        with pytest.raises(UserError, match=f"edgelist has changed .* made {len(began)} of"):
            resumed(mixed)

    def test_runs_without_a_topology_stay_if_the_graphs_are_missing(self, here, began, mixed):
        files = [(here / f"{name}/net.edgelist").rename(here / f"{name}.txt") for name in "ab"]
        mixed["compare"]["grid"]["topology.file"] = [path.name for path in files]
        resumed(mixed)
        began.clear()
        for path in files:
            path.unlink()
        assert set(resumed("out/compare.yaml").table.status) == {"done"}
        assert not began

    def test_a_change_during_the_sweep_is_noticed(self, here, began, case, caplog, monkeypatch):
        sweep, file = case
        change = lambda runner, timeout_s: (here / file).write_text("0 2\n1 2\n")  # noqa: E731
        end = Finishing.wait
        monkeypatch.setattr(Finishing, "wait", lambda *a: [change(*a), end(*a)][1])
        first = resumed(sweep).table
        assert len(began) == len(first) + 1
        assert len([*Path("out/.outdated").iterdir()]) == 1
        began.clear()
        assert [*resumed(sweep).table.directory] == [*first.directory]
        assert not began

    def test_runs_with_settings_that_an_earlier_release_derived_start_again(
        self, here, began, quick, monkeypatch
    ):
        quick["compare"] = {"seeds": 1}
        with monkeypatch.context() as earlier:
            earlier.setattr(spec, "counted_in_steps", lambda config: load(config, {"steps": 3}))
            (old,) = resumed(quick).table.directory
        (new,) = resumed(quick).table.directory
        assert load(f"{new}/config.yaml").steps == quick["steps"]
        assert [*Path("out/points").iterdir()] == [Path(new)]
        assert load(f"out/.outdated/{Path(old).name}.1/config.yaml").steps == 3

    def test_finished_runs_stay_if_their_files_are_missing(self, here, began, quick):
        quick |= {"workers": 3, "topology": {"file": "a/net.edgelist"}, "compare": {}}
        first = resumed(quick).table
        began.clear()
        (here / "a").rename(here / "c")
        assert resumed("out/compare.yaml").table.equals(first)
        assert not began


@pytest.mark.slow
def test_local_sgd_runs_once_for_both_topologies_of_the_guides_sweep():
    guide = one_block(ROOT / "docs/compare.md", "yaml", "Gossip-PGA:")
    points = read_sweep(yaml.safe_load(guide)).points
    assert len(points) == (1 + 1 + 2 + 2) * 3


class TestCommand:
    @pytest.fixture
    def place(self, sweep, tmp_path, monkeypatch):
        sweep["compare"] = {"grid": {"optimizer.lr": [0.01, 0.3]}, "seeds": 2}
        sweep["topology"] = {"name": "ring"}
        (tmp_path / "sweep.yaml").write_text(yaml.safe_dump(sweep))
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("COLUMNS", "100")
        monkeypatch.setattr(sys, "path", list(sys.path))

    def call(self, capsys, *arguments, code=0):
        with pytest.raises(SystemExit) as stopped:
            main(["compare", "--no-figures", *arguments])
        said = capsys.readouterr()
        assert (stopped.value.code or 0) == code, said
        return said.err if code == 2 else said.out

    @pytest.mark.slow
    def test_prints_how_it_goes_and_a_row_a_run(self, place, capsys, runner):
        said = self.call(capsys, "sweep.yaml", "--out", "runs/sweep")
        assert "4 runs, 0 finished before" in said
        assert "4/4 runs done  0 running\n" in said
        rows = [line.split() for line in said.splitlines() if line.startswith("lr ")]
        assert [row[1] for row in rows] == ["0.3", "0.01"]
        assert "over 2 seeds" in said
        assert "report in runs/sweep/report/report.html" in said
        assert "written to runs/sweep" in said
        again = self.call(capsys, "--resume", "runs/sweep")
        assert "finished before" not in again
        assert len(runner.jobs) == 4

    @pytest.mark.slow
    def test_only_a_resume_keeps_the_runs_of_a_finished_sweep(self, place, capsys, runner):
        for _ in range(2):
            self.call(capsys, "sweep.yaml")
        first, _ = map(str, Path("runs").iterdir())
        said = self.call(capsys, "sweep.yaml", "--out", first, code=2)
        assert "holds a finished sweep" in said
        assert "continue it with --resume runs/" in " ".join(said.split())
        assert len(runner.jobs) == 8
        self.call(capsys, "sweep.yaml", "compare.seeds=3", "--resume", first)
        assert len(runner.jobs) == 10
        next(Path(first).glob("points/*/summary.json")).unlink()  # as if that run was killed
        self.call(capsys, "sweep.yaml", "--out", first)
        assert len(runner.jobs) == 11

    def test_ends_with_1_and_a_table_where_points_have_failed(self, place, capsys, runner):
        kill = "faults=[{kind: kill, worker: 0, step: 2}]"
        said = self.call(capsys, "sweep.yaml", kill, "on_worker_failure=stop", code=1)
        assert "4 runs failed" in said
        assert said.count("worker 0 died before step 2") == 2 * 4  # when it happens, and at the end

    @pytest.mark.slow
    def test_stops_when_it_is_interrupted_and_keeps_what_is_done(
        self, place, capsys, runner, monkeypatch
    ):
        wait = runner.wait

        def interrupted(timeout_s):
            if len(runner.jobs) > 2:
                raise KeyboardInterrupt
            return wait(timeout_s)

        runner.wait = interrupted
        words = "sweep.yaml", "--out", "runs/sweep"
        said = self.call(capsys, *words, code=130)
        assert "continue with: decentral compare --resume runs/sweep" in said
        assert "other values or seeds" in self.call(capsys, *words, "compare.seeds=3", code=2)
        runner.wait, before = wait, len(ended(Path("runs/sweep"), "done"))
        assert before == 1
        assert "4 runs, 1 finished before" in self.call(capsys, *words)

    @pytest.mark.parametrize(
        ("words", "message"),
        [
            ((), "name a config"),
            (("sweep.yaml", "--resume", "x"), "holds no sweep"),
            (("--resume", "x"), "holds no sweep"),
            (("sweep.yaml", "stesp=3"), "did you mean steps"),
        ],
    )
    def test_bad_input_is_refused(self, place, capsys, words, message):
        assert message in self.call(capsys, *words, code=2)


def same(table):
    """All of a table but wall-clock times and places."""
    return table.drop(columns=["time_s", "directory"])


def records(directory):
    """The records of every point, less the wall-clock, by the name of its directory."""
    found = {}
    for metrics in sorted(directory.glob("points/*/metrics.jsonl")):
        rows = [json.loads(line) for line in metrics.read_text().splitlines()]
        found[metrics.parent.name] = [row | {"time_s": None} for row in rows]
    return found


def ended(directory, status):
    """The summaries of the points that ended so, and when they were written."""
    there = {path: path.stat().st_mtime_ns for path in directory.glob("points/*/summary.json")}
    return {p: t for p, t in there.items() if json.loads(p.read_text())["status"] == status}


def wait_for(condition, seconds=240):
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, "waited too long"
        time.sleep(0.02)
    return value


@pytest.mark.system
@pytest.mark.nightly
def test_a_sweep_outlives_the_death_of_a_process_and_of_its_driver(
    sweep, tmp_path, monkeypatch, capsys
):
    """In processes: one of them is killed, then the driver; the same command finishes the rest."""
    sweep["compare"]["grid"].pop("optimizer.lr")
    (tmp_path / "sweep.yaml").write_text(yaml.safe_dump(sweep | {"steps": 150}))
    words = ["compare", "sweep.yaml", "--out", "out", "compare.processes=2", "--no-figures"]
    command = [sys.executable, "-m", "decentral", *words]
    out = tmp_path / "out"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            wait_for(lambda: len(ended(out, "done")) >= 1)
            children = psutil.Process(process.pid).children()
            next(c for c in children if "spawn_main" in " ".join(c.cmdline())).kill()
            (failed,) = wait_for(lambda: ended(out, "failed"))
            assert "killed by SIGKILL" in json.loads(failed.read_text())["error"]
            wait_for(lambda: len(ended(out, "done")) >= 3)
            assert process.poll() is None
            children = psutil.Process(process.pid).children()
        finally:
            process.kill()
        assert process.stdout is not None
        assert "its process died (killed by SIGKILL" in process.stdout.read()
    assert not psutil.wait_procs(children, timeout=30)[1]
    before = ended(out, "done")
    assert f"10 runs, {len(before)} finished before" in call(capsys, *words)
    after = ended(out, "done")
    assert len(after) == 10
    assert {path: after[path] for path in before} == before


@pytest.mark.system
@pytest.mark.nightly
def test_a_ray_cluster_gives_identical_records(cluster, sweep, tmp_path, runner, monkeypatch):
    """The same sweep in this process and as tasks of a cluster, bit for bit."""
    sweep["compare"]["grid"]["optimizer.lr"] = [0.1]
    decentral.compare(sweep, out=tmp_path / "here")
    monkeypatch.undo()
    changes = {"compare.on": "ray", "compare.processes": 2}
    result = compared(sweep, tmp_path / "ray", changes)
    assert len(result.failed) == 0
    here, ray = records(tmp_path / "here"), records(tmp_path / "ray")
    assert len(here) == 10
    assert ray == here
    assert all(not math.isnan(row["loss"]) for rows in ray.values() for row in rows)


@pytest.mark.slow
def test_a_sweep_runs_all_methods_with_one_seed_before_the_next(quick, runner, tmp_path):
    compare = {"methods": {"a": {}, "b": {"algorithm.period": 3}}, "seeds": [5, 1]}
    decentral.compare(quick, steps=2, compare=compare, out=tmp_path / "sweep")
    labels = [job.point.label for job in runner.jobs]
    assert labels == ["a seed=5", "b seed=5", "a seed=1", "b seed=1"]
