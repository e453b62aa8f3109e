"""Races: the steps that fit into a budget, whole schedules, one machine, worth, and the report."""

import json
import math
import re
from dataclasses import replace
from pathlib import Path

import pandas
import pytest
import yaml

import decentral
from decentral import UserError
from decentral.analysis.results import curves, runs
from decentral.analysis.results.columns import AXES
from decentral.analysis.results.contents import contents_of
from decentral.analysis.results.stored_sweep import read_stored_sweep
from decentral.analysis.results.worth import length_for
from decentral.analysis.sweeps import budget, driver, job
from decentral.analysis.sweeps.length import with_steps
from decentral.analysis.sweeps.spec import read_sweep
from decentral.analysis.sweeps.winners import conclusion
from decentral.config.reading import load
from decentral.errors import RunError
from decentral.records.budget import Budget, read_budget
from decentral.records.progress import Watcher
from tests.helpers.command_line import call
from tests.helpers.fake_runs import collected, record
from tests.helpers.in_process import InProcess
from tests.helpers.runs import crash, rows_of, sign, summary_of

pytestmark = pytest.mark.slow

# A model has 3 * 8 bytes, and a link sends 24 bytes in a millisecond.
COMPUTE_S, LATENCY_S, SEND_S = 1e-3, 0.3e-3, 1e-3
RUN = {
    "workers": 4,
    "steps": 100,
    "dtype": "float64",
    "task": {"name": "quadratic", "dim": 3, "samples_per_worker": 10, "batch_size": 4},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "parallel_sgd"},
    "network": {"compute_ms": 1, "latency_ms": 0.3, "bandwidth_gbps": 24 * 8e-6},
    "record": {"every": 1000},
}
LOCAL = {"algorithm": {"name": "local_sgd", "period": 5}}
GOSSIP = {"algorithm": {"name": "gossip_sgd"}, "topology": {"name": "one_peer_exponential"}}
RING = {"topology": {"name": "ring"}}
ALL_REDUCE_S, ALL_REDUCE_BYTES = 6 * (LATENCY_S + SEND_S / 4), 6 * 24  # around a ring of four
# For each method: its keys, its period, and the seconds and bytes of an exchange.
EXCHANGES = {
    "parallel": ({}, 1, ALL_REDUCE_S, ALL_REDUCE_BYTES),
    "local": (LOCAL, 5, ALL_REDUCE_S, ALL_REDUCE_BYTES),
    "gossip": (GOSSIP, 1, LATENCY_S + SEND_S, 4 * 24),
}


@pytest.fixture(autouse=True)
def short_probes(monkeypatch):
    """Checking the schedule of a long probe would take most of the time."""
    monkeypatch.setattr(budget, "MAX_PROBE_STEPS", 500)


def final_within(folder, changes, **amount):
    budget.run_within(load(RUN, changes), Budget(**amount), folder / "run", Watcher())
    assert summary_of(folder / "run")["status"] == "done"
    return rows_of(folder / "run")[-1]


def sweep_of(changes=(), **compare):
    """A sweep on a task that one machine can have whole."""
    task = {"name": "table", "sklearn": "iris", "batch_size": 2, "validation": 0.2}
    keys = RUN | {"task": task, "steps": 8, "compare": compare} | dict(changes)
    return {key: value for key, value in keys.items() if value is not None}


