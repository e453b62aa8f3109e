"""With default settings, a sweep and its report give a true picture, and name a usable winner."""

import io
import json
import math
import re
import shlex
import sys
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import pandas
import pytest
import torch
import yaml
from rich.console import Console
from torch import nn

import decentral
from decentral import UserError
from decentral.analysis.reports import figure_files, write
from decentral.analysis.results import curves
from decentral.analysis.sweeps import spec
from decentral.analysis.sweeps.observer import Observer
from decentral.analysis.sweeps.show_results import result_lines
from decentral.analysis.sweeps.spec import read_sweep
from decentral.analysis.sweeps.winners import conclusion
from decentral.cli.tools.watch_sweep import watch_sweep
from tests.helpers.command_line import call
from tests.helpers.fake_runs import record, results_in, write_run

METHODS = ["gossip_pga", "local_sgd", "gossip_sgd", "parallel_sgd"]


@pytest.fixture
def base(quick):
    del quick["record"]
    return quick


@pytest.fixture(autouse=True)
def _in_this_process(runner, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])


def evaluated_steps(directory):
    metrics = pandas.read_json(Path(directory, "metrics.jsonl"), lines=True)
    return metrics.step[metrics.eval_loss.notna()].tolist()


class TestEvaluations:
    @pytest.mark.slow
    def test_a_new_sweep_evaluates_ten_times_and_trains_like_a_run(self, base):
        row = decentral.compare(base, steps=200, compare={}).table.iloc[0]
        assert evaluated_steps(row.directory) == [*range(20, 201, 20)]
        final = decentral.run(base, steps=200).summary["final"]
        assert {key: row[key] for key in final} == final | {"time_s": row.time_s}

    @pytest.mark.parametrize(
        ("chosen", "interval"), [({"evaluate_every": 7}, 7), ({"evaluations": 1}, None)]
    )
    def test_the_users_choice_stays(self, base, chosen, interval):
        (point,) = read_sweep(base | {"record": chosen, "compare": {}}).points
        assert point.config.evaluation_interval == interval

    @pytest.mark.slow
    def test_a_stored_sweep_keeps_its_runs_and_their_settings(self, base, runner, monkeypatch):
        with monkeypatch.context() as earlier:
            earlier.setattr(spec, "_with_evaluations", lambda raw, _: raw)
            decentral.compare(base, out="out", compare={})
        table = decentral.compare(base, out="out", resume=True, compare={"seeds": 2}).table
        assert len(runner.jobs) == 2
        assert [*map(evaluated_steps, table.directory)] == [[24], [24]]


class TestSharedOptions:
    def test_methods_skip_the_options_that_they_lack(self, base):
        grid = {"algorithm.name": METHODS, "algorithm.period": [2, 4]}
        sweep = read_sweep(base | {"compare": {"grid": grid}}, out="out")
        assert [(p.method, p.config.algorithm.options) for p in sweep.points] == [
            *((name, {"period": period}) for name in METHODS[:2] for period in (2, 4)),
            *((name, {}) for name in METHODS[2:]),
        ]
        (note,) = sweep.notes
        assert note.startswith("algorithm.period is skipped for gossip_sgd, parallel_sgd")

    def test_an_option_of_the_base_method_is_skipped_even_if_no_run_has_it(self, base):
        sweep = read_sweep(base | {"compare": {"grid": {"algorithm.name": METHODS[2:]}}})
        assert [point.config.algorithm.options for point in sweep.points] == [{}, {}]

    def test_a_method_without_gossip_skips_the_gossip_period(self, base):
        grid = {"algorithm.name": METHODS[:2], "algorithm.gossip_period": [1, 2]}
        points = read_sweep(base | {"compare": {"grid": grid}}).points
        assert [point.values.get("algorithm.gossip_period") for point in points] == [1, 2, None]

    @pytest.mark.parametrize(
        ("section", "key"),
        [
            ({"grid": {"algorithm.name": METHODS, "algorithm.perod": [2]}}, "algorithm.perod"),
            (
                {"methods": {"a": {}, "b": {"algorithm.name": "d2", "algorithm.period": 2}}},
                "algorithm.period",
            ),
            (
                {"methods": {"a": {}, "b": {"algorithm": {"name": "d2", "period": 2}}}},
                "algorithm.period",
            ),
        ],
    )
    def test_a_typo_and_a_methods_own_option_are_refused(self, base, section, key):
        with pytest.raises(UserError) as refused:
            read_sweep(base | {"compare": section})
        assert refused.value.key == key


