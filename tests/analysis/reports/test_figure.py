"""`decentral figure`: which runs are on which curve, what the figure says, and what is refused."""

import json
import re
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import decentral
from decentral.algorithms import PRESETS
from decentral.analysis.reports import looks
from decentral.analysis.reports import write as write_report
from decentral.analysis.reports.figure import write
from decentral.analysis.reports.looks import COLOURS, MAX_LOOKS
from decentral.cli import main
from decentral.errors import UserError
from decentral.records.run_directory import read
from tests.helpers.command_line import call
from tests.helpers.fake_runs import record, write_run

pytestmark = pytest.mark.slow

pytest.importorskip("matplotlib")

METHODS = {
    "parallel_sgd": {"algorithm": {"name": "parallel_sgd"}},
    "ours": {"algorithm": {"name": "gossip_pga", "period": 8}},
    "gossip_sgd": {"algorithm": {"name": "gossip_sgd"}},
}


@pytest.fixture
def sweep(quick, tmp_path):
    """A sweep of three methods on two topologies, with two seeds. Parallel SGD has no topology."""
    folder = tmp_path / "sweep"
    folder.mkdir()
    names = ", ".join(f"{name}: {{}}" for name in METHODS)
    (folder / "compare.yaml").write_text(f"compare: {{methods: {{{names}}}}}")
    for place, (name, keys) in enumerate(METHODS.items()):
        for topology in ("ring", "complete") if place else (None,):
            for seed in (0, 1):
                distance = 1e-7 if name == "parallel_sgd" else 10.0**-place
                rows = [
                    record(step, 1 / step, eval_accuracy=seed / 10 + place / 5 + step / 100)
                    | {"consensus_distance": distance / step}
                    for step in (10, 20)
                ]
                keys = {**keys, "topology": topology and {"name": topology}, "dtype": "float32"}
                run = folder / "points" / f"{name}-{topology}-{seed}"
                write_run(run, quick, rows, seed=seed, name=name, **keys)
    return folder


def said(figure):
    """Its texts, and its curves by their labels: colour and dashes."""
    (legend,) = figure.legends
    texts = [text.get_text() for text in legend.get_texts()]
    lines = [(line.get_color(), line._dash_pattern) for line in legend.get_lines()]
    panels = figure.axes
    return SimpleNamespace(
        curves=dict(zip(texts, lines, strict=True)),
        labels=texts,
        titles=[area.get_title() for area in panels],
        lines=[
            [line.get_xydata() for line in [bar[0] for bar in area.containers] or area.lines]
            for area in panels
        ],
    )


