"""Reports: statistics by hand, labels, curves, tables; and what a run directory may hold."""

import csv
import io
import json
import math
import re
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.analysis.reports import networks, tables, write
from decentral.analysis.results import curves, groups, runs
from decentral.analysis.results.contents import contents_of
from decentral.analysis.results.final_results import Cell, _corrected, final_results
from decentral.analysis.results.ranking import ordered
from decentral.analysis.results.scores import Column, first_at
from decentral.analysis.results.statistics import Comparison, compare, holm
from decentral.cli import main
from decentral.errors import UserError
from decentral.utils.units import Precision, written, written_with_spread
from tests.helpers.fake_runs import record, write_run

HOSTILE = "</script><img src=x onerror=alert(1)>&'\"|_$\\"


@pytest.fixture
def fake(quick, tmp_path):
    """Writes a run directory without a run: fake(FOLDER, rows, status, **overrides)."""

    def made(folder, rows, status="done", **overrides):
        return write_run(tmp_path / "runs" / folder, quick, rows, status, **overrides)

    return made


def grouped(tmp_path):
    return groups.group(runs.read_all([tmp_path / "runs"]))


@pytest.mark.slow
def test_metrics_with_a_sign_stay_text(fake, tmp_path):
    metrics = {"A+": 0.5, "A-": 0.25, "-log p": -2.0}
    fake("a", [record(step, 1.0, **metrics) for step in (1, 2)])
    write(tmp_path / "runs", tmp_path / "out", figures=False, say=lambda line: None)
    assert ",'-log p,1,1,-2.0," in (tmp_path / "out/table.csv").read_text()


# Differences and chance.


@pytest.mark.slow
def test_paired_values_are_tested_on_their_differences():
    """t = 2 / (1 / sqrt 3) at 2 degrees of freedom, where P(|T| > t) = 1 - t / sqrt(t^2 + 2)."""
    found = compare({0: 11.0, 1: 22.0, 2: 33.0}, {0: 10.0, 2: 30.0, 1: 20.0})
    assert found is not None
    t, half = 2 * math.sqrt(3), 4.302652729911275 / math.sqrt(3)  # that quantile is in every table
    assert found.paired
    assert found.difference == pytest.approx(2)
    assert found.p == pytest.approx(1 - t / math.sqrt(t * t + 2))
    assert (found.low, found.high) == pytest.approx((2 - half, 2 + half))


def test_other_seeds_give_welchs_test():
    """Equal variances 1 and sizes 3: 4 degrees of freedom, t^2 = 6, whose distribution is
    F(t) = 1/2 + 3/8 u (1 - t^2 / (12 (1 + t^2/4))), u = t / sqrt(1 + t^2/4)."""
    found = compare({0: 1.0, 1: 2.0, 2: 3.0}, {0: 3.0, 4: 4.0, 5: 5.0})
    assert found is not None
    u = math.sqrt(6) / math.sqrt(1 + 6 / 4)
    below = 0.5 + 3 / 8 * u * (1 - 6 / (12 * 2.5))
    half = 2.7764451051977987 * math.sqrt(2 / 3)
    assert not found.paired
    assert found.p == pytest.approx(2 * (1 - below))
    assert (found.low, found.high) == pytest.approx((-2 - half, -2 + half))


def test_there_is_no_test_without_spread_or_values():
    assert compare({0: 1.0}, {0: 2.0}) is None
    assert compare({0: 1.0, 1: math.inf}, {0: 2.0, 1: 3.0}) is None
    assert compare({0: 1.1, 1: 2.1}, {0: 1.0, 1: 2.0}) is None  # by 0.1 but for round-off
    assert compare({0: 1.0, 1: 1.0}, {2: 2.0, 3: 2.0}) is None


def test_holm_corrects_for_many_comparisons():
    assert holm([0.01, 0.04, 0.03], [1, 1, 1]) == pytest.approx([0.03, 0.06, 0.06])
    assert holm([0.6, 0.9], [1, 1]) == pytest.approx([1, 1])
    assert holm([], []) == []


def test_holm_corrects_a_p_value_with_more_weight_less():
    """By hand: 0.01 * 4/3, then 0.02 * 1/1."""
    assert holm([0.02, 0.01], [1, 3]) == pytest.approx([0.02, 0.04 / 3])
    assert holm([0.01, 0.04, 0.03], [2, 2, 2]) == holm([0.01, 0.04, 0.03], [1, 1, 1])