class TestSteps:
    @pytest.mark.parametrize("method", EXCHANGES)
    @pytest.mark.parametrize("amount", [{"seconds": 0.0301}, {"seconds": 0.4}, {"bytes": 10_000}])
    def test_all_steps_that_fit_are_taken(self, tmp_path, method, amount):
        changes, period, seconds, size = EXCHANGES[method]
        step, exchange = (COMPUTE_S, seconds) if "seconds" in amount else (0, size)

        def cost(steps):
            return steps * step + steps // period * exchange

        final, limit = final_within(tmp_path, changes, **amount), Budget(**amount)
        assert cost(final["step"]) <= limit.amount * (1 + 1e-12) < cost(final["step"] + 1)
        assert final[limit.column] == pytest.approx(cost(final["step"]), rel=1e-9)

    @pytest.mark.parametrize("periods", [2, 15])  # within the probe, and beyond it
    def test_a_budget_inside_an_exchange_ends_before_its_step(self, tmp_path, periods):
        seconds = periods * (5 * COMPUTE_S + ALL_REDUCE_S) - 0.01 * ALL_REDUCE_S
        assert final_within(tmp_path, LOCAL, seconds=seconds)["step"] == 5 * periods - 1
        share = read_budget(tmp_path / "run").closing_share
        assert share == pytest.approx(ALL_REDUCE_S / seconds)

    @pytest.mark.parametrize(
        "changes",
        [
            RING | {"algorithm": {"name": "gossip_aga", "warmup": 10}},
            RING | {"algorithm": {"name": "ad_psgd"}},
            {"network.jitter": {"kind": "lognormal", "sigma": 0.5}},
            {"network.stragglers": {"probability": 0.05, "slowdown": 5}},
            {"algorithm": {"name": "proxskip", "probability": 0.3}},
            {
                "algorithm": {"name": "qsr", "base_period": 2, "alpha": 0.15},
                "lr_schedule": {"name": "linear_to_zero"},
            },
        ],
        ids=["aga", "ad_psgd", "jitter", "stragglers", "proxskip", "qsr"],
    )
    def test_an_unknown_cost_ends_within_two_percent(self, tmp_path, changes):
        final = final_within(tmp_path, changes, seconds=0.5)
        assert final["step"] > budget.MIN_PROBE_STEPS
        assert final["sim_time_s"] == pytest.approx(0.5, rel=0.02)

    def test_a_run_that_misses_its_budget_fails_and_says_why(self, tmp_path):
        """Step 70 alone takes from 0.07 to 1.07 seconds, and the probe does not get there."""
        fault = {"kind": "slow", "worker": 0, "factor": 1000, "start": 70, "stop": 71}
        changes = {"faults": [fault], "network": {"compute_ms": 1, "latency_ms": 0}}
        (point,) = read_sweep(RUN | changes | {"compare": {"budget": {"seconds": 0.1}}}).points
        error = job.run(job.Job(point, tmp_path / "run"), threads=1)
        assert re.match(f"{RunError.__name__}: .* no run ended within 2% of 0.1 seconds", error)
        assert summary_of(tmp_path / "run")["status"] == "failed"
        assert summary_of(tmp_path / "run")["error"] == error

    def test_a_budget_below_one_step_and_its_exchange_is_refused(self, tmp_path):
        with pytest.raises(UserError, match=r"must cover one step, which costs 0\.0043"):
            final_within(tmp_path, {}, seconds=0.002)

    def test_bytes_are_refused_for_a_method_that_sends_nothing(self, tmp_path):
        lost = {"faults": [{"kind": "lose", "probability": 1.0}], **GOSSIP, **RING}
        with pytest.raises(UserError, match="is never used up"):
            final_within(tmp_path, lost, bytes=1000)