def noisy(workers, seed):
    """A task that a large learning rate learns quickly, and then overfits."""

    def samples(seed):
        generator = torch.Generator().manual_seed(seed)
        x = torch.randn(300, 10, generator=generator)
        is_wrong = torch.rand(300, generator=generator) < 0.2
        labels = torch.randint(3, (300,), generator=generator)
        return x, torch.where(is_wrong, labels, x[:, :3].argmax(1))

    def hits(output, target):
        return (output.argmax(1) == target).double().mean()

    model = nn.Sequential(nn.Linear(10, 64), nn.ReLU(), nn.Linear(64, 3))
    loss = nn.functional.cross_entropy
    return decentral.Task(model, loss, samples(0), samples(1), metrics={"hits": hits})


def tuning(rates, record=None, by="validation_loss", optimizer="adam"):
    return {
        "workers": 2,
        "steps": 250,
        "task": {"name": f"{__name__}:noisy", "batch_size": 8, "validation": 0.3},
        "optimizer": {"name": optimizer, "lr": 0.1},
        "algorithm": {"name": "local_sgd", "period": 4},
        "network": {"compute_ms": 1},
        "record": {"evaluate_every": 10, **(record or {})},
        "compare": {
            "grid": {"optimizer.lr": rates},
            "pick": {"keys": ["optimizer.lr"], "by": by},
            "seeds": [1],
        },
    }


@pytest.mark.slow
class TestPick:
    def test_runs_with_a_best_model_are_judged_by_it(self):
        comparison = decentral.compare(tuning([0.0007, 0.03], {"metric_for_best_model": "loss"}))
        slow, fast = (row for _, row in comparison.table.iterrows())
        assert slow.validation_loss < fast.validation_loss  # the last model has overfitted
        best = json.loads(Path(fast.directory, "summary.json").read_text())["best"]
        (choice,) = comparison.picked
        assert (choice.values, choice.score) == ({"optimizer.lr": 0.03}, best["value"])
        metrics = pandas.read_json(Path(fast.directory, "metrics.jsonl"), lines=True)
        test_loss = metrics.set_index("step").eval_loss[best["step"]]
        text = "\n".join(result_lines(comparison.sweep, comparison.results, comparison.picked, 100))
        assert comparison.results.criterion.name == "best_validation_loss"
        assert re.search(rf"(?s)one seed, best models.*\nlocal_sgd +0.03 +{test_loss:.4f} ", text)

    @pytest.mark.parametrize(("higher", "rate"), [(True, 0.01), (False, 1e-6)])
    def test_a_metric_of_the_task_picks_in_its_direction(self, higher, rate):
        config = tuning([1e-6, 0.01], {"greater_is_better": {"hits": higher}}, by="hits")
        (choice,) = decentral.compare(config, steps=40).picked
        assert choice.values == {"optimizer.lr": rate}

    @pytest.mark.parametrize(
        ("by", "message"),
        [("hits", "which direction is better"), ("hit", "did you mean 'validation_hits'")],
    )
    def test_an_unknown_metric_or_direction_is_refused_before_any_run(self, runner, by, message):
        with pytest.raises(UserError, match=message):
            decentral.compare(tuning([0.1, 0.2], by=by))
        assert not runner.jobs

    def test_a_diverged_run_ends_early_and_loses_despite_its_best_model(self):
        stopping = {"metric_for_best_model": "loss", "early_stopping_patience": 100}
        config = tuning([1e-9, 0.3], stopping, optimizer="sgd")
        config["lr_schedule"] = {"name": "step", "milestones": [30], "gamma": 1e6}
        comparison = decentral.compare(config, steps=100)
        stable, diverged = (row for _, row in comparison.table.iterrows())
        assert (stable.diverged, stable.step, diverged.diverged) == (False, 100, True)
        assert 30 < diverged.step < 100
        assert diverged.best_validation_loss < stable.best_validation_loss
        assert comparison.picked[0].values == {"optimizer.lr": 1e-9}
        assert "1 of 2 runs have diverged" in (comparison.directory / "warnings.yaml").read_text()
        # Without `pick`, both rates are in the report.
        unpicked = decentral.compare(config, steps=100, **{"compare.pick": None})
        assert ": lr 1e-09." in next(filter(None, conclusion(unpicked.sweep, unpicked.results)))