@pytest.mark.slow
def test_one_of_twenty_reports_on_equal_groups_finds_a_difference():
    """Of equal groups p-values are uniform. Here are 11 groups beside the baseline, 4 results."""
    columns = [Column(name, name, lambda run: 0.0) for name in "abcd"]
    found = 0
    for chances in np.random.default_rng(0).uniform(size=(1000, 4, 11)):
        cells = [
            [Cell({}, Comparison(0, 1, 2, p, True, 3, p)) for p in of_column]
            for of_column in chances
        ]
        corrected = _corrected(cells, columns, columns[0])
        found += any(cell.comparison.is_significant for row in corrected for cell in row)
    assert found == pytest.approx(50, abs=21)  # three standard deviations


def test_numbers_are_written_with_the_digits_that_they_have():
    assert written_with_spread([0.94, 0.95, 0.96]) == "0.950 ± 0.010"
    assert written_with_spread([1.5e6, 2.5e6], "bytes") == "2.00 ± 0.71 MB"
    assert written_with_spread([0.91111, 0.91111], like=Precision(spread=0.012)) == "0.911 ± 0.000"
    assert written_with_spread([7.0], "seconds") == "7 s"
    assert written_with_spread([1e-9, 2e-9]) == "1.500e-09 ± 7.1e-10"
    assert written(5400, "seconds") == "1.5 h"
    assert written(0.8934, "seconds", 2) == "890 ms"
    assert written(-1234567.8, digits=3) == "-1.23e+06"


# Groups and their labels.


def test_a_label_is_a_method_and_what_differs():
    pga = {"algorithm.name": "gossip_pga", "algorithm.period": 8, "optimizer.lr": 0.1}
    slow, rare = pga | {"optimizer.lr": 0.05}, pga | {"algorithm.period": 16}
    assert groups.name([("ours", pga), ("local_sgd", slow)]) == ["ours", "local_sgd"]
    assert groups.name([("ours", pga), ("ours", slow)]) == ["lr 0.1", "lr 0.05"]
    assert groups.name([("ours", pga)]) == ["ours"]
    assert groups.name([("ours", pga), ("ours", rare), ("theirs", pga)]) == [
        "ours H=8",
        "ours H=16",
        "theirs",
    ]
    stepwise = pga | {"lr_schedule.name": "step"}
    assert groups.name([("ours", pga), ("ours", stepwise)]) == ["ours", "lr_schedule step"]
    # Two keys that end alike are told apart by their whole names.
    configs = [{"a.k": 1, "b.k": 2}, {"a.k": 1, "b.c": 2, "b.k": 1}, {"a.k": 2, "b.k": 1}]
    assert len(set(groups.name([("", config) for config in configs]))) == 3


@pytest.mark.slow
def test_runs_are_grouped_whatever_their_seeds_and_names(fake, tmp_path, said):
    for seed in (2, 0, 1):
        fake(f"a{seed}", [record(9, 1.0)], seed=seed, name=f"other{seed}")
    fake("again", [record(9, 3.0)], seed=1)
    fake("b0", [record(9, 2.0)], optimizer__lr=0.05)
    found = groups.group([runs.read(p) for p in runs.find([tmp_path / "runs"])])
    assert [group.label for group in found] == ["lr 0.1", "lr 0.05"]
    assert [run.config.seed for run in found[0].runs] == [0, 1, 2]
    assert found[0].runs[1].final("loss") == 1.0
    assert len(said) == 1
    assert "again: left out" in said[0]
    assert groups.differing([group.config for group in found]) == ["optimizer.lr"]


@pytest.mark.slow
def test_keys_that_only_observe_never_split_a_group(fake, tmp_path):
    observers = [{"record": {"evaluations": 10}}, {"record__train_samples": 9}, {}]
    observers += [{"diagnostics": {"every": 3, "drift": True}}]
    for seed, keys in enumerate(observers):
        fake(f"a{seed}", [record(9, 1.0)], seed=seed, **keys)
    fake("b", [record(9, 1.0)], optimizer__lr=0.05, record__every=9)
    found = grouped(tmp_path)
    assert [(group.label, len(group.runs)) for group in found] == [("lr 0.1", 4), ("lr 0.05", 1)]


@pytest.mark.slow
def test_evaluations_that_choose_the_best_model_do_not_only_observe(fake, tmp_path):
    for every in 3, 9:
        keys = {"evaluate_every": every, "metric_for_best_model": "loss"}
        fake(f"a{every}", [record(9, 1.0)], seed=every, record=keys)
    assert [group.label for group in grouped(tmp_path)] == ["evaluate_every 3", "evaluate_every 9"]


