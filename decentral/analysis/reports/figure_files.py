"""Write the charts and topologies of a report as PNG and SVG files."""

import io
from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import BrokenExecutor
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import matplotlib
from joblib import Parallel, delayed
from rich.progress import track

from decentral.analysis.reports.looks import Look, looks_of
from decentral.analysis.reports.networks import Network
from decentral.analysis.reports.plot import Scale, StyledFigure, draw, mark_level
from decentral.analysis.results import transient
from decentral.analysis.results.columns import Axis
from decentral.analysis.results.conditions import Contest
from decentral.analysis.results.curves import Chart, Curve
from decentral.analysis.results.final_results import Results
from decentral.analysis.results.groups import by_method, picked_words
from decentral.records.progress import SafeConsole, print_line
from decentral.records.run_directory import write_atomically
from decentral.topology.draw import draw as draw_network
from decentral.utils.environment import with_variables
from decentral.utils.quoting import file_name
from decentral.utils.resources import allowed_cores

LINES = 4  # progress lines, if stderr is not a terminal
MIN_FIGURES_PER_CORE = 6  # starting a process takes as long as drawing a few figures


class Layout(NamedTuple):
    """What all charts of a report share. `entries` maps each group to that of its legend entry."""

    panels: Sequence[Contest]
    entries: list[int]
    legends: list[str]
    looks: list[Look]
    methods: list[list[int]]


def write(
    page: Path,
    results: Results,
    panels: Sequence[Contest],
    charts: Sequence[Chart],
    axes: Sequence[Axis],
    networks: Sequence[Network],
) -> None:
    """Write the figures of the report `page` to the folder `figures` beside it, and show progress.

    The files are named COLUMN-AXIS for charts and topology-N for topologies. Each chart has the
    given `panels`.
    """
    figures: dict[str, Callable[[], StyledFigure]] = {}
    layout = _layout(results, panels)
    drawn = {row for _, rows in panels for row in rows}
    for chart, axis in product(charts, axes):
        if curves := [c for c in chart.curves if c.group in drawn and axis.name in c.x]:
            figures[f"{file_name(chart.column)}-{axis.name}"] = partial(
                _chart, replace(chart, curves=curves), axis, layout
            )
    for number, network in enumerate(networks, 1):
        figures[f"topology-{number}"] = partial(_topology, network)
    folder = page.with_name("figures")
    folder.mkdir(exist_ok=True)
    console = SafeConsole(stderr=True)
    print_line(console, f"{page} is ready; drawing {len(figures)} figures")
    with closing(_rendered(figures)) as rendered:
        if console.is_terminal:
            rendered = track(rendered, "figures", len(figures), console=console, transient=True)
        for count, files in enumerate(rendered, 1):
            for name, content in files.items():
                write_atomically(folder / name, content)
            if not console.is_terminal and count % -(-len(figures) // LINES) == 0:
                print_line(console, f"{count}/{len(figures)} figures")


def _rendered(
    figures: Mapping[str, Callable[[], StyledFigure]],
) -> Generator[dict[str, bytes]]:
    """Yield the files of each figure, drawn on all cores. If a process dies, draw the rest here."""
    # Other processes lack the settings that the caller has changed.
    settings = {key: matplotlib.rcParams[key] for key in matplotlib.rcParams if key != "backend"}
    waiting = dict(figures)
    processes = min(allowed_cores(), len(figures) // MIN_FIGURES_PER_CORE)
    # Without PYTHONSAFEPATH, joblib's processes would import modules from the working directory,
    # which may be someone else's run.
    if processes > 1:
        parallel = Parallel(processes, backend="loky", return_as="generator_unordered")
        with suppress(BrokenExecutor, OSError), with_variables({"PYTHONSAFEPATH": "1"}):
            drawn: Any = parallel(delayed(_files)(settings, *job) for job in figures.items())
            for name, files in drawn:
                del waiting[name]
                yield files
    for job in waiting.items():
        yield _files(settings, *job)[1]


def _files(
    settings: dict[Any, Any], name: str, make_figure: Callable[[], StyledFigure]
) -> tuple[str, dict[str, bytes]]:
    """Draw a figure with matplotlib's `settings`. Return its `name`, and its files by name."""
    files = {}
    with matplotlib.rc_context(settings):
        figure = make_figure()
        for suffix in ("png", "svg"):
            content = io.BytesIO()
            figure.savefig(content, format=suffix)
            files[f"{name}.{suffix}"] = content.getvalue()
            figure.set_layout_engine("none")  # the layout takes half the time: do it once
    return name, files


def _layout(results: Results, panels: Sequence[Contest]) -> Layout:
    """Give the groups that differ only in their panel one legend entry, with all picked values."""
    groups, variants = results.groups, results.variants
    legends = []
    for group, variant in zip(groups, variants, strict=True):
        configs = [groups[r].config for _, rows in panels for r in rows if variants[r] == variant]
        values = picked_words(configs, results.picked, group.method) if group.picked else ()
        legends.append(", ".join([variant, *values]))
    entries = [variants.index(variant) for variant in variants]
    return Layout(panels, entries, legends, looks_of(results), by_method(groups))


def _chart(chart: Chart, axis: Axis, layout: Layout) -> StyledFigure:
    """Draw a chart against the horizontal `axis`. All panels share one legend."""
    curves = [
        [replace(c, group=layout.entries[c.group]) for c in chart.curves if c.group in rows]
        for _, rows in layout.panels
    ]
    title = chart.title
    limits = _limits(chart.curves)
    if limits and any(c.mean.min() < limits[0] or c.mean.max() > limits[1] for c in chart.curves):
        title += "\n(early values are cut off)"
    y_axis = Axis(chart.column, chart.column, title, "number")
    figure = draw(
        [panel.name for panel in layout.panels],
        curves,
        layout.legends,
        layout.looks,
        Scale(axis),
        Scale(y_axis, chart.log, limits=limits),
        kind="steps" if chart.steps else "line",
        together=layout.methods,
    )
    if chart.column == transient.NAME:
        for area in figure.axes:
            mark_level(area, 1, transient.FACTOR, "Parallel SGD")
    return figure


def _topology(network: Network) -> StyledFigure:
    figure = StyledFigure(layout="constrained")
    draw_network(figure, [network.picture])
    return figure


def _limits(curves: Sequence[Curve]) -> tuple[float, float] | None:
    """Return y limits from `Curve.floor` and `Curve.ceiling`, or None to show all values."""
    if all(curve.floor is None and curve.ceiling is None for curve in curves):
        return None
    low = min(float(c.low.min()) if c.floor is None else c.floor for c in curves)
    high = max(float(c.high.max()) if c.ceiling is None else c.ceiling for c in curves)
    margin = 0.05 * (high - low)
    return (low - margin, high + margin) if margin else None