@pytest.fixture
def with_workers(sweep):
    """The same runs with three workers, whose accuracies are those of the record and 0.1 around."""
    for run in sweep.glob("points/*"):
        rows = read(run / "metrics.jsonl")
        own = [
            {"step": row["step"], "workers": [0, 1, 2]}
            | {"eval_accuracy": [row["eval_accuracy"] + change for change in (0.1, -0.1, 0)]}
            for row in rows
        ]
        (run / "workers.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in own))
    return sweep


def test_a_band_goes_from_the_worst_to_the_best_worker(with_workers):
    options = {"y": "eval_accuracy_workers", "only": ["ours"], "where": ["topology=ring"]}
    figure = decentral.figure(with_workers, spread="workers", **options)
    np.testing.assert_allclose(said(figure).lines[0][0][:, 1], [0.35, 0.45])
    (band,) = figure.axes[0].collections
    heights = band.get_paths()[0].vertices[:, 1]
    assert (heights.min(), heights.max()) == pytest.approx((0.25, 0.55))
    worst = decentral.figure(with_workers, **options | {"y": "eval_accuracy_worst"})
    np.testing.assert_allclose(said(worst).lines[0][0][:, 1], [0.25, 0.35])


def test_all_workers_are_sorted(with_workers):
    figure = decentral.figure(
        with_workers, x="worker", only=["ours"], where=["topology=ring"], spread="none"
    )
    np.testing.assert_allclose(
        said(figure).lines[0][0], [[1 / 6, 0.35], [1 / 2, 0.45], [5 / 6, 0.55]]
    )


def test_a_figure_may_be_a_table(with_workers, tmp_path, capsys):
    """The mean over two seeds whose accuracies differ by 0.1. Parallel SGD has no topology."""
    out = tmp_path / "new folder" / "table.md"
    write([with_workers], out, x="topology", y="eval_accuracy_worst", labels=["ours=Our method"])
    rows = [line.split(" | ") for line in out.read_text().splitlines()[2:]]
    assert rows[0][1:] == ["complete", "ring |"]
    assert [row[0] for row in rows[2:]] == ["| parallel\\_sgd", "| Our method", "| gossip\\_sgd"]
    assert rows[4][1] == "**0.550 ± 0.071**"
    assert rows[2][1] == "0.150 ± 0.071"
    from_command = tmp_path / "command.md"
    options = ["--x", "topology", "--y", "eval_accuracy_worst", "--label", "ours=Our method"]
    call(capsys, "figure", str(with_workers), *options, "--out", str(from_command))
    assert from_command.read_text() == out.read_text()
    with pytest.raises(UserError, match="--panels: applies only to figures"):
        write([with_workers], out, x="topology", panels="topology")
    with pytest.raises(UserError, match="--x: there is no key 'step'"):
        write([with_workers], out, x="step")


def test_a_method_has_its_name_and_a_curve_in_each_panel(sweep):
    """Parallel SGD has no topology, so it is in both."""
    figure = decentral.figure(
        sweep, x="bytes", y="eval_accuracy", group="method", panels="topology"
    )
    found = said(figure)
    assert found.labels == ["parallel_sgd", "ours", "gossip_sgd"]  # the order of the sweep
    assert found.titles == ["complete", "ring"]
    assert [len(lines) for lines in found.lines] == [3, 3]
    np.testing.assert_allclose(found.lines[0][1], [[10, 0.35], [20, 0.45]])  # kB, mean over seeds


def test_the_user_chooses_curves_their_order_and_their_labels(sweep):
    figure = decentral.figure(
        sweep,
        only=["gossip*", "ours"],
        where=["topology=ring"],
        labels={"ours": "Our method", "eval_accuracy": "accuracy (%)"},
        size=(4, 2),
    )
    assert said(figure).labels == ["gossip_sgd", "Our method"]
    assert figure.axes[0].get_ylabel() == "accuracy (%)"
    assert figure.get_size_inches().tolist() == [4, 2]


def test_panels_are_in_the_users_order_with_the_methods_that_have_no_topology(sweep):
    where = [f"topology.name={name}" for name in ("ring", "complete", "null")]
    figure = decentral.figure(sweep, panels="topology", where=where)
    assert said(figure).titles == ["ring", "complete"]
    assert said(figure).labels == ["parallel_sgd", "ours", "gossip_sgd"]
    told = []
    decentral.figure(sweep, panels="topology", where=where[:2], say=told.append)
    assert "parallel_sgd: left out" in told[0]
    assert "--where topology.name=null" in told[0]


@pytest.mark.parametrize(("period", "warns"), [(8, True), (7, True), (1, False), (None, False)])
def test_a_column_that_depends_on_the_phase_of_the_period_is_named(quick, tmp_path, period, warns):
    own = {"eval_accuracy": 0.5, "eval_accuracy_worst": 0.4, "period": period}
    rows = [record(step, 1.0) | own for step in (20, 40)]
    write_run(tmp_path / "run", quick, rows)
    for column in "eval_accuracy", "eval_accuracy_worst", "consensus_distance":
        told = []
        decentral.figure(tmp_path, y=column, say=told.append)
        expected = [True] if warns and column != "eval_accuracy" else []
        assert [f"the value of {column} depends on where" in line for line in told] == expected


def test_an_axis_of_files_has_their_names_or_the_users_texts(quick, tmp_path):
    for name in "ab":
        graph = {"file": f"/data/{name}.gml"}
        write_run(tmp_path / name, quick, [record(9, 1.0)], topology=graph)
    figure = decentral.figure(tmp_path, x="topology.file", y="loss", labels={"b.gml": "Berlin"})
    assert [tick.get_text() for tick in figure.axes[0].get_xticklabels()] == ["a.gml", "Berlin"]


@pytest.mark.parametrize(
    ("files", "texts"),
    [
        (["/x/a.gml", "/y/b.gml"], ["a.gml", "b.gml"]),
        (["/x/a.gml", "/y/a.gml"], ["/x/a.gml", "/y/a.gml"]),
    ],
)
def test_panels_and_curves_of_files_have_their_names_if_these_differ(quick, tmp_path, files, texts):
    for number, file in enumerate(files):
        write_run(tmp_path / str(number), quick, [record(9, 1.0)], topology={"file": file})
    assert said(decentral.figure(tmp_path, y="loss", panels="topology.file")).titles == texts
    assert said(decentral.figure(tmp_path, y="loss", group="topology.file")).labels == texts
    named = decentral.figure(tmp_path, y="loss", panels="topology.file", labels={files[0]: "Bern"})
    assert said(named).titles == ["Bern", texts[1]]


def test_a_method_may_have_a_new_name_since_its_run(sweep):
    """The table of the sweep has it. Runs are chosen by the new name too."""
    rows = [f"points/{run.name},Ours" for run in (sweep / "points").glob("ours-ring-*")]
    (sweep / "table.csv").write_text("\n".join(["directory,method", *rows]))
    assert said(
        decentral.figure(sweep, only=["Ours", "gossip*"], group="method", where=["topology=ring"])
    ).labels == ["Ours", "gossip_sgd"]


def test_a_method_keeps_its_colour_and_dash(sweep, tmp_path):
    """In a figure of each topology, in one with fewer methods, and in the report."""
    alone = [said(decentral.figure(sweep, where=[f"topology={t}"])) for t in ("ring", "complete")]
    some = said(decentral.figure(sweep, group="method", where=["topology=ring"], only=["ours"]))
    together = said(decentral.figure(sweep, panels="topology")).curves
    for found in (*alone, some):
        assert {label: together[label] for label in found.labels} == found.curves
    assert len(set(map(str, together.values()))) == 3
    page = write_report([sweep], tmp_path / "out", where=["topology=ring"], figures=False)
    numbers = dict(re.findall(r'"label":"(\w+)","shown":true,"colour":(\d+)', page.read_text()))
    assert {label: COLOURS[int(number)] for label, number in numbers.items()} == {
        label: together[label][0] for label in ("ours", "gossip_sgd")
    }


def test_of_the_learning_rates_of_a_sweep_only_the_best_is_shown(quick, tmp_path):
    """Unless the user asks for them."""
    for lr in (0.1, 0.2):
        rows = [record(20, lr, eval_accuracy=0.5)]
        write_run(tmp_path / "points" / f"{lr}", quick, rows, optimizer__lr=lr)
    (tmp_path / "compare.yaml").write_text("compare: {pick: {keys: [optimizer.lr]}}")
    (tmp_path / "picked.yaml").write_text("picked: [{directories: ['0.2']}]")
    assert said(decentral.figure(tmp_path)).labels == ["quick, lr 0.2"]
    assert said(decentral.figure(tmp_path, labels={"quick": "Ours"})).labels == ["Ours"]
    every: Any = {"where": ["optimizer.lr=*"]}
    assert said(decentral.figure(tmp_path, **every)).labels == ["lr 0.1", "lr 0.2"]
    told = []
    write_report([tmp_path], tmp_path / "out", figures=False, say=told.append)
    write_report([tmp_path], tmp_path / "out", figures=False, say=told.append, **every)
    assert len(told) == 1
    assert "runs without the sweep's best optimizer.lr: 1;" in told[0]


def test_an_axis_may_be_a_key_of_the_configs(quick, tmp_path):
    """The last values are drawn. Parallel SGD has no period, so it is at all of them."""
    for period in (4, 16):
        rows = [record(10, 1.0, eval_accuracy=0.5), record(20, 1.0, eval_accuracy=period / 100)]
        algorithm = {"name": "local_sgd", "period": period}
        write_run(tmp_path / f"{period}", quick, rows, algorithm=algorithm, topology=None)
    parallel = {"algorithm": {"name": "parallel_sgd"}, "topology": None}
    write_run(tmp_path / "parallel", quick, [record(20, 1.0, eval_accuracy=0.9)], **parallel)
    figure = decentral.figure(tmp_path, x="algorithm.period")
    found = dict(zip(said(figure).labels, said(figure).lines[0], strict=True))
    np.testing.assert_allclose(found["local_sgd"], [[4, 0.04], [16, 0.16]])
    np.testing.assert_allclose(found["parallel_sgd"], [[4, 0.9], [16, 0.9]])
    steps = decentral.figure(tmp_path, x="algorithm.period", y="step", target="eval_accuracy=0.1")
    found = dict(zip(said(steps).labels, said(steps).lines[0], strict=True))
    np.testing.assert_allclose(found["local_sgd"], [[4, 10], [16, 10]])


def test_the_ticks_of_a_logarithmic_axis_are_formulas(sweep, tmp_path):
    """`10` has an exponent. Rounding errors of Parallel SGD are zero, so they are not drawn."""
    figure = decentral.figure(sweep, y="consensus_distance", panels="topology", log_y=True)
    figure.savefig(tmp_path / "a.svg")
    ticks = [tick for tick in figure.axes[0].get_yticklabels() if tick.get_text()]
    assert r"$\mathdefault{10^{-3}}$" in [tick.get_text() for tick in ticks]
    assert all(tick.get_parse_math() for tick in ticks)
    assert figure.axes[0].get_ylim()[0] > 1e-4
    assert said(figure).labels[0] == "parallel_sgd (0)"


def test_a_pdf_has_true_type_fonts(sweep, tmp_path):
    """Publishers refuse Type 3 fonts."""
    out = tmp_path / "new" / "a.pdf"
    with pytest.raises(SystemExit) as ended:
        main(["figure", str(sweep), "--x", "time", "--panels", "topology", "--out", str(out)])
    assert ended.value.code == 0
    content = out.read_bytes()
    assert b"/FontFile2" in content
    assert b"/Type3" not in content


def test_a_style_file_changes_the_figure(sweep, tmp_path):
    style = tmp_path / "mine.mplstyle"
    style.write_text("axes.labelsize: 13\n")
    labels = [decentral.figure(sweep, style=s).axes[0].xaxis.label for s in (None, style)]
    assert [label.get_fontsize() for label in labels] == [8, 13]


@pytest.mark.system
@pytest.mark.nightly
def test_a_report_draws_all_groups(quick, tmp_path):
    for number in range(11):
        rows = [record(10, 1.0), record(20, 0.5)]
        write_run(tmp_path / "runs" / f"{number}", quick, rows, optimizer__lr=(number + 1) / 100)
    write_report([tmp_path / "runs"], tmp_path / "out")
    drawn = (tmp_path / "out/figures/loss-step.svg").read_text()
    assert [n for n in range(11) if f"<!-- lr {(n + 1) / 100:g} -->" not in drawn] == []


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"x": "byte"}, "x: there is no key or column 'byte'; did you mean 'bytes'"),
        ({"y": "accuracy"}, "y: there is no column 'accuracy'; did you mean 'eval_accuracy'"),
        ({"group": "methods"}, "group: there is no key 'methods'; did you mean 'method'"),
        ({"panels": "topologie"}, "panels: there is no key 'topologie'; did you mean 'topology'"),
        ({"only": ["theirs"]}, "only: no run is called theirs; there are gossip_sgd, ours"),
        ({"where": ["topology=star"]}, "where: no run has topology=star; there are complete"),
        ({"group": "method"}, "group: the curve 'ours' would mix runs that differ in topology"),
        ({"labels": ["our=x"]}, "--label: must be TEXT=NEW, with a text of the figure: .*ours"),
        ({"size": "large"}, "size: must be column, page, or inches such as 5.5x2; got 'large'"),
        ({"style": "missing.mplstyle"}, "style: is neither a matplotlib style file"),
        ({"only": "theirs*"}, r"only: no run is called theirs\*"),
        ({"where": "topology=star"}, "where: no run has topology=star"),
        ({"labels": {"parallel_sgd": r"$\frac{a$"}}, r"--label: matplotlib cannot draw .*frac"),
        ({"y_limits": (1, 0)}, r"y_limits: must be two numbers, the lower one first; got \(1, 0"),
        ({"spread": "iqr"}, "spread: must be range, sd, workers, none; got 'iqr'"),
        ({"size": (3, 0.6)}, "size: leaves no room for the curves, because the legend has"),
        ({"target": "loss=1"}, "target: needs a key of the configs as `x`, such as workers"),
    ],
)
def test_wrong_options_are_refused(sweep, options, message):
    with pytest.raises(UserError, match=message):
        decentral.figure(sweep, **options)