@pytest.mark.slow
def test_an_observing_key_separates_groups_if_a_sweep_or_a_figure_varies_it(fake, tmp_path):
    for every in 3, 9:
        fake(f"points/{every}", [record(9, 1.0)], record__every=every)
    assert len(grouped(tmp_path)) == 1
    assert len(groups.group(runs.read_all([tmp_path]), asked=["record.every"])) == 2
    (tmp_path / "runs/compare.yaml").write_text("{}")
    assert [group.label for group in grouped(tmp_path)] == ["every 3", "every 9"]


@pytest.mark.slow
def test_a_run_with_hundreds_of_columns_is_reported(quick, tmp_path):
    row = record(10, 1.0, **{f"eval_class_{n}": n + 0.5 for n in range(268)})
    folder = write_run(tmp_path / "run", quick, [record(5, 2.0), row])
    page = write([folder], tmp_path / "out", figures=False, columns=["eval_class_267"])
    assert "267.5" in page.with_name("table.csv").read_text()


def test_a_line_break_in_the_name_of_a_column_stays_within_its_cell(quick, tmp_path):
    folder = write_run(tmp_path / "run", quick, [record(10, 1.0, **{"two\nlines": 3.0})])
    table = write([folder], tmp_path / "out", figures=False).with_name("table.md").read_text()
    assert "| two lines |" in table


def test_a_users_column_with_the_name_of_a_monitor_remains_a_result(fake, tmp_path):
    folder = fake("a", [record(9, 1.0, tokens_per_s=7.0)])
    write([folder], tmp_path / "out", figures=False, targets=["tokens_per_s<=7"])
    assert ",tokens_per_s,1,1,7.0," in (tmp_path / "out/table.csv").read_text()
    write([folder], tmp_path / "out", figures=False, columns=["tokens_per_s"])
    assert "tokens per second" in (tmp_path / "out/table.tex").read_text()


def test_the_baseline_is_named_by_a_part_of_its_label(fake, tmp_path):
    for lr in (0.1, 0.15):
        fake(f"lr{lr}", [record(9, 1.0)], optimizer__lr=lr)
    fake("parallel", [record(9, 1.0)], algorithm={"name": "parallel_sgd"})
    found = grouped(tmp_path)
    assert groups.choose_baseline(found, None).label == "parallel_sgd"
    assert groups.choose_baseline(found, "0.15").label.endswith("lr 0.15")
    with pytest.raises(UserError, match=r"--baseline: 'lr' is part of several labels; use one"):
        groups.choose_baseline(found, "lr")
    with pytest.raises(UserError, match="'d2' is not a label; use one of: gossip_pga"):
        groups.choose_baseline(found, "d2")


@pytest.mark.slow
def test_results_do_not_choose_the_baseline(fake, tmp_path):
    for name, lr, loss in (("a", 0.1, 2.0), ("b", 0.2, 1.0), ("c", 0.3, 3.0)):
        fake(name, [record(9, loss)], optimizer__lr=lr)
    page = write([tmp_path / "runs"], tmp_path / "out", figures=False)
    assert "baseline lr 0.1" in page.read_text()
    fake("d", [record(9, 5.0)], algorithm={"name": "parallel_sgd"}, optimizer__lr=0.2)
    fake("e", [record(9, 4.0)], algorithm={"name": "parallel_sgd"}, optimizer__lr=0.1)
    page = write([tmp_path / "runs"], tmp_path / "out", figures=False)
    assert "baseline parallel_sgd, lr 0.2" in page.read_text()


# Figures.


def test_a_curve_is_the_mean_over_seeds_at_the_steps_of_all(fake, tmp_path):
    fake("a", [record(5, 4.0), record(10, 2.0), record(20, 1.0)])
    fake("b", [record(5, 2.0, bytes_sent=9000), record(10, None), record(20, 3.0)], seed=1)
    fake("c", [record(5, 90.0)], "stopped", seed=2, steps=20)
    (group,) = grouped(tmp_path)
    assert group.status == "2 of 3 finished, 1 stopped at step 5 of 20"
    found = curves.curve(0, group, "loss")
    assert found is not None
    np.testing.assert_allclose(found.x["step"], [5, 20])
    np.testing.assert_allclose(found.x["bytes"], [7000, 20000])
    np.testing.assert_allclose(found.mean, [3, 2])
    np.testing.assert_allclose([found.low, found.high], [[2, 1], [4, 3]])
    assert curves.curve(0, group, "sharpness") is None


