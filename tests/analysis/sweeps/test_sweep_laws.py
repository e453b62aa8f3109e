"""Laws of a sweep's results and its answer, on made-up records. Nothing here trains."""

import random
import re
import shlex
from collections import Counter, defaultdict
from dataclasses import replace
from functools import cache
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from scipy import stats

import decentral
from decentral.analysis.reports import tables
from decentral.analysis.reports.answer import standings
from decentral.analysis.reports.figure.table import table as figure_table
from decentral.analysis.results import curves
from decentral.analysis.results.contents import contents_of
from decentral.analysis.results.groups import group
from decentral.analysis.sweeps import driver
from decentral.analysis.sweeps.finalists import finalists_of, with_seeds_for
from decentral.analysis.sweeps.spec import read_sweep
from decentral.analysis.sweeps.winners import conclusion, write_winners
from decentral.cli import main
from decentral.config.reading import load, parse_overrides
from decentral.records.budget import Budget
from decentral.utils.messages import warn
from tests.helpers.fake_runs import collected, in_memory, record

pytestmark = pytest.mark.slow

BASE = {
    "workers": 4,
    "steps": 40,
    "task": {"name": "digits", "validation": 0.1},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "parallel_sgd"},
    "network": {"compute_ms": 1},
}
METHODS = {
    "local": {"algorithm.name": "local_sgd"},
    "twin": {"algorithm.name": "local_sgd"},
    "pga": {"algorithm.name": "gossip_pga", "topology": "one_peer_exponential"},
}


def run_of(rows, seed=0, method="parallel_sgd", keys=(), **fields):
    config = load(
        BASE, {"seed": seed, "algorithm.name": method, "steps": rows[-1]["step"], **dict(keys)}
    )
    return in_memory(f"{method}-{seed}", config, rows, **fields)


def results_of(metric="eval_loss", **values):
    """The results of methods with these values by seed. The workers' losses are unrelated."""
    rng = random.Random(0)
    runs = [
        run_of([record(40, rng.random(), **{metric: value})], seed, method)
        for method, by_seed in values.items()
        for seed, value in enumerate(by_seed)
    ]
    return contents_of(runs).results


def verdicts(results):
    return {row[0]: row[-1] for row in standings(results)[0].rows}


def loss_of(point, draw):
    """A random loss for each setting, plus noise for each seed. More workers are always worse."""
    setting = f"{draw} {point.config.algorithm.name} {sorted(point.values.items())}"
    noise = random.Random(f"{setting} {point.config.seed}").gauss(0, 0.03)
    return point.config.workers + random.Random(setting).random() + noise


@pytest.fixture
def drawn(tmp_path, monkeypatch):
    @cache
    def sweep(order):
        grid = {"workers": [4, 8], "algorithm.period": [2, 8], "optimizer.lr": [0.1, 0.2]}
        section = {"grid": grid, "pick": {"keys": ["optimizer.lr"]}, "seeds": [0, 1, 2][::order]}
        section["methods"] = dict([*METHODS.items()][::order])
        return read_sweep(BASE | {"compare": section}, out=tmp_path)

    def drawn(draw, order=1):
        def record_of(point):
            loss = loss_of(point, draw)
            return record(40, 1.0, eval_loss=loss, validation_loss=loss)

        return collected(sweep(order), record_of, monkeypatch)

    return drawn