class TestSchedules:
    def rates(self, tmp_path, schedule, steps):
        changes = {"lr_schedule": schedule, "record.every": 1}
        final_within(tmp_path, changes, bytes=steps * ALL_REDUCE_BYTES)
        return [row["lr"] for row in rows_of(tmp_path / "run")]

    def test_a_cosine_after_a_warm_up_ends_with_the_run(self, tmp_path):
        rates = self.rates(tmp_path, {"name": "cosine", "warmup": 10, "T_max": 90}, 37)
        cosine = [0.05 * (1 + math.cos(math.pi * k / 34)) for k in range(34)]
        assert rates == pytest.approx([0.1 / 3, 0.2 / 3, 0.1, *cosine], rel=1e-9)

    def test_a_linear_decay_ends_at_zero(self, tmp_path):
        rates = self.rates(tmp_path, {"name": "linear_to_zero"}, 7)
        assert rates == pytest.approx([0.1 * (1 - k / 7) for k in range(7)], rel=1e-12)

    def test_milestones_keep_their_share_of_the_run(self, tmp_path):
        rates = self.rates(tmp_path, {"name": "step", "milestones": [50, 75], "gamma": 0.5}, 20)
        assert rates == [0.1] * 10 + [0.05] * 5 + [0.025] * 5

    def test_an_exponential_decay_keeps_its_total_factor(self, tmp_path):
        rates = self.rates(tmp_path, {"name": "exponential", "gamma": 0.99}, 20)
        assert rates == pytest.approx([0.1 * 0.99 ** (5 * k) for k in range(20)], rel=1e-12)

    @pytest.mark.parametrize("name", ["dpa", "dpa_1g"])
    def test_the_steps_of_dpa_are_stretched(self, name):
        config = load(RUN, RING | {"algorithm": {"name": name, "steps": 100, "b_steps": 30}})
        assert with_steps(config, 250).algorithm.options == {"steps": 250, "b_steps": 75}

    def test_steps_are_optional_unless_a_schedule_counts_them(self):
        keys = sweep_of(
            {"steps": None, "lr_schedule": {"name": "linear_to_zero"}}, budget={"seconds": 1}
        )
        assert len(read_sweep(keys).points) == 1
        with pytest.raises(UserError, match=r"lr_schedule\.warmup depends on the length"):
            read_sweep(keys, {"lr_schedule.warmup": 10})


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"compare.budget.bytes": 1}, "one of seconds and bytes"),
        ({"compare.budget.seconds": 1e-4}, "must cover one step"),
        ({"compare.budget.seconds": 2e-3}, r"One-machine-x0\.25 has 0\.0005 seconds"),
        ({"compare.budget": {"bytes": 100}}, "one machine sends no bytes"),
        ({"compare": {"budget": {"bytes": 100}}, "workers": 1}, "is never used up"),
        ({"network.compute_ms": 0}, "is never used up"),
        ({"compare.grid.steps": [5, 6]}, "decides the steps"),
        ({"lr_schedule": {"name": "linear_to_zero", "warmup": "ten"}}, "lr_schedule.warmup"),
        (
            {"lr_schedule": {"name": "one_cycle", "max_lr": 1, "epochs": 2, "steps_per_epoch": 4}},
            "cannot be stretched",
        ),
        ({"compare.methods": {"One-machine": {}}}, "rename the method"),
        (
            {"network": {}, "compare.methods.a": {"network.compute_ms": 1}},
            "set it outside of compare.methods",
        ),
        (
            {
                "compare.grid.optimizer.lr": [1, 2],
                "compare.methods": {"a": {}, "b": LOCAL | {"optimizer.lr": 3}},
            },
            "unclear which runs of one machine",
        ),
        ({"task.sampling": "full", "task.batch_size": None}, "task.sampling=full has none"),
    ],
)
def test_a_wrong_race_is_refused_when_it_is_read(overrides, message):
    with pytest.raises(UserError, match=message):
        read_sweep(sweep_of(budget={"seconds": 1}, one_machine=True), overrides)


OWN_TASKS = """
import torch, decentral
def task(workers: int, seed: int, kind: str):
    x = torch.ones(8 * workers if kind == "growing" else 32, 1)
    train = decentral.Stream(lambda worker, epoch: zip(x, x)) if kind == "stream" else (x, x)
    shards = torch.arange(workers * 8).split(8) if kind == "shards" else None
    return decentral.Task(torch.nn.Linear(1, 1), torch.nn.MSELoss(), train, shards=shards)
"""