def test_labels_are_in_the_order_of_their_numbers(quick, tmp_path):
    for lr in (0.1, 0.02, 1e-4, 0.01):
        write_run(tmp_path / f"{lr}", quick, [record(10, 1.0)], optimizer__lr=lr)
    labels = said(decentral.figure(tmp_path, y="loss")).labels
    assert labels == ["lr 0.0001", "lr 0.01", "lr 0.02", "lr 0.1"]


def test_a_result_that_is_finite_in_no_run_is_not_called_unknown(quick, tmp_path):
    write_run(tmp_path / "run", quick, [record(10, None), record(20, None)])
    with pytest.raises(UserError, match="y: no run has a finite loss"):
        decentral.figure(tmp_path, y="loss")


def test_every_built_in_method_has_a_look_of_its_own():
    assert set(looks.METHODS) == set(PRESETS)
    assert len(set(map(looks.look_of, PRESETS))) == len(PRESETS)


def test_only_one_colour_gives_a_grey_band():
    channels = [bytes.fromhex(colour[1:]) for colour in COLOURS]
    assert sum(max(rgb) - min(rgb) < 32 for rgb in channels) == 1


def test_a_custom_name_gives_up_a_colour_that_is_similar_to_another_method_s():
    def colour_beside(other):
        _, own = looks.choose([(other, ""), ("Local-SGD-with-recipe", "")])
        return looks.COLOURS[own.colour]

    red = "#cc3311"
    assert colour_beside("Parallel-SGD") == red  # which is blue
    assert colour_beside("Local-SGD") != red  # which is orange