def test_all_outputs_agree_on_the_best_group_of_each_condition(drawn, monkeypatch):
    for draw in range(3):
        comparison = drawn(draw)
        results = comparison.results
        write_winners(comparison.sweep, comparison.results, comparison.point_of)
        monkeypatch.setattr(
            "decentral.analysis.results.runs.read_all", lambda _, c=comparison: c.runs
        )
        grid = figure_table([], {}, x="algorithm.period", say=len)
        final = tables.finals(results, [results.main])
        lines = comparison.lines(120)
        for place, workers in enumerate([4, 8]):
            sums = Counter()
            for point in comparison.sweep.points:
                if point.config.workers == workers:
                    _, period, lr = point.values.values()
                    sums[point.method, period, lr] += loss_of(point, draw)
            ranked = sorted(sums, key=sums.get)
            best = [key for key in ranked if sums[key] == sums[ranked[0]]]
            method, period, lr = best[0]
            winner = load(comparison.directory / f"winner-{place + 1}.yaml")
            assert winner.algorithm.name == METHODS[method]["algorithm.name"]
            assert (winner.algorithm.options["period"], winner.optimizer.options["lr"]) == (
                period,
                lr,
            )
            start = next(n for n, line in enumerate(lines) if line.startswith(f"workers {workers}"))
            assert re.match(rf"{method} H={period} +{lr} ", lines[start + 1])
            listed = [results.groups[each.row].method for each in results.answers[place].standings]
            assert listed == [*dict.fromkeys(key[0] for key in ranked)]
            bold = {row: final.rows[row][0] for row, _ in final.best if row // 6 == place}
            assert {*bold.values()} == {f"{name} H={period}" for name, *_ in best}
            assert min(bold) % 6 <= 1  # only the baseline comes earlier
            bold = {grid.rows[row][0] for row, at in grid.best if grid.head[at] == f"H={period}"}
            assert {name for name in bold if name.endswith(f" {workers}")} == {
                f"{name}, workers {workers}" for name, *_ in best
            }
        for own, row in zip(results.groups, results.baselines, strict=True):
            assert results.groups[row].label == f"local H=2, workers {own.config['workers']}"
        heading = tables.differences(results, results.main).headings[0]
        assert re.fullmatch(r"workers 4: from local H=2, lr 0\.[12]", heading)
        lines = comparison.lines(80)
        assert max(len(line) for line in lines if "decentral" not in line) <= 80
        assert sum(line.startswith("─") for line in lines) == 1


def test_the_order_of_methods_and_seeds_changes_no_verdict(drawn):
    for draw in range(2):
        assert standings(drawn(draw).results) == standings(drawn(draw, order=-1).results)


def test_only_a_named_baseline_serves_other_conditions():
    runs = [run_of([record(40, n)], method="d2", keys={"workers": n}) for n in (4, 8)]
    runs.append(run_of([record(40, 1)]))
    assert contents_of(runs).results.baselines == [0, 0, None]
    assert contents_of(runs, baseline="parallel").results.baselines == [0, 0, 0]


def test_a_group_with_fewer_seeds_does_not_reverse_two_others():
    assert [*verdicts(results_of(a=[2, 1, 1], b=[1, 3, 3], c=[9]))] == ["a", "b", "c"]


def test_adding_a_run_removes_no_column_and_no_point():
    rng = random.Random(0)
    for _ in range(12):
        runs, before = [], set()
        for _ in range(4):
            seed, every = rng.randrange(3), rng.choice([4, 5, 10, 20])
            metrics = rng.sample(["eval_loss", "eval_accuracy", "sharpness"], 2)
            steps = range(every, 21 if seed == 2 else 41, every)  # one seed stops early
            rows = [record(step, 1, **dict.fromkeys(metrics, seed + 1 / step)) for step in steps]
            runs.append(run_of(rows, seed, keys={"record.every": every, "steps": 40}))
            results = contents_of(runs).results
            shown = {column.name for column in results.columns}
            for chart in curves.charts(results.groups):
                shown |= {(chart.column, round(step)) for step in chart.curves[0].x["step"]}
            assert shown >= before | {(name, step) for name in metrics for step in steps}
            before = shown


def test_the_seeds_of_a_race_are_averaged_at_the_same_share_of_their_budget():
    runs = []
    for seed, steps in enumerate([97, 110, 123]):
        marks = [*range(0, steps, 10), steps]
        rows = [record(step, 5 + seed - step / steps, sim_time_s=step / steps) for step in marks]
        runs.append(run_of(rows, seed, budget=Budget(seconds=1.0), planned=load(BASE)))
    line = curves.curve(0, *group(runs), "loss")
    assert len(line.mean) >= 14
    assert line.mean == pytest.approx(6 - line.x["time"])


def test_a_seed_with_few_records_does_not_straighten_the_curve():
    runs = [
        run_of([record(step, 1 / (1 + step)) for step in range(0, 41, every)], seed=every)
        for every in (4, 40)
    ]
    line = curves.curve(0, *group(runs), "loss")
    assert line.mean == pytest.approx(1 / (1 + np.arange(0, 41, 4)))


@pytest.mark.parametrize("seeds", [1, 3, 8])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_methods_that_are_equal_up_to_rounding_tie_and_have_no_stage(seeds, dtype):
    rng = np.random.default_rng(seeds)
    distances = 10 ** rng.uniform(-3, -2, (seeds, 4))
    runs = []
    for method, error in ("parallel_sgd", 0), ("same", 8 * np.finfo(dtype).eps), ("worse", 0.1):
        for seed, own in enumerate((distances + error).tolist()):
            rows = [
                record(10 * n, 1, eval_loss=1 + d**2, optimality_gap=d**2, distance_to_optimum=d)
                for n, d in enumerate(own, 1)
            ]
            runs.append(run_of(rows, seed, method, {"dtype": dtype}))
    results = contents_of(runs).results
    assert verdicts(results)["same"] == "equal" != verdicts(results)["worse"]
    assert str(results.stages[1]) == "0 [0, 0]" != str(results.stages[2])
    assert results.best(range(3), results.main) == {0, 1}
    assert results.cells_of("optimality_gap")[1].comparison is None


def wide(workers, seed, width: int = 1, noise: int = 0):
    data = torch.randn(40, 2) * (1 + noise), torch.zeros(40, 1)
    model = torch.nn.Sequential(torch.nn.Linear(2, width), torch.nn.Linear(width, 1))
    return decentral.Task(model, torch.nn.functional.mse_loss, data, data)


class TestAnswer:
    def test_intervals_are_those_of_paired_tests_at_the_level_of_their_step_in_holms_method(self):
        a, b, c, d = [1.0, 2.0, 3.0], [1.1, 2.2, 3.3], [1.1, 2.6, 3.2], [5.0, 6.1, 7.0]
        results = results_of(a=a, b=b, c=c, d=d)
        _, *rivals = results.answers[0].standings
        # d is decided among three tests. The method then stops at b, with two tests left.
        for standing, values, tests in zip(rivals, (b, c, d), (2, 2, 3), strict=True):
            expected = stats.ttest_rel(values, a).confidence_interval(1 - 0.05 / tests)
            assert standing.test.interval == pytest.approx(expected)
        p = [stats.ttest_rel(values, a).pvalue for values in (b, c, d)]
        assert [each.test.p_holm for each in rivals] == pytest.approx([2 * p[0], p[1], 3 * p[2]])
        assert standings(results)[0].rows[1][2] == "+0.20 [-0.16, 0.56]"
        assert [*verdicts(results).values()] == ["best so far", "undecided", "undecided", "behind"]

    def test_the_verdict_the_p_value_and_the_interval_of_a_pair_agree_in_all_tables(self):
        rng = np.random.default_rng(0)
        seen = Counter()
        for draw in range(60):
            runs, losses = [], {}
            for method, period in product("abc", (2, 4)):
                first_seed = rng.choice([0, 0, 0, 10])  # other seeds give Welch's test
                mean = rng.uniform(1, 2)
                by_seed = {first_seed + n: rng.normal(mean, 0.1) for n in range(rng.integers(3, 5))}
                losses[f"{method} H={period}"] = by_seed
                for seed, loss in by_seed.items():
                    metrics = {"validation_loss": loss + rng.normal(0, 0.1)} if draw % 2 else {}
                    rows = [record(40, rng.random(), eval_loss=loss, **metrics)]
                    runs.append(run_of(rows, int(seed), method, {"algorithm.period": period}))
            results = contents_of(runs, baseline=rng.choice([*losses])).results
            baseline = results.baseline.label
            tested = {}  # by pair: the printed p-value
            for label, _, interval, p, p_holm, kind, _ in tables.differences(
                results, results.main
            ).rows:
                low, high = map(float, interval.split(" to "))
                assert (low * high > 0) == (float(p_holm.strip("< ")) < 0.05)
                a, b = losses[label], losses[baseline]
                if kind == "paired":
                    expected = stats.ttest_rel(
                        *zip(*((a[n], b[n]) for n in a if n in b), strict=True)
                    )
                else:
                    expected = stats.ttest_ind([*a.values()], [*b.values()], equal_var=False)
                assert p == tables.p_text(expected.pvalue)
                test = results.cells_of("eval_loss")[results.variants.index(label)].comparison
                assert (test.low, test.high) == pytest.approx(expected.confidence_interval())
                assert test.difference == pytest.approx(np.mean(expected.confidence_interval()))
                tested[frozenset([label, baseline])] = p_holm
            (best, *_), *rivals = standings(results)[0].rows
            for label, *_, difference, p_holm, _, _, verdict in rivals:
                low, high = map(float, difference.partition("[")[2].rstrip("]").split(","))
                assert (float(p_holm.strip("< ")) < 0.05) == (verdict != "undecided")
                assert (low > 0) == (verdict == "behind")
                assert (high < 0) == (verdict == "undecided, better test result")
                if (pair := frozenset([label, best])) in tested:
                    assert tested[pair] == p_holm
                    seen[verdict, best == baseline] += 1
        assert {*product(["behind", "undecided"], [False, True])} <= seen.keys()

    def test_rounding_does_not_hide_that_a_close_case_is_significant(self):
        shift = 1.001 * stats.t.isf(0.025, 2) / 3**0.5
        (table,) = standings(results_of(a=[0, 0, 0], b=[shift - 1, shift, shift + 1]))
        assert table.rows[1][2:4] + table.rows[1][-1:] == ["+2.5 [0.002, 5.0]", "0.049", "behind"]

    @pytest.mark.parametrize(("other", "verdict"), [(0.9, "equal"), (0.8, "behind")])
    def test_accuracies_that_repeat_by_chance_need_six_seeds(self, other, verdict):
        for seeds, expected in (1, "undecided"), (3, "undecided"), (6, verdict):
            results = results_of("eval_accuracy", a=[0.9] * seeds, b=[other] * seeds)
            assert verdicts(results)["b"].startswith(expected)

    def test_a_method_that_has_diverged_keeps_its_row(self):
        assert verdicts(results_of(a=[0, None], b=[1, 1])) == {"b": "best", "a": "diverged"}

    def test_a_run_without_an_accuracy_makes_the_loss_rank(self):
        runs = [run_of([record(40, 1, eval_loss=2, eval_accuracy=0)])]
        runs.append(run_of([record(40, 1, eval_loss=1)], method="d2", keys={"workers": 8}))
        (table,) = standings(contents_of(runs).results)
        assert (table.head[1], table.rows[0][0]) == ("test loss", "d2")
        assert "The methods also differ in workers." in table.caption

    @pytest.mark.parametrize(
        ("noises", "files"), [([0], ["winner.yaml"]), ([0, 1], ["winner-1.yaml", "winner-2.yaml"])]
    )
    def test_the_values_of_a_tasks_option_compete_if_they_keep_the_data(
        self, tmp_path, monkeypatch, noises, files
    ):
        grid = {"task.width": [8, 64], "task.noise": noises}
        keys = {"task": {"name": f"{__name__}:wide"}, "compare": {"grid": grid}}
        sweep = read_sweep(BASE | keys, out=tmp_path)
        comparison = collected(sweep, lambda p: record(40, 1 / p.values["task.width"]), monkeypatch)
        (table,) = standings(comparison.results)
        assert [row[0] for row in table.rows] == ["width 64", "width 8"] * len(noises)
        write_winners(comparison.sweep, comparison.results, comparison.point_of)
        assert len([*tmp_path.glob("winner-*")]) == 2 * len(noises)  # as in version 0.9
        for name, noise in zip(files, noises, strict=True):
            assert name in " ".join(conclusion(comparison.sweep, comparison.results))
            assert load(tmp_path / name).task.options == {"width": 64, "noise": noise}

    @pytest.fixture(params=[[0, 1, 2], [21, 22, 23]])
    def close(self, request, tmp_path, monkeypatch):
        """A sweep whose two best configs are of one method. The third is close, the fourth not."""
        grid = {"algorithm.name": ["local_sgd", "diloco"], "algorithm.period": [2, 8]}
        sweep = read_sweep(BASE | {"compare": {"grid": grid, "seeds": request.param}}, out=tmp_path)

        def record_of(point):
            weight = 0.1 * (1 + point.config.seed % 3) if point.method == "diloco" else 0.001
            return record(40, 1 + weight * point.values["algorithm.period"])

        return collected(sweep, record_of, monkeypatch)

    def test_the_advised_seeds_go_only_to_the_best_settings_of_the_undecided_methods(self, close):
        changes = parse_overrides(shlex.split([*conclusion(close.sweep, close.results)][-1])[4:])
        sweep = read_sweep(yaml.safe_load(close.sweep.dump()), changes, close.directory)
        finalists = finalists_of(close, sweep.compare.finalists.best)
        points = with_seeds_for(sweep, finalists, defaultdict(Path)).points
        assert [*Counter(point.setting for point in points).values()] == [6, 3, 6, 3]

    def test_it_precedes_the_report_which_repeats_no_warning(self, close, monkeypatch, capsys):
        def conduct(*_):
            warn("too short")
            return replace(close, table=close.table.assign(status="done"))

        def report(_, figures, say):
            print("drawing")
            say("warning: too short")
            say("warning: another")

        monkeypatch.setattr(driver, "conduct", conduct)
        monkeypatch.setattr(driver.Comparison, "report", report)
        (close.directory / "compare.yaml").write_text(close.sweep.dump())
        with pytest.raises(SystemExit):
            main(["compare", "--resume", str(close.directory)])
        out, err = capsys.readouterr()
        assert out.index("best so far") < out.index("drawing")
        assert [(out + err).count(text) for text in ("too short", "another")] == [1, 1]