@pytest.mark.slow
class TestWinner:
    @pytest.mark.nightly
    def test_the_command_trains_the_winner_and_keeps_its_epochs(self, base, capsys):
        del base["steps"]
        base |= {"epochs": 1, "record": {"evaluate_every": "epoch"}}
        Path("base.yaml").write_text(yaml.safe_dump(base))
        grid = f"compare.grid.algorithm.name={METHODS}", "compare.grid.optimizer.lr=[0.001, 0.1]"
        printed = call(capsys, "compare", "base.yaml", *grid, "--out", "runs/quick", "--no-figures")
        table = pandas.read_csv("runs/quick/table.csv")
        best = table.loc[table.eval_accuracy.idxmax()]
        assert f"\nBest test accuracy in equal epochs: {best.method}, lr 0.1." in printed
        stored = pandas.read_csv("runs/quick/table.csv", dtype=str)
        assert {*stored.period.dropna()} == {"4"}  # not 4.0
        (command,) = re.findall(r"decentral (run .* engine=ray)\n", printed)
        words = *shlex.split(command), "engine=sim"
        for workers in 4, 2:
            call(capsys, *words, f"workers={workers}", "--out", f"{workers}")
        same, fewer = (json.loads(Path(f"{n}/summary.json").read_text())["final"] for n in (4, 2))
        assert same["eval_loss"] == pytest.approx(best.eval_loss, rel=1e-12)
        assert fewer["step"] == pytest.approx(2 * same["step"], abs=1)
        assert evaluated_steps("2") == [fewer["step"]]


@pytest.mark.slow
class TestFinalists:
    @pytest.fixture
    def sweep(self, base):
        base["task"]["validation"] = 0.2
        grid = {"algorithm.name": METHODS[1:], "optimizer.lr": [0.001, 0.1]}
        return base | {"compare": {"grid": grid, "pick": {"keys": ["optimizer.lr"]}, "seeds": 2}}

    @pytest.mark.nightly
    def test_only_the_picked_runs_get_more_seeds(self, sweep, runner):
        first = decentral.compare(sweep, out="out")
        again = decentral.compare(sweep, out="out", resume=True, **{"compare.finalists.seeds": 3})
        added = [(job.point.values["optimizer.lr"], job.point.config.seed) for job in runner.jobs]
        assert added[12:] == [(0.1, 2)] * 3
        assert [choice.score for choice in again.picked] == [each.score for each in first.picked]
        assert again.best.groupby("method").size().tolist() == [3, 3, 3]
        assert (again.report(figures=False).parent / "table.md").read_text().count("3 seeds") == 3
        assert decentral.compare("out/compare.yaml", out="out", resume=True).table.equals(
            again.table
        )
        assert len(runner.jobs) == 15

    def test_a_group_that_lost_on_the_common_seeds_cannot_win(self, quick):
        for lr, losses in {0.1: [1.0, 9.0], 0.2: [2.0, 9.5], 0.3: [3.0]}.items():
            for seed, loss in enumerate(losses):
                rows = [record(10, 1.0, eval_loss=loss)]
                write_run(Path(f"points/{lr}-{seed}"), quick, rows, seed=seed, optimizer__lr=lr)
        for section in "{finalists: {seeds: 2}}", "{}":
            Path("compare.yaml").write_text(f"compare: {section}")
            assert (
                "Best test loss in equal steps: lr 0.1."
                in write(["."], "report", figures=False).read_text()
            )

    @pytest.mark.parametrize(
        ("changes", "key"),
        [
            ({"compare.finalists.seeds": 2}, "compare.finalists.seeds"),
            ({"compare.finalists.seeds": 3, "compare.pick": None}, "compare.finalists.best"),
        ],
    )
    def test_finalists_without_an_effect_are_refused(self, sweep, changes, key):
        with pytest.raises(UserError) as refused:
            read_sweep(sweep, changes)
        assert refused.value.key == key