@pytest.mark.parametrize(
    "methods",
    [
        ["D-PSGD", "Ours"],
        ["parallel_sgd", "post_local_sgd", "gossip_cta"],
        [*PRESETS][: len(COLOURS)],
        [f"method {n}" for n in range(len(COLOURS))],
    ],
)
def test_methods_have_different_colours_in_a_figure(methods):
    found = looks.choose([(method, "") for method in methods])
    assert len({look.colour for look in found}) == len(methods)


def test_up_to_84_curves_look_different():
    numbers = [str(n) for n in range(MAX_LOOKS)]
    assert len({*looks.choose([("ours", n) for n in numbers])}) == MAX_LOOKS == 84
    assert len({*looks.choose([(f"method {n}", "") for n in numbers])}) == MAX_LOOKS
    assert len({*looks.choose([(f"method {int(n) % 5}", n) for n in numbers])}) == MAX_LOOKS


LONG = ("Örtlich_gemittelt 50% $ " * 9)[:200]


@pytest.mark.parametrize(
    "labels",
    [
        [f"gossip_sgd, topology {n}" for n in range(9)],
        [f"lr {n}" for n in range(80)],
        [f"Gossip SGD with metropolis weights {n}" for n in range(4)],
        [LONG, "W" * 200, "$" * 200, "two\nlines"],
    ],
)
def test_a_legend_shows_all_labels_within_the_width(labels):
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.lines import Line2D

    from decentral.analysis.reports import plot

    figure = plot.StyledFigure(layout="constrained")
    renderer = FigureCanvasAgg(figure).get_renderer()
    handles = [Line2D([], [], label=plot.plain(label)) for label in labels]
    height = plot._add_legend(figure, [handles], plot.COLUMN)
    (legend,) = figure.legends
    box = legend.get_window_extent(renderer)
    assert box.width <= plot.COLUMN * figure.dpi
    assert box.height == height * figure.dpi
    shown = ["".join(text.get_text().split()) for text in legend.get_texts()]
    assert shown == ["".join(plot.plain(label).split()) for label in labels]