def test_a_group_none_of_whose_runs_has_finished_shows_those_it_has(fake, tmp_path):
    fake("a", [record(5, 4.0)], None, steps=20)
    (group,) = grouped(tmp_path)
    assert group.status == "0 of 1 finished, 1 unfinished at step 5 of 20"
    found = curves.curve(0, group, "loss")
    assert found is not None
    assert found.mean.tolist() == [4.0]


@pytest.mark.slow
def test_the_best_group_follows_the_baseline_and_one_that_diverged_is_last(fake, tmp_path):
    for lr, accuracy in ((0.1, 0.5), (0.2, 0.9), (0.3, None), (0.4, 0.7)):
        fake(f"lr{lr}", [record(9, 1.0, eval_accuracy=accuracy)], optimizer__lr=lr)
    made = grouped(tmp_path)
    labels = [group.label for group in ordered(made, made[0], ())]
    assert labels == ["lr 0.1", "lr 0.2", "lr 0.4", "lr 0.3"]


def test_any_column_is_drawn_and_what_is_in_force_where_it_changes(fake, tmp_path):
    rows = [record(5, 4.0, sharpness=3.0, period=4), record(10, 0.1, sharpness=2.5, period=8)]
    fake("a", rows)
    charts = {chart.column: chart for chart in curves.charts(grouped(tmp_path))}
    assert list(charts) == ["loss", "consensus_distance", "sharpness", "period"]
    assert charts["loss"].log
    assert not charts["sharpness"].log
    assert charts["period"].steps


@pytest.mark.parametrize(
    ("rates", "is_staircase"), [((0.4, 0.3, 0.2, 0.1), False), ((0.4, 0.4, 0.1, 0.1), True)]
)
def test_only_a_rate_that_holds_between_records_is_a_staircase(fake, tmp_path, rates, is_staircase):
    fake("a", [record(step, 1.0, lr=lr) for step, lr in enumerate(rates, 1)])
    charts = {chart.column: chart for chart in curves.charts(grouped(tmp_path))}
    assert charts["lr"].steps == is_staircase


def test_wall_clock_time_is_an_axis_of_runs_that_were_no_simulations(fake, tmp_path):
    rows = [record(5, 4.0), record(10, 2.0)]
    fake("sim", rows)
    assert [axis.name for axis in curves.axes(grouped(tmp_path))] == ["step", "bytes", "time"]
    fake("ray", rows, engine="ray")
    made = grouped(tmp_path)
    assert [axis.name for axis in curves.axes(made)] == ["step", "bytes", "time", "wall"]
    (real,) = (group for group in made if group.config["engine"] == "ray")
    found = curves.curve(0, real, "loss")
    assert found is not None
    np.testing.assert_allclose(found.x["wall"], [2.5, 5])  # not 0.05 and 0.1 as simulated


def test_targets_are_reached_or_not(fake, tmp_path):
    fake("a", [record(5, 4.0, eval_accuracy=0.5), record(10, 2.0), record(20, 0.5)])
    fake("b", [record(5, 3.0, eval_accuracy=0.95), record(10, None), record(20, 9.0)], seed=1)
    made = grouped(tmp_path)
    a, b = made[0].runs
    assert first_at(a, "loss", 2.0, "step") == 10
    assert first_at(b, "loss", 2.0, "sim_time_s") == math.inf
    assert first_at(b, "eval_accuracy", 0.9, "bytes_sent", higher=True) == 5000
    found = tables.finals(
        final_results(made, made[0], [("loss", 3.0, False), ("eval_accuracy", 0.9, True)])
    )
    shown = dict(zip(found.head, found.rows[0], strict=True))
    assert shown["steps to workers' loss on their own batches ≤ 3"] == "2.5 to 7.5 ± 3.5"
    assert shown["steps to test accuracy ≥ 0.9"] == "1 of 2 reach it"


def three_seeds(fake):
    """Gossip SGD against parallel SGD, three seeds each, the differences 1, 2 and 3."""
    for seed, (loss, gain) in enumerate([(10, 1), (20, 2), (30, 3)]):
        fake(f"p{seed}", [record(9, loss)], seed=seed, algorithm={"name": "parallel_sgd"})
        fake(f"g{seed}", [record(9, loss + gain)], seed=seed, algorithm={"name": "gossip_sgd"})