@pytest.mark.slow
class TestPhaseOfThePeriod:
    @pytest.mark.parametrize("steps", [96, 100, 103])
    @pytest.mark.nightly_except("103")
    def test_longer_periods_have_less_consensus_wherever_the_run_ends(self, base, steps):
        base["task"]["partition"] = {"kind": "by_class", "classes_per_worker": 3}
        base |= {"optimizer": {"name": "sgd", "lr": 0.1}, "algorithm": {"name": "local_sgd"}}
        grid = {"algorithm.period": [4, 8, 16, 32]}
        comparison = decentral.compare(base, steps=steps, compare={"grid": grid})
        told = []
        text = comparison.report(figures=False, say=told.append).with_name("table.md").read_text()
        head, _, *rows = (line.replace("*", "").split(" | ") for line in text.splitlines()[2:8])
        rows.sort(key=lambda row: int(row[0].removeprefix("| H=")))
        assert "consensus distance" not in head
        shown = [float(row[head.index("consensus distance, before averaging")]) for row in rows]
        assert all(1.2 * short < long for short, long in pairwise(shown))
        figure = decentral.figure(
            comparison.directory,
            x="algorithm.period",
            y="consensus_before_average",
            say=told.append,
        )
        assert figure.axes[0].lines[0].get_ydata() == pytest.approx(shown, rel=1e-3)
        assert told == []

    def test_a_method_without_a_period_is_shown_beside_the_others(self, base):
        comparison = decentral.compare(base, compare={"grid": {"algorithm.name": METHODS}})
        csv = pandas.read_csv(comparison.report(figures=False).with_name("table.csv"))
        worst = csv.pivot_table(index="group", columns="figure", values="mean")
        fixed, plain = worst.eval_accuracy_before_average_worst, worst.eval_accuracy_worst
        assert fixed["gossip_sgd"] == plain["gossip_sgd"]
        assert fixed["local_sgd"] < plain["local_sgd"] == worst.eval_accuracy["local_sgd"]

    def test_with_a_run_of_an_earlier_release_the_report_warns(self, base):
        write_run(Path("runs/old"), base, [record(24, 1.0, period=4)], algorithm__period=5)
        decentral.run(base, out="runs/new")
        told = []
        page = write(["runs"], "report", figures=False, say=told.append).read_text()
        assert "<h2>consensus distance</h2>" in page
        assert "consensus distance, before" not in page
        assert "consensus_distance depends on where a record falls" in told[0]

    @pytest.mark.parametrize(
        ("period", "shown"), [(4, "consensus_distance"), (None, "consensus_before_average")]
    )
    def test_a_run_that_an_earlier_release_began_keeps_its_whole_curve(self, base, period, shown):
        later = record(20, 1.0, period=period, consensus_before_average=0.1)
        write_run(Path("old"), base, [record(10, 1.0, period=period), later])
        charts = curves.charts(results_in("old").groups)
        (chart,) = [chart for chart in charts if "consensus" in chart.column]
        assert (chart.column, [*chart.curves[0].x["step"]]) == (shown, [10, 20])

    @pytest.mark.parametrize("first", [{}, {"consensus_before_average": 0.2}])
    def test_the_page_and_the_figure_files_have_one_phase(self, base, monkeypatch, first):
        monkeypatch.setattr(figure_files, "_chart", lambda *_: Mock())
        later = record(20, 1.0, period=4, consensus_before_average=0.2)
        write_run(Path("run"), base, [record(10, 1.0, period=4, **first), later])
        assert write(["run"], "report").read_text().count("<h2>consensus distance") == 1
        assert len([*Path("report/figures").glob("consensus*-step.png")]) == 1