def test_panels_have_the_same_ranges(quick, tmp_path):
    for topology, factor in ("complete", 1), ("ring", 7):
        rows = [record(step, factor / step, bytes_sent=factor * step) for step in (10, 20)]
        write_run(tmp_path / topology, quick, rows, topology={"name": topology})
    left, right = decentral.figure(tmp_path, x="bytes", y="loss", panels="topology").axes
    assert left.get_xlim() == right.get_xlim() == (0, 140)
    assert left.get_ylim() == right.get_ylim()


def test_a_legend_has_the_curves_of_a_method_in_one_column(quick, tmp_path):
    periods = {"gossip_pga": (2, 4), "gt_pga": (2,), "local_sgd": (2, 4, 8), "slowmo": (2, 4)}
    for name, own in periods.items():
        for period in own:
            algorithm = {"name": name, "period": period}
            write_run(tmp_path / f"{name}{period}", quick, [record(10, 1.0)], algorithm=algorithm)
    figure = decentral.figure(tmp_path, y="loss", size="page", labels={"loss": "f"})
    figure.draw_without_rendering()
    assert figure.axes[0].get_ylabel() == "f"  # by the name of its column
    for name, own in periods.items():
        texts = [text for text in figure.legends[0].get_texts() if name in text.get_text()]
        assert len(texts) == len(own)
        assert len({round(text.get_window_extent().x0) for text in texts}) == 1