@pytest.mark.slow
def test_tables_hold_what_the_tests_found(fake, tmp_path):
    three_seeds(fake)
    made = grouped(tmp_path)
    baseline = groups.choose_baseline(made, None)
    figures = final_results(ordered(made, baseline, ()), baseline, {})
    table = tables.differences(figures, figures.main)
    expected = ["gossip_sgd", "+2", "-0.484 to +4.48", "0.074", "0.074", "paired", ">3"]
    assert table.rows == [expected]
    rows = list(csv.DictReader(io.StringIO(tables.comma_separated(figures))))
    (row,) = [r for r in rows if r["group"] == "gossip_sgd" and r["figure"] == "loss"]
    assert float(row["p"]) == pytest.approx(0.0741799)
    assert float(row["mean"]) == pytest.approx(22)
    assert row["seeds_needed"] == ">3"
    finals = tables.finals(figures)
    assert finals.rows[0][:3] == ["parallel_sgd", "3 seeds", "20 ± 10"]
    assert "| **20 ± 10** |" in tables.markdown([finals])
    assert r"\textbf{20 $\pm$ 10}" in tables.latex([finals])
    assert r"parallel\_sgd & 3 seeds" in tables.latex([finals])


def test_a_run_that_diverged_is_said_to_have(fake, tmp_path):
    fake("a", [record(5, 4.0), record(10, None)])
    fake("b", [record(5, 4.0), record(10, 1.0)], seed=1)
    made = grouped(tmp_path)
    assert tables.finals(final_results(made, made[0], [])).rows[0][2] == "1 of 2 finite"


def test_a_label_names_the_users_graph_and_not_its_code(fake, tmp_path):
    graphs = {
        "ring": {"name": "ring"},
        "campus.gml": {"file": "/data/campus.gml"},
        "own:chords": {"name": "own:chords"},
        "star": {"name": "__main__:star"},
        "own graph": {"name": "__main__:<Graph, 6dc9e238>"},
    }
    for place, topology in enumerate(graphs.values()):
        folder = fake(str(place), [record(9, 1.0)], topology=topology)
        (folder / "code").mkdir()
        (folder / "code/own.py").write_text("def chords(n): return 1")
    made = grouped(tmp_path)
    assert [group.label for group in made] == list(graphs)
    assert not any("code" in group.config for group in made)  # it would split the curves
    texts = [("sgd", {"task.file": f"/data/{name}.txt"}) for name in "ab"]
    assert groups.name(texts) == ["file a.txt", "file b.txt"]
    folder = fake("changed", [record(9, 1.0)], topology=graphs["own:chords"])
    (folder / "code").mkdir()
    (folder / "code/own.py").write_text("def chords(n): return 2")
    assert sum(", code " in group.label for group in grouped(tmp_path)) == 2


def test_a_label_says_each_thing_once():
    configs = [{"optimizer.lr": lr, "task.arguments.lr": lr, "steps": 9} for lr in (0.1, 0.2)]
    configs.append({"optimizer.lr": 0.3, "steps": 9})  # by the loop's own default
    labels = groups.name([("diloco", config) for config in configs])
    assert labels == ["lr 0.1", "lr 0.2", "lr 0.3"]