class TestCharts:
    @pytest.fixture
    def runs(self, quick):
        """Twelve groups with long names, and two seeds that were evaluated once."""
        for place in range(12):
            for seed in 0, 1:
                rows = [record(10, 9.0), record(20, 1.0, eval_loss=1 + place + seed / 2)]
                keys = {"seed": seed, "task__name": f"a_task_with_a_very_long_name:number_{place}"}
                write_run(Path(f"runs/{place}-{seed}"), quick, rows, **keys)
        return "runs"

    @pytest.mark.slow
    def test_the_ranking_metric_comes_first(self, runs):
        results = results_in(runs)
        first, *_ = curves.charts(results.groups, results.main.name)
        assert first.column == "eval_loss"

    @pytest.mark.slow
    def test_a_single_evaluation_is_a_point_with_its_spread_below_a_small_legend(self, runs):
        figure = decentral.figure(runs, y="eval_loss")
        (area,), (legend,) = figure.axes, figure.legends
        bars = [container.lines[2][0].get_segments()[0] for container in area.containers]
        assert [tuple(bar[:, 1]) for bar in bars] == [(1 + n, 1.5 + n) for n in range(12)]
        assert len({bar[0, 0] for bar in bars}) == 12
        assert all(area.get_xlim()[0] < bar[0, 0] < area.get_xlim()[1] for bar in bars)
        figure.draw_without_rendering()
        assert legend.get_window_extent().height < figure.bbox.height / 3

    @pytest.mark.slow
    def test_the_page_is_written_before_the_figures(self, runs, monkeypatch):
        def interrupt(*_):
            raise KeyboardInterrupt

        monkeypatch.setattr(figure_files, "_chart", interrupt)
        with pytest.raises(KeyboardInterrupt):
            write([runs], "report")
        assert "test loss" in Path("report/report.html").read_text()


@pytest.mark.slow
def test_watch_follows_a_sweep(base, capsys):
    seen = []

    class Watching(Observer):
        def advance(self, done, running, failed, left_s):
            def leave():
                raise TimeoutError

            console = Console(file=io.StringIO())
            with pytest.raises(TimeoutError):  # it waits, because the sweep has not ended
                watch_sweep(Path("runs/quick"), console, leave)
            seen.append(console.file.getvalue().splitlines()[0])

    decentral.compare(base, steps=2, compare={"seeds": 2}, observer=Watching(), out="runs/quick")
    assert seen == [f"2 runs, {done} finished before" for done in range(3)]
    assert "ended; " in call(capsys, "watch", "runs/quick")
    progress = {"points": 2, "done": 1, "running": 1, "failed": 0, "left_s": math.pi}
    Path("runs/quick/progress.json").write_text(json.dumps(progress))
    assert "stopped; to continue" in call(capsys, "watch", "runs/quick")


@pytest.mark.slow
def test_a_tilde_means_the_home_folder(base, monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    decentral.compare(base, steps=2, compare={}, out="~/sweep")
    call(capsys, "compare", "--resume=~/sweep", "--no-figures")
    call(capsys, "watch", "~/sweep")
    call(capsys, "report", "~/sweep", "--out=~/report", "--no-figures")
    call(capsys, "figure", "~/sweep", "--x=workers", "--out=~/table.md")
    assert sorted(path.name for path in Path("home").iterdir()) == ["report", "sweep", "table.md"]
    assert not Path("~").exists()
