"""What notebooks show of runs and results, and the example notebook."""

import re
from xml.etree import ElementTree

import pytest

import decentral
from decentral.records import notebook
from tests.helpers.pages import ROOT

EXAMPLE = ROOT / "examples" / "notebook.ipynb"


@pytest.fixture(scope="module")
def cells():
    """The cells of the example after a run: source, and outputs by type."""
    nbformat = pytest.importorskip("nbformat", reason="needs pip install nbclient ipykernel")
    nbclient = pytest.importorskip("nbclient", reason="needs pip install nbclient ipykernel")
    pytest.importorskip("ipykernel", reason="needs pip install nbclient ipykernel")
    example = nbformat.read(EXAMPLE, as_version=4)
    assert not any(cell.get("outputs") for cell in example.cells), "clear the outputs first"
    nbclient.NotebookClient(example, timeout=240, kernel_name="python3").execute()
    shown = {}
    for cell in example.cells:
        outputs = [output.get("data", {}) for output in cell.get("outputs", [])]
        shown[cell.source] = {kind: data for output in outputs for kind, data in output.items()}
    return shown


@pytest.mark.nightly
def test_the_example_shows_progress_a_table_with_a_curve_and_a_figure(cells):
    progress = cells["result = decentral.run(config)"]
    assert '<progress value="200" max="200">' in progress["text/html"]
    assert "step 200/200" in progress["text/plain"]
    result = cells["result"]["text/html"]
    assert "<table>" in result
    assert "<svg" in result
    assert len(result) < 10_000
    assert any("image/png" in outputs for outputs in cells.values())


class Shown(notebook.Picture):
    """What a notebook was told to show, in order."""

    def __init__(self):
        self.texts, self.html = [], []

    def show(self, html, text):
        self.texts.append(text)
        self.html.append(html)


@pytest.mark.slow
def test_a_run_shows_its_steps_evaluations_and_loss(quick, monkeypatch):
    shown = Shown()
    monkeypatch.setattr(notebook, "Picture", lambda: shown)
    monkeypatch.setattr(notebook, "REDRAW_S", 0)
    decentral.run(quick, watcher=notebook.Notebook())
    told = [text.split("  ")[0] for text in shown.texts]
    assert told[0] == "starting"
    assert told[told.index("evaluating") + 1] == "step 12/24"
    assert told[-1] == "step 24/24"
    curves = [html.count("<polyline") for html in shown.html]
    assert curves[0] == 0
    assert max(curves) == 2  # training loss and test loss
    assert curves[-1] == 0  # the result shows them


@pytest.mark.slow
def test_a_result_is_short(quick):
    result = decentral.run(quick, steps=6)
    assert re.search(r"^quick: gossip_pga, done\n  steps: 6\n  loss: \d", repr(result))
    assert len(repr(result)) < 500
    assert len(result._repr_html_()) < 5000


def records(losses):
    return [{"step": step, "loss": loss} for step, loss in losses]


def chart(losses):
    """The points of each line of a chart, and the texts of its left axis."""
    root = ElementTree.fromstring(notebook.loss_chart(records(losses)))
    lines = [
        [tuple(map(float, point.split(","))) for point in line.attrib["points"].split()]
        for line in root.iter("polyline")
    ]
    axis = [text.text for text in root.iter("text") if text.attrib["text-anchor"] == "end"]
    return lines, axis


def test_a_chart_spans_its_box_and_turns_logarithmic():
    left, right = notebook.LEFT, notebook.WIDTH - notebook.RIGHT
    top, bottom = notebook.TOP, notebook.HEIGHT - notebook.BOTTOM
    middle = (top + bottom) / 2
    lines, axis = chart([(0, 3), (5, 2), (10, 1)])
    assert lines == [[(left, top), ((left + right) / 2, middle), (right, bottom)]]
    assert axis == ["1", "1.5", "2", "2.5", "3"]
    lines, axis = chart([(0, 100), (5, 10), (10, 1)])
    assert [y for _, y in lines[0]] == [top, middle, bottom]
    assert axis == ["1", "10", "100"]


@pytest.mark.slow
def test_a_chart_leaves_out_what_is_not_finite_and_most_points_of_long_curves():
    lines, _ = chart([(0, 1), (1, float("nan")), (2, 2), (3, float("inf"))])
    assert len(lines[0]) == 2
    lines, _ = chart([(step, step) for step in range(100_000)])
    assert len(lines[0]) == notebook.MAX_POINTS
    assert notebook.loss_chart(records([(1, 2)])) == ""
    assert notebook.loss_chart([]) == ""
