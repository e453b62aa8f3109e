"""A report compares only what is comparable, and says what its seeds cannot show."""

import contextlib
import json
import math
import re
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas
import pytest

import decentral
from decentral.analysis.reports import answer, figure_files, tables, write
from decentral.analysis.results import curves, transient
from decentral.analysis.results.columns import AXES
from decentral.analysis.results.statistics import comparable_means
from decentral.analysis.sweeps import job
from decentral.analysis.sweeps.observer import Observer
from decentral.analysis.sweeps.spec import read_sweep
from decentral.analysis.sweeps.winners import conclusion
from decentral.config.reading import load
from tests.helpers.fake_runs import record, results_in, write_run

pytestmark = pytest.mark.slow

PARALLEL, GOSSIP = {"name": "parallel_sgd"}, {"name": "gossip_sgd"}
ENDS = np.array([10.0, 20.0, 30.0, 40.0])


@pytest.fixture(autouse=True)
def _in_this_process(runner, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def add(quick):
    """Write a run for each seed. Each metric is a list with its final value by seed."""

    def add(metrics, **keys):
        for seed, values in enumerate(zip(*metrics.values(), strict=True)):
            rows = [record(10, 1.0, **dict(zip(metrics, values, strict=True)))]
            folder = Path("points", str(len([*Path().glob("points/*")])))
            write_run(folder, quick, rows, seed=seed, **keys)

    return add


def results():
    return results_in("points")


def page_data():
    page = write(["points"], "report", figures=False).read_text()
    return json.loads(re.findall(r'id="data">(.*?)</script>', page)[0])


class TestSeeds:
    def test_means_use_the_shared_seeds_unless_the_samples_are_independent(self):
        assert comparable_means([{0: 1, 1: 9}, {0: 2}]) == [1, 2]
        assert comparable_means([{0: 1, 1: 3, 2: 9}, {0: 2, 1: 4, 3: 0}]) == [2, 3]
        assert comparable_means([{0: 1, 1: 9}, {2: 2, 3: 4}]) == [5, 3]

    def test_harder_seeds_of_the_finalists_change_no_difference_or_curve(self, add):
        Path("compare.yaml").write_text("compare: {seeds: [0, 1], finalists: {seeds: 3}}")
        for lr, losses in {0.1: [1, 2, 30], 0.2: [1.5, 2.5, 32], 0.3: [3, 5]}.items():
            add({"eval_loss": losses}, optimizer__lr=lr)
        cells = results().cells_of("eval_loss")
        assert [cell.difference for cell in cells] == [None, 1, 2.5]
        assert cells[2].comparison.paired
        assert [c["mean"] for c in page_data()["charts"][0]["curves"]] == [[1.5], [2], [4]]
        figure = decentral.figure("points", x="optimizer.lr", y="eval_loss")
        assert [*figure.axes[0].lines[0].get_ydata()] == [1.5, 2, 4]


class TestWinners:
    def test_the_caption_says_that_the_baseline_comes_first(self, add):
        add({"eval_loss": [1, 1.1], "validation_loss": [4, 4]}, algorithm=PARALLEL)
        add({"eval_loss": [2, 2.101], "validation_loss": [3, 3]}, algorithm=GOSSIP)
        decentral.write_report(["points"], out="report", figures=False)
        table = Path("report/table.md").read_text()
        assert "orders the rows below the baseline" in table
        assert table.index("parallel") < table.index("gossip")

    def test_the_validation_set_selects_and_the_test_set_judges(self, add):
        add({"eval_loss": [1, 1.1], "validation_loss": [4, 4]}, algorithm=PARALLEL)
        add({"eval_loss": [2, 2.101], "validation_loss": [3, 3]}, algorithm=GOSSIP)
        (table,) = answer.standings(results())
        assert "ranked by validation loss" in table.caption
        assert table.head[1:3] == ["validation loss", "test loss"]
        assert [float(row[1].split()[0]) for row in table.rows] == [3, 4]
        assert [(row[0], row[-1]) for row in table.rows] == [
            ("gossip_sgd", "best so far"),
            ("parallel_sgd", "undecided, better test result"),
        ]

    def test_a_known_optimum_ranks_by_the_gap(self, add):
        add({"eval_accuracy": [0.5], "optimality_gap": [0.1]}, algorithm=PARALLEL)
        add({"eval_accuracy": [0.6], "optimality_gap": [0.2]}, algorithm=GOSSIP)
        assert answer.paragraph(results()).startswith("Best optimality gap in equal steps: par")

    def test_a_tie_has_no_winner_but_keeps_its_file(self, quick):
        methods = {"a": {"algorithm.period": 50}, "b": {"algorithm.period": 60}}
        comparison = decentral.compare(quick, steps=2, compare={"methods": methods})
        text = "\n".join(conclusion(comparison.sweep, comparison.results))
        assert "Tied for the best test accuracy in equal steps: a; b. There is no winner." in text
        assert "winner.yaml" not in text
        assert (comparison.directory / "winner.yaml").read_text().startswith("# Not a winner")

    def test_one_method_has_a_winner_for_each_condition_in_the_files_of_0_8(self, quick):
        grid = {"workers": [4, 10], "optimizer.lr": [1e-6, 0.1]}
        comparison = decentral.compare(quick, compare={"grid": grid})
        rows = re.findall(
            r"Best with workers (\d+): lr 0.1 \((.*)\)",
            "\n".join(conclusion(comparison.sweep, comparison.results)),
        )
        assert rows == [("4", "winner-2.yaml"), ("10", "winner-1.yaml")]
        assert [load(comparison.directory / name).workers for _, name in rows] == [4, 10]
        assert load(comparison.directory / "winner.yaml").optimizer.options["lr"] == 0.1

    def test_a_close_second_does_not_hide_a_clear_lead_over_the_third(self, add):
        for workers in 4, 8:
            add({"eval_loss": [1, 2, 3]}, workers=workers, algorithm=PARALLEL)
            add({"eval_loss": [1.1, 1.8, 3]}, workers=workers, algorithm=GOSSIP)
            add({"eval_loss": [5, 6.1, 7]}, workers=workers)
        (table,) = answer.standings(results())
        assert [(row[0], row[-1].partition(",")[0]) for row in table.rows] == 2 * [
            ("gossip_sgd", "best so far"),
            ("parallel_sgd", "undecided"),
            ("gossip_pga", "behind"),
        ]

    def test_conditions_alone_have_no_winner_but_share_a_chart(self, add):
        for workers in 4, 8:
            add({"eval_loss": [workers]}, workers=workers)
        found = results()
        assert not any(
            [answer.paragraph(found), answer.standings(found), tables.finals(found).best]
        )
        assert page_data()["panels"] == [[0, 1]]


def test_each_condition_has_its_rows_and_curves_in_numerical_order(add):
    sizes = [4, 8, 16, 32, 100]
    for workers in reversed(sizes):
        add({"eval_loss": [1 / workers]}, workers=workers, algorithm=GOSSIP)
        add({"eval_loss": [2 / workers]}, workers=workers, algorithm=PARALLEL)
    found, methods = results(), ["parallel_sgd", "gossip_sgd"]
    (table,) = answer.standings(found)
    for each in table, tables.finals(found):
        assert each.headings == {2 * place: f"workers {n}" for place, n in enumerate(sizes)}
    assert [row[0] for row in tables.finals(found).rows] == methods * 5
    assert [row[-1] for row in table.rows] == ["best so far", "undecided, only one seed"] * 5
    assert "\n| *workers 8* |  |  |  |  |  |  |\n| gossip" in tables.markdown([table])
    assert r"\multicolumn{7}{l}{\emph{workers 8}}" in tables.latex([table])
    assert all(group["shown"] for group in page_data()["groups"])
    chart = curves.charts(found.groups, "eval_loss")[0]
    figure = figure_files._chart(chart, AXES[0], figure_files._layout(found, found.panels))
    assert [area.get_title() for area in figure.axes] == [f"workers {n}" for n in sizes]
    assert [text.get_text() for text in figure.legends[0].get_texts()] == methods
    assert [each.lines[0].get_ydata()[0] for each in figure.axes[1].containers] == [2 / 8, 1 / 8]


def test_a_figure_has_a_panel_for_each_condition_and_a_colour_for_each_method(add):
    for workers in 16, 4:
        for gbps in 0.01, 1:
            keys = {"workers": workers, "network__bandwidth_gbps": gbps}
            add({"eval_loss": [workers + gbps]}, algorithm=GOSSIP, **keys)
            add({"eval_loss": [2 * workers]}, algorithm=PARALLEL, **keys)
    figure = decentral.figure("points")
    titles = [name.replace(", ", ",\n") for name, _ in results().panels]  # one line would overlap
    assert [area.get_title() for area in figure.axes] == titles
    lines = [[each.lines[0] for each in area.containers] for area in figure.axes]
    assert [gossip.get_ydata()[0] for gossip, _ in lines] == [4.01, 5, 16.01, 17]
    (colours,) = {tuple(line.get_color() for line in panel) for panel in lines}
    assert len({*colours}) == len(figure.legends[0].get_texts()) == 2
    assert len(decentral.figure("points", x="workers").axes) == 1


def test_a_label_for_a_method_under_one_condition_keeps_the_curves_in_one_panel(add):
    for workers in 4, 16:
        add({"eval_loss": [workers]}, algorithm=GOSSIP, workers=workers)
        add({"eval_loss": [2 * workers]}, algorithm=PARALLEL, workers=workers)
    assert len(decentral.figure("points", labels={"gossip_sgd": "ours"}).axes) == 2
    figure = decentral.figure("points", labels={"gossip_sgd, workers 4": "ours"})
    assert len(figure.axes) == 1
    assert "ours" in [text.get_text() for text in figure.legends[0].get_texts()]


@pytest.mark.parametrize(
    ("key", "alphas", "curves"),
    [("", [0.1, 1.0], 1), (".kind", [0.1], 1), (".kind", [0.1, 1.0], 3)],
)
def test_the_options_of_a_split_add_no_curve_if_its_panel_implies_them(add, key, alphas, curves):
    for split in {"kind": "iid"}, *({"kind": "dirichlet", "alpha": alpha} for alpha in alphas):
        add({"eval_loss": [1]}, task__partition=split)
    (legend,) = decentral.figure("points", panels=f"task.partition{key}").legends
    assert len(legend.get_texts()) == curves


def test_the_curves_of_one_method_differ_in_their_markers(add):
    for workers in 4, 8:
        add({"eval_loss": [1]}, workers=workers, algorithm=PARALLEL)
        for name in "ring", "complete":
            add({"eval_loss": [2]}, workers=workers, algorithm=GOSSIP, topology={"name": name})
    (legend,) = decentral.figure("points", x="workers", y="eval_loss").legends
    lines = [line for line in legend.get_lines() if "gossip" in line.get_label()]
    assert len({line.get_marker() for line in lines}) == 2


@pytest.mark.parametrize("samples", [20, 10_000])
def test_a_report_says_if_workers_were_evaluated_on_a_part_of_the_test_set(quick, samples):
    keys = {"algorithm": PARALLEL, "record.worker_test_samples": samples}
    final = decentral.run(quick, out="run", **keys).summary["final"]
    assert final["eval_accuracy_worst"] == pytest.approx(final["eval_accuracy_workers"])
    told = []
    decentral.figure("run", y="eval_accuracy_worst", say=told.append)
    table = write(["run"], "report", figures=False).with_name("table.md").read_text()
    assert (samples == 20) == ("20 test samples" in table) == bool(told)


class TestTransientStage:
    def test_it_ends_with_the_last_window_that_is_behind(self):
        is_behind = np.array([[0, 0, 0, 0], [1, 0, 1, 0], [1, 0, 0, 0], [0, 0, 0, 1]], bool)
        assert transient.last_step_behind(is_behind, ENDS).tolist() == [0, 30, 10, math.inf]

    @pytest.mark.parametrize(
        ("ratios", "text"),
        [
            ([1.30, 1.29, 0.81, 0.80], "20 [10, 30]"),
            ([1.30, 1.29, 0.80, 0.81], "unresolved, ≥ 10"),
            ([0.80, 0.80, 0.80, 1.30], "> 40"),
            ([0.80, 0.80, 0.80, 0.80], "0 [0, 0]"),
        ],
    )
    def test_its_interval_is_that_of_a_t_test(self, ratios, text):
        """Three seeds with the deviation 0.1 have the margin 4.303 * 0.1 / sqrt(3) = 0.248."""
        distances = np.array(ratios) + np.array([[-0.1], [0], [0.1]])
        assert str(transient.estimate(distances, np.ones((3, 4)), ENDS)) == text

    def test_one_seed_resolves_nothing(self):
        assert str(transient.estimate(np.ones((1, 4)), np.ones((1, 4)), ENDS)) == "unresolved"

    def test_the_report_squares_the_distances_and_matches_the_conditions(self, quick):
        runs = {
            (4, "parallel_sgd"): [1, 1, 1, 1],
            (4, "gossip_sgd"): [2, 1.03, 1.02, 1],
            (8, "parallel_sgd"): [3, 3, 3, 3],
            (8, "gossip_sgd"): [4, 3, 3, 3],
            (16, "gossip_sgd"): [9, 9, 9, 9],
        }
        for (workers, name), distances in runs.items():
            rows = [record(10 * i, 1, distance_to_optimum=d) for i, d in enumerate(distances, 1)]
            for seed in 0, 1:
                keys = {"seed": seed, "workers": workers, "algorithm": {"name": name}}
                write_run(Path(f"points/{workers}{name}{seed}"), quick, rows, **keys)
        assert [curve["mark"] for curve in page_data()["charts"][0]["curves"]] == [1, 0]
        stages = pandas.read_csv("report/table.csv").query("figure == 'transient_stage'")
        assert stages[["group", "mean"]].to_numpy().tolist() == [
            ["gossip_sgd, workers 4", 20],
            ["gossip_sgd, workers 8", 10],
        ]

    @pytest.mark.nightly
    def test_gossip_pga_catches_up_first_in_the_shipped_experiment(self):
        smaller = {"compare.grid.workers": [40], "compare.seeds": 1, "steps": 960}
        found = decentral.compare("paper/transient", **smaller).results
        ratios = {found.groups[r].method: s.ratios[-4:].mean() for r, s in found.stages.items()}
        assert sorted(ratios, key=ratios.get) == ["Gossip-PGA", "Local-SGD", "Gossip-SGD"]
        for group in found.groups:
            untrained, *trained = group.runs[0].columns["optimality_gap"]
            assert np.mean(trained[:7]) < untrained  # at the first rate; one evaluation is noisy
        (chart,) = transient.charts(found.stages, found.groups)
        (area,) = figure_files._chart(
            chart, AXES[0], figure_files._layout(found, found.panels)
        ).axes
        assert [text.get_text() for text in area.texts] == ["Parallel SGD"]

    @pytest.mark.nightly
    def test_the_shipped_experiment_with_iid_data_has_the_papers_order(self):
        found = decentral.compare("paper/transient_iid", **{"compare.seeds": 1}, steps=768).results
        ratios = {found.groups[r].method: s.ratios[-8:].mean() for r, s in found.stages.items()}
        assert sorted(ratios, key=ratios.get) == ["Gossip-PGA", "Gossip-SGD", "Local-SGD"]


class TestLongSweeps:
    @pytest.mark.parametrize("error", [KeyboardInterrupt, ValueError])
    def test_an_interrupted_or_failed_run_continues(self, quick, monkeypatch, error):
        def fail(watcher, step, record):
            if step > 10:
                raise error

        config = quick | {"checkpoint": {"every": 8}, "record": {"every": 2}, "compare": {}}
        whole = decentral.compare(config, out="whole").table
        with monkeypatch.context() as failing, contextlib.suppress(KeyboardInterrupt):
            failing.setattr(job.Watcher, "advance", fail)
            decentral.compare(config, out="out")
        starts = []
        monkeypatch.setattr(job.Watcher, "begin", lambda _, steps, step: starts.append(step))
        assert decentral.compare(config, out="out").table.eval_loss.equals(whole.eval_loss)
        assert starts[-1] == 8

    def test_the_remaining_time_is_known_before_the_first_run_ends(self, quick, monkeypatch):
        (point,) = read_sweep(quick | {"steps": 4, "compare": {}}).points
        only, estimates = job.Job(point, Path()), []

        class StepPerSecond(Observer):
            slots = 1

            def start(self, job):
                pass

            def wait(self, timeout_s):
                Path("metrics.jsonl").write_text(json.dumps(record(len(estimates), 1.0)))
                return [job.Outcome(only, None)] * (len(estimates) == 4)

            def advance(self, done, running, failed, left_s):
                estimates.append(left_s)

        monkeypatch.setattr(job, "time", SimpleNamespace(perf_counter=lambda: len(estimates)))
        job.run_jobs(StepPerSecond(), [only], 0, StepPerSecond())
        assert estimates == [None, None, 2, 1, 0]