def test_a_report_has_launched_runs_of_the_first_release_that_wrote_them(fake, tmp_path):
    fake("a", [record(9, 1.0)])
    folder = tmp_path / "runs/launched"
    folder.mkdir()
    rows = [{"step": step, "loss": 0.5, "workers": 2, "time_s": 1.0} for step in (10, 20)]
    (folder / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    labels = [group.label for group in grouped(tmp_path)]
    assert len(labels) == 2


def test_a_report_does_not_run_the_code_that_a_config_names(fake, tmp_path, said):
    fake("a", [record(9, 1.0)], workers=3, topology={"name": "networkx:path_graph"})
    made = grouped(tmp_path)
    assert networks.networks(made) == []
    assert "does not run the code" in said[0]
    assert len(networks.networks(made, runs_code=True)) == 1  # that of one's own sweep


def test_a_topology_has_bandwidths_on_its_links_and_labels_at_its_workers(fake, tmp_path, said):
    graph = tmp_path / "pair.gml"
    graph.write_text(
        'graph [ node [ id 0 label "A" ] node [ id 1 label "B" ] node [ id 2 label "C" ]'
        " edge [ source 0 target 1 bandwidth_gbps 10 ] edge [ source 1 target 2 ] ]"
    )
    folder = fake("a", [record(9, 1.0)], workers=3, topology={"file": str(graph)})
    counts = np.array([[4, 0], [1, 2], [0, 8]], np.int32)
    np.savez(folder / "split.npz", classes=np.array([3, 7]), label_counts=counts)
    made = grouped(tmp_path)
    (network,) = networks.networks(made)
    picture = network.picture
    assert [link.label for link in picture.links] == ["10", ""]
    assert [worker.name for worker in picture.workers] == ["0 A", "1 B", "2 C"]
    assert network.held[1] == "worker 1 B; 3 samples: 1 of class 3, 2 of class 7"
    heights = [bar[3] for bar in picture.workers[1].bars]
    assert heights[0] == pytest.approx(heights[1] / 2)
    graph.unlink()
    assert networks.networks(made) == []
    assert "pair.gml no longer exists" in said[0]


def test_links_have_the_bandwidths_of_the_cluster_where_the_topology_says_none(fake, tmp_path):
    cluster = tmp_path / "cluster.gml"
    nodes = " ".join(f'node [ id {i} label "{i}" ]' for i in range(4))
    cables = " ".join(
        f"edge [ source {i} target {(i + 1) % 4} bandwidth_gbps {i + 1} ]" for i in range(4)
    )
    cluster.write_text(f"graph [ {nodes} {cables} ]")
    network = {"file": str(cluster), "compute_ms": 1}
    fake("a", [record(9, 1.0)], workers=4, topology={"name": "ring"}, network=network)
    (network,) = networks.networks(grouped(tmp_path))
    picture = network.picture
    assert sorted(link.label for link in picture.links) == ["1", "2", "3", "4"]
    thickness = {link.label: link.thickness for link in picture.links}
    assert thickness["4"] == pytest.approx(5)
    assert thickness["1"] == pytest.approx(3)  # 1 + 4 sqrt(1/4)
    assert "Gbit/s" in network.caption


# What a run directory may hold.


class Touch:
    def __init__(self, mark):
        self.mark = mark

    def __reduce__(self):
        return open, (str(self.mark), "w")


@pytest.mark.slow
def test_damaged_runs_are_named_and_left_out(fake, tmp_path):
    good = [record(5, 4.0), record(10, 2.0)]
    fake("good", good)
    mark = tmp_path / "mark"
    pickled = fake("pickled", good, seed=1)
    np.savez(
        pickled / "split.npz",
        classes=np.array([0]),
        label_counts=np.array([Touch(mark)] * 4, dtype=object),
    )
    (fake("no_metrics", good) / "metrics.jsonl").unlink()
    (fake("no_config", good) / "config.yaml").write_text("workers: [")
    (fake("no_summary", good) / "summary.json").write_text("[1")
    (fake("odd_summary", good) / "summary.json").write_text('{"status": 3}')
    (fake("short", good) / "metrics.jsonl").write_text(json.dumps(good[0]) + '\n{"step": 10, "lo')
    fake("backwards", [*good, record(10, 1.0)])
    told = []
    page_path = write([tmp_path / "runs"], tmp_path / "out", figures=False, say=told.append)
    left_out = {re.search(r"runs/(\w+): left out; \S", line)[1] for line in told}  # type: ignore
    assert left_out == {
        *("pickled", "no_metrics", "no_config", "no_summary", "odd_summary", "short", "backwards")
    }
    assert not mark.exists()
    assert "Left out of this report: 7" in page_path.read_text()


@pytest.mark.slow
def test_what_comes_from_a_run_is_text_and_nothing_else(fake, tmp_path):
    task = {"name": HOSTILE, "batch_size": 8}
    for seed in (0, 1):
        fake(f"a{seed}<b>", [record(9, 1.0 + seed, **{HOSTILE: 3.0})], seed=seed, task=task)
    fake("b", [record(9, 3.0)])
    text = write([tmp_path / "runs"], tmp_path / "out", figures=False).read_text()
    assert "<img" not in text
    assert "a0<b>" not in text
    assert text.count("<script") == text.count("</script>") == 2
    content = re.search(r'id="data">(.*?)</script>', text, re.DOTALL)
    assert content
    data = json.loads(content[1])
    assert any(HOSTILE in group["label"] for group in data["groups"])
    markdown = (tmp_path / "out/table.md").read_text()
    assert "<" not in markdown
    assert all(line.replace("\\|", "").count("|") in (0, 8) for line in markdown.splitlines())
    latex = (tmp_path / "out/table.tex").read_text()
    assert r"\textless{}/script\textgreater{}" in latex


@pytest.mark.slow
def test_the_command_writes_everything(fake, tmp_path, capsys):
    pytest.importorskip("matplotlib")
    fake("a", [record(9, 1.0, eval_loss=1.0)])
    with pytest.raises(SystemExit) as ended:
        main(["report", str(tmp_path / "runs"), "--target", "loss=15", "--x", "bytes"])
    assert ended.value.code == 0
    out = tmp_path / "runs/report"
    assert str(out / "report.html") in capsys.readouterr().out.replace("\n", "")
    assert {path.name for path in out.iterdir()} == {
        *("report.html", "table.md", "table.tex", "table.csv", "figures")
    }
    drawn = {path.name for path in (out / "figures").iterdir()}
    columns = "eval_loss", "consensus_distance"
    names = [f"{column}-{axis}" for column in columns for axis in ("step", "bytes", "time")]
    assert drawn == {f"{name}.{suffix}" for name in names for suffix in ("png", "svg")}
    assert '"x":"bytes"' in (out / "report.html").read_text()


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["nowhere"], "DIR: nowhere is not a directory"),
        (["."], "DIR: . holds no run"),
        (["runs", "--x", "hours"], "--x: must be step, bytes, time; got 'hours'"),
        (
            ["runs", "--target", "acc=1"],
            "--target: must be COLUMN=NUMBER, such as loss=0.9, with one of the columns los",
        ),
        (
            ["runs", "--target", "loss=low"],
            "one of the columns loss, consensus_distance; got 'loss=low'",
        ),
    ],
)
def test_bad_arguments(fake, tmp_path, monkeypatch, capsys, arguments, said):
    monkeypatch.chdir(tmp_path)
    if arguments[0] == "runs":
        fake("a", [record(9, 1.0)])
    with pytest.raises(SystemExit) as ended:
        main(["report", *arguments])
    assert ended.value.code == 2
    assert said in " ".join(capsys.readouterr().err.split())