class TestOneMachine:
    def test_it_has_all_data_and_the_batch_of_one_worker_once_for_all_clusters(self):
        grid = {
            "workers": [2, 4],
            "network.latency_ms": [1, 2],
            "topology.name": ["ring", "complete"],
            "task.partition": [{"kind": "iid"}, {"kind": "dirichlet", "alpha": 0.1}],
        }
        keys = sweep_of(GOSSIP, budget={"seconds": 2}, one_machine=True, grid=grid)
        points = read_sweep(keys).points
        alone = [point for point in points if point.length is not None]
        assert len(points) == 16 + len(alone)
        assert [point.budget.seconds for point in alone] == [0.5, 1, 2, 4, 8]
        assert len({point.reference for point in points}) == 1
        one, many = (driver.prepare(point.config) for point in (alone[0], points[0]))
        assert [len(shard) for shard in one.split.shards] == [many.split.samples]
        assert one.split.validation.tolist() == many.split.validation.tolist()
        assert one.config.task.batch_size == 2

    @pytest.mark.parametrize(
        ("task", "reason"),
        [
            ({"name": "quadratic"}, "quadratic assigns samples"),
            ({"name": "logistic"}, "logistic assigns samples"),
            ({"name": "table", "file": "t.csv", "worker": "site", "label": "y"}, "table assigns"),
            ({"name": "race_tasks:task", "kind": "shards"}, "assigns samples"),
            ({"name": "race_tasks:task", "kind": "stream"}, "its own stream"),
            ({"name": "race_tasks:task", "kind": "growing"}, "8 samples for one worker and 32"),
        ],
    )
    def test_it_is_refused_if_it_cannot_have_all_data(self, write_module, runner, task, reason):
        write_module("race_tasks", OWN_TASKS)
        rows = [f"{row % 4},{row % 7},{row % 3 % 2}" for row in range(40)]
        Path("t.csv").write_text("\n".join(["site,x,y", *rows]))
        keys = sweep_of({"task": task}, one_machine=True, grid={"workers": [1, 4]})
        with pytest.raises(UserError, match=reason) as raised:
            decentral.compare(keys, out="out")
        assert raised.value.key == "compare.one_machine"
        assert not Path("out").exists()


class TestWorth:
    @pytest.mark.parametrize(
        ("loss", "length"),
        [(0.8, 1), (0.6, 2**0.5), (0.4, 2), (0.35, 2 * 4**0.25), (0.2, 8), (0.19, None), (1, None)],
    )
    def test_it_is_interpolated_in_the_logarithm_and_never_extrapolated(self, loss, length):
        assert length_for(loss, {1: 0.8, 2: 0.4, 8: 0.2}) == pytest.approx(length)

    def test_the_shortest_training_that_reaches_a_loss_counts(self):
        losses = {1: 0.5, 2: 0.3, 4: 0.9, 8: 0.1}
        assert length_for(0.4, losses) == pytest.approx(2**0.5)
        assert length_for(0.6, losses) is None

    @pytest.mark.parametrize("methods", [{}, {"a": {}}])
    @pytest.mark.parametrize("has_pick", [False, True])
    def test_the_mean_loss_is_compared_with_the_right_runs(
        self, methods, has_pick, tmp_path, monkeypatch
    ):
        """Without a pick, one machine has the same rate as the method; with it, its best one."""
        grid, pick = {"optimizer.lr": [1, 2]}, {"keys": ["optimizer.lr"]} if has_pick else None
        sweep = read_sweep(
            sweep_of(one_machine=[1, 4], seeds=2, grid=grid, methods=methods, pick=pick),
            out=tmp_path,
        )
        assert [point.config.steps for point in sweep.points] == [8] * 8 + [32] * 4
        means = {(None, 1): 0.5, (None, 2): 0.7, (1, 1): 0.9, (4, 1): 0.6, (1, 2): 0.8, (4, 2): 0.4}

        def record_of(point):
            loss = (
                means[point.length, point.values["optimizer.lr"]] + (0.1, -0.1)[point.config.seed]
            )
            return record(8, 1.0, eval_loss=loss, validation_loss=loss)

        comparison = collected(sweep, record_of, monkeypatch)
        table = comparison.table
        worths = [4**0.75] * 2 + [math.nan] * 2 if has_pick else [math.nan] * 2 + [4**0.25] * 2
        assert table.worth[:4].tolist() == pytest.approx(worths, nan_ok=True)
        assert table.worth_bound[:2].tolist() == [None if has_pick else "> 4"] * 2
        (tmp_path / "compare.yaml").write_text(sweep.dump())
        for _ in "as stored", "as releases up to 0.9 stored it":
            stored = read_stored_sweep(tmp_path)
            found = contents_of([replace(run, sweep=stored) for run in comparison.runs]).results
            assert found.worths.by_run == comparison.results.worths.by_run
            (tmp_path / "points.json").unlink(missing_ok=True)


def test_a_stored_sweep_without_the_new_keys_keeps_the_identities_of_release_0_3(tmp_path):
    keys = RUN | {"compare": {"methods": {"parallel": {}, "local": LOCAL}}}
    (tmp_path / "compare.yaml").write_text(yaml.safe_dump(keys))
    (tmp_path / "points/parallel-d20e4dafdd09").mkdir(parents=True)
    points = read_sweep(keys, out=tmp_path).points
    assert [point.identity for point in points] == ["d20e4dafdd09", "d18417a0d35f"]


def test_a_moved_file_keeps_its_runs_and_a_changed_one_does_not(tmp_path, runner):
    def compare(folder):
        task = {"name": "table", "file": str(folder / "t.csv"), "label": "y", "batch_size": 2}
        changes = {"task": task, "lr_schedule": {"name": "cosine", "T_max": 8}}
        keys = sweep_of(changes, budget={"seconds": 0.02}, one_machine=[1, 2])
        before = len(runner.jobs)
        assert decentral.compare(keys, out=tmp_path / "out", resume=before > 0).failed.empty
        return len(runner.jobs) - before

    rows = "x,y\n" + "".join(f"{row % 7},{row % 3 % 2}\n" for row in range(40))
    (tmp_path / "a").mkdir()
    (tmp_path / "a/t.csv").write_text(rows)
    assert compare(tmp_path / "a") == 3
    moved = (tmp_path / "a").rename(tmp_path / "b")
    assert compare(moved) == 0
    stored = runs.read_all([tmp_path / "out"])
    assert sorted(run.config.lr_schedule.options["T_max"] for run in stored) == [5, 20, 40]
    assert {run.config.task.options["file"] for run in stored} == {str(moved / "t.csv")}
    (moved / "t.csv").write_text(rows + "3,1\n")
    with pytest.raises(UserError, match=r"t\.csv has changed since the sweep made 3"):
        compare(moved)
    assert len(list((tmp_path / "out/points").iterdir())) == 3