# What could be misread.


def written_tables(tmp_path, **options):
    write([tmp_path / "runs"], tmp_path / "out", figures=False, say=lambda line: None, **options)
    return (tmp_path / "out/table.md").read_text()


@pytest.mark.parametrize(("seeds", "why"), [(3, "the same in each seed"), (1, "one seed")])
def test_a_difference_is_shown_where_it_cannot_be_tested(fake, tmp_path, seeds, why):
    for period in (2, 4):
        for seed in range(seeds):
            rows = [record(10, 1.0, eval_loss=seed + period / 8)]
            fake(f"{period}-{seed}", rows, seed=seed, algorithm__period=period)
    assert f"| H=4 | +0.25 | {why} | – |" in written_tables(tmp_path)
    rows = csv.DictReader(io.StringIO((tmp_path / "out/table.csv").read_text()))
    assert [row["difference"] for row in rows if row["figure"] == "eval_loss"] == ["", "0.25"]


def test_the_loss_of_the_mean_model_ranks_and_that_of_the_workers_is_not_bold(fake, tmp_path):
    for period, own, of_mean in (2, 0.077, 0.3), (4, 0.112, 0.2):
        rows = [record(10, own, train_loss_of_mean=of_mean, eval_accuracy_workers=0.5)]
        fake(str(period), rows, algorithm__period=period)
    text = written_tables(tmp_path)
    assert "| **0.2** | 0.112 |" in text
    assert "| 0.3 | 0.077 |" in text
    assert "Training loss of the mean model: difference from" in text
    assert "The consensus distance is measured before the step's average." in text
    assert "Each worker's own model is measured after the step's average." in text
    fake("of an earlier release", [record(10, 0.5)], algorithm__period=8)
    assert "Workers' loss on their own batches: difference from" in written_tables(tmp_path)


def test_a_report_has_the_baseline_of_its_sweep(fake, tmp_path):
    fake("points/a", [record(10, 1.0)], name="A", algorithm={"name": "parallel_sgd"})
    fake("points/b", [record(10, 2.0)], name="B")
    (tmp_path / "runs/compare.yaml").write_text("compare: {baseline: B}")
    assert "difference from B." in written_tables(tmp_path)
    assert "difference from A." in written_tables(tmp_path, baseline="A")
    assert "difference from A." in written_tables(tmp_path, only=["A"])