@pytest.fixture(scope="module")
def race(tmp_path_factory):
    """A finished race with its report. Jitter gives the seeds different numbers of steps."""
    jitter = {"network.jitter": {"kind": "lognormal", "sigma": 1.0}}
    task = {"name": "digits", "model": {"name": "mlp", "hidden": [4]}, "validation": 0.1}
    network = {"compute_ms": 1, "latency_ms": 0.3}
    keys = sweep_of(
        {"task": task, "network": network, "record": {"evaluate_every": 5}},
        budget={"seconds": 0.04},
        one_machine=[0.25, 1],
        methods={"parallel": {}, "local": LOCAL | jitter},
        grid={"optimizer.lr": [0.001, 0.375]},
        pick={"keys": ["optimizer.lr"]},
        seeds=[0, 2],
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(driver, "_runner", lambda sweep: InProcess())
        comparison = decentral.compare(keys, out=tmp_path_factory.mktemp("race"))
    comparison.report(figures=False)
    return comparison


class TestReport:
    def test_a_resume_runs_nothing(self, race, runner):
        again = decentral.compare(race.directory / "compare.yaml", out=race.directory, resume=True)
        assert runner.jobs == []
        pandas.testing.assert_frame_equal(again.table, race.table)

    def test_seeds_with_different_steps_are_one_row_that_the_picked_metric_leads(self, race):
        steps = race.best.step[race.best.method == "local"]
        assert steps.min() < steps.max()
        text = (race.directory / "report/table.md").read_text()
        assert "|  | runs | picked lr | steps | test loss | speed-up |" in text
        assert f"| local | 2 seeds | 0.375 | {steps.min()} to {steps.max()} |" in text
        assert "| One-machine-x0.25 | 10 |" in text
        assert "Test loss: difference from parallel" in text

    def test_a_curve_ends_with_the_last_records_of_its_seeds(self, race):
        rows = race.best[race.best.method == "local"]
        (line,) = decentral.figure(race.directory, y="eval_loss", only="local").axes[0].lines
        assert line.get_xydata()[-1] == pytest.approx([rows.step.mean(), rows.eval_loss.mean()])

    def test_the_page_and_latex_have_the_picked_rates(self, race, capsys, tmp_path):
        page = (race.directory / "report/report.html").read_text()
        assert re.findall("<h2>(.*?)</h2>", page)[0] == "Final results"
        assert page.count(">picked lr<") == 1
        assert page.count("<td>0.375</td>") >= 3
        assert 'data-axis="time" aria-pressed="true"' in page
        options = "--column", "eval_accuracy", "--no-figures", "--out", str(tmp_path)
        call(capsys, "report", str(race.directory), *options)
        for folder in (race.directory / "report", tmp_path):
            assert "\nparallel & 0.375 & 14 & " in (folder / "table.tex").read_text()

    def test_the_terminal_names_the_method_with_the_lowest_loss(self, race):
        rows = race.best[race.best.method != "One-machine-x0.25"]
        best = rows.groupby("method").validation_loss.mean().idxmin()
        line = next(filter(None, conclusion(race.sweep, race.results)))
        assert line.startswith(f"Best validation loss in equal time: {best}, lr 0.375.")

    def test_the_config_of_the_winner_has_the_steps_that_fit_into_the_budget(self, race):
        rows = race.best[race.best.method != "One-machine-x0.25"]
        best = rows[rows.method == rows.groupby("method").validation_loss.mean().idxmin()].iloc[0]
        again = decentral.run(race.directory / "winner.yaml").summary["final"]
        assert (again["step"], again["eval_loss"]) == (best.step, best.eval_loss)

    def test_one_machine_is_in_the_panel_of_each_network(self, race):
        figure = decentral.figure(race.directory, panels="network.latency_ms")
        assert [len(area.lines) for area in figure.axes] == [3]

    def test_the_axis_of_an_accuracy_shows_the_whole_curves(self, race):
        from decentral.analysis.reports import figure_files

        results = race.results
        chart = curves.charts(results.groups, "eval_accuracy")[0]
        layout = figure_files._layout(results, results.panels)
        low, high = figure_files._chart(chart, AXES[0], layout).axes[0].get_ylim()
        assert all(low <= curve.low.min() and curve.high.max() <= high for curve in chart.curves)

    def test_rounds_are_an_axis(self, race, capsys, tmp_path):
        options = "--x", "rounds", "--no-figures", "--out", str(tmp_path)
        call(capsys, "report", str(race.directory), *options)
        assert 'data-axis="rounds" aria-pressed="true"' in (tmp_path / "report.html").read_text()
        (line,) = decentral.figure(race.directory, x="rounds", only="parallel").axes[0].lines
        assert list(line.get_xdata()) == [0, 5, 10, 14]
        for command in ("report", "figure"):
            assert "rounds" in call(capsys, command, "--help")

    def test_picking_by_the_gap_makes_it_lead_the_tables_and_tests(self, tmp_path, runner):
        task = {"name": "table", "sklearn": "iris", "l2": 0.1, "test_fraction": 0.2}
        pick = {"keys": ["optimizer.lr"], "by": "optimality_gap"}
        methods, grid = {"parallel": {}, "local": LOCAL}, {"optimizer.lr": [0.01, 0.1]}
        keys = sweep_of({"task": task}, methods=methods, grid=grid, pick=pick)
        comparison = decentral.compare(keys, out=tmp_path)
        assert "eval_accuracy" in comparison.table
        assert next(filter(None, conclusion(comparison.sweep, comparison.results))).startswith(
            "Best optimality gap in equal "
        )
        report = comparison.report(figures=False).parent
        assert "| runs | picked lr | optimality gap |" in (report / "table.md").read_text()
        for name in ("table.md", "table.tex"):
            assert "Optimality gap: difference from" in (report / name).read_text()


class TestRounds:
    @pytest.mark.parametrize(
        ("changes", "rounds"),
        [
            ({}, [1, 2, 3, 4, 5, 6, 7, 8]),
            ({"workers": 1}, [0] * 8),
            ({"algorithm": {"name": "diloco", "period": 3}}, [0, 0, 1, 1, 1, 2, 2, 2]),
            (RING | {"algorithm": {"name": "gradient_tracking"}}, [1, 2, 3, 4, 5, 6, 7, 8]),
            (RING | {"algorithm": {"name": "gossip_cta"}}, [1, 2, 3, 4, 5, 6, 7, 8]),  # overlaps
            (GOSSIP | {"algorithm.gossip_period": 2}, [0, 1, 1, 2, 2, 3, 3, 4]),
            (  # sent in steps 2, 4, 6 and 8; each counts when it arrives
                {
                    "algorithm": {
                        "name": "streaming_diloco",
                        "period": 4,
                        "fragments": 2,
                        "delay": 1,
                    }
                },
                [0, 0, 1, 1, 2, 2, 3, 3],
            ),
        ],
    )
    def test_each_step_with_an_exchange_is_one_round(self, changes, rounds):
        result = decentral.run(RUN, **changes, steps=8, record={"every": 1})
        assert result.metrics.communication_rounds.tolist() == rounds

    def test_an_asynchronous_method_has_no_rounds(self):
        result = decentral.run(RUN | RING, algorithm="ad_psgd", steps=4)
        assert "communication_rounds" not in result.metrics

    @pytest.mark.parametrize("format", [4, 5])
    def test_a_resumed_run_counts_on_unless_its_checkpoint_has_no_count(self, tmp_path, format):
        keys = RUN | LOCAL | {"steps": 20, "record": {"every": 5}, "checkpoint": {"every": 10}}
        crash(keys, tmp_path, 15)
        if format == 4:
            file = tmp_path / "checkpoints/step-00000010/coordinator.json"
            state = json.loads(file.read_text()) | {"format": 4}
            del state["rounds"]
            file.write_text(json.dumps(state))
            sign(file.parent)
        decentral.resume(tmp_path)
        rounds = [row.get("communication_rounds") for row in rows_of(tmp_path)]
        assert rounds == ([1, 2, 3, 4] if format == 5 else [1, 2, None, None])

    @pytest.mark.parametrize("x", ["rounds", "rounds_closed"])
    def test_the_closed_rounds_of_sites_are_an_axis_under_both_names(self, tmp_path, x):
        changes = {"algorithm": {"name": "diloco", "period": 4}, "over": {}, "steps": 24}
        result = decentral.run(
            RUN | changes, out=tmp_path, record={"every": 8, "evaluate_every": 8}
        )
        (line,) = decentral.figure(tmp_path, x=x, y="optimality_gap").axes[0].lines
        assert list(line.get_xdata()) == [0, *result.metrics.rounds_closed]