def test_one_column_may_have_several_targets(fake, tmp_path):
    fake("a", [record(10, 1.0, eval_loss=2.0), record(20, 1.0, eval_loss=1.0)])
    text = written_tables(tmp_path, targets=["eval_loss=2", "eval_loss=1"])
    assert "| 0 to 10 | 0 to 10 kB | 0 to 100 ms | 10 to 20 | 10 to 20 kB | 100 to 200 ms |" in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("every", "bold"), [(40, []), (10, ["110 to 220 ms"]), (1, ["132 ms"])], ids=str
)
def test_times_to_a_target_are_ranked_only_if_the_evaluations_decide(fake, tmp_path, every, bold):
    """Gossip needs far fewer steps, but each takes longer, so it is evaluated later."""
    figure = pytest.importorskip("decentral.analysis.reports.figure")
    for name, needed, step_s in ("gossip_sgd", 12, 0.011), ("parallel_sgd", 35, 0.01):
        rows = [record(step, 1.0, sim_time_s=step * step_s) for step in range(1, 41)]
        for row in rows[every - 1 :: every]:
            row["eval_loss"] = needed / row["step"]
        fake(name, rows, algorithm={"name": name})
    told, out = [], tmp_path / "out"
    write([tmp_path / "runs"], out, targets=["eval_loss=1"], figures=False, say=told.append)
    options = {"x": "workers", "y": "time", "target": "eval_loss=1", "say": told.append}
    figure.write([tmp_path / "runs"], out / "grid.tex", **options)
    figure.figure(tmp_path / "runs", **options)
    for name in "table.tex", "grid.tex":
        assert re.findall(r"textbf{([^}]* ms)}", (out / name).read_text()) == bold
    for name in "table.tex", "grid.tex", "table.md", "report.html":
        assert ("lower record.evaluate" in (out / name).read_text()) == (every > 1)
    assert sum("record.evaluate_every" in line for line in told) == (2 if every > 1 else 0)
    table = csv.DictReader((out / "table.csv").read_text().splitlines())
    differences = [row["difference"] for row in table if "sim_time_s to" in row["figure"]]
    assert [float(each) < 0 for each in differences if each] == [True] * len(bold)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [str, Path])
def test_one_value_stands_for_a_list_of_it(fake, tmp_path, kind):
    folder = fake("ours", [record(9, 1.0)]).parent
    fake("other", [record(9, 2.0)], seed=1)
    options = {"only": "our*", "where": "steps=9", "targets": "loss=2", "columns": "bytes"}
    write(kind(folder), tmp_path / "one", figures=False, **options)
    write([folder], tmp_path / "list", figures=False, **{k: [v] for k, v in options.items()})
    assert (tmp_path / "one/table.tex").read_text() == (tmp_path / "list/table.tex").read_text()
    drawn = decentral.figure(kind(folder), labels="steps=updates")
    assert "updates" in [drawn.axes[0].get_xlabel(), drawn.get_supxlabel()]


@pytest.mark.slow
@pytest.mark.parametrize(("wanted", "period"), [("local_sgd", 2), ("local_sgd H=20", 20)])
def test_a_baseline_is_named_without_its_conditions(fake, tmp_path, wanted, period):
    methods = [{"name": "parallel_sgd"}, *({"name": "local_sgd", "period": h} for h in (2, 20))]
    for workers in 4, 8:
        for place, method in enumerate(methods):
            fake(f"{workers}-{place}", [record(9, 1.0)], workers=workers, algorithm=method)
    results = contents_of(runs.read_all([tmp_path]), baseline=wanted).results
    for row, group in enumerate(results.groups):
        workers = group.config["workers"]
        assert results.baseline_label(row) == f"local_sgd H={period}, workers {workers}"


@pytest.mark.parametrize(("last_step", "bold"), [(5, []), (10, ["0 to 10"])])
def test_a_rival_that_ends_earlier_might_reach_the_target_first(fake, tmp_path, last_step, bold):
    fake("first", [record(10, 1.0)])
    fake("second", [record(10, 3.0), record(20, 1.0)], algorithm={"name": "gossip_sgd"})
    fake("misses", [record(last_step, 3.0)], algorithm={"name": "parallel_sgd"})
    results = contents_of(runs.read_all([tmp_path]), targets=["loss=2"]).results
    table = tables.finals(results, [c for c in results.columns if c.name == "step to loss 2"])
    assert [table.rows[row][place] for row, place in table.best] == bold
