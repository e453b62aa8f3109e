"""Write the charts and topologies of a report as PNG and SVG files."""

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

from rich.progress import track

from decentral.records.progress import SafeConsole, print_line
from decentral.records.run_directory import atomic
from decentral.reports.looks import looks_of
from decentral.reports.networks import Network
from decentral.reports.plot import Scale, StyledFigure, draw, mark_level
from decentral.results import transient
from decentral.results.columns import Axis
from decentral.results.conditions import Contest
from decentral.results.curves import Chart, Curve
from decentral.results.final_results import Results
from decentral.results.groups import by_method, picked_words
from decentral.topology.draw import draw as draw_network

LINES = 4  # progress lines, if stderr is not a terminal


def write(
    page: Path,
    results: Results,
    panels: Sequence[Contest],
    picked: Collection[str],
    charts: Sequence[Chart],
    axes: Sequence[Axis],
    networks: Sequence[Network],
) -> None:
    """Write the figures of the report `page` to the folder `figures` beside it, and show progress.

    The files are named COLUMN-AXIS for charts and topology-N for topologies. Each chart has the
    given `panels`, and its legend names the values of the `picked` keys.
    """
    figures: dict[str, Callable[[], StyledFigure]] = {}
    drawn = {row for _, rows in panels for row in rows}
    for chart, axis in product(charts, axes):
        if curves := [c for c in chart.curves if c.group in drawn and axis.name in c.x]:
            column = re.sub(r"[^\w]", "-", chart.column)[:80]
            figures[f"{column}-{axis.name}"] = partial(
                _chart, replace(chart, curves=curves), axis, results, panels, picked
            )
    for number, network in enumerate(networks, 1):
        figures[f"topology-{number}"] = partial(_topology, network)
    folder = page.with_name("figures")
    folder.mkdir(exist_ok=True)
    console = SafeConsole(stderr=True)
    print_line(console, f"{page} is ready; drawing {len(figures)} figures")
    names = [*figures]
    if console.is_terminal:
        names = track(names, "figures", console=console, transient=True)
    for count, name in enumerate(names, 1):
        figure = figures[name]()
        for suffix in ("png", "svg"):
            with atomic(folder / f"{name}.{suffix}") as file:
                figure.savefig(file, format=suffix)
            figure.set_layout_engine("none")  # the layout takes half the time: do it once
        if not console.is_terminal and count % -(-len(figures) // LINES) == 0:
            print_line(console, f"{count}/{len(figures)} figures")


def _chart(
    chart: Chart, axis: Axis, results: Results, panels: Sequence[Contest], picked: Collection[str]
) -> StyledFigure:
    """Draw a chart against the horizontal `axis`. All panels share one legend."""
    groups, variants = results.groups, results.variants
    curves = [
        [
            replace(c, group=variants.index(variants[c.group]))
            for c in chart.curves
            if c.group in rows
        ]
        for _, rows in panels
    ]
    legends = []
    for group, variant in zip(groups, variants, strict=True):
        configs = [groups[r].config for _, rows in panels for r in rows if variants[r] == variant]
        values = picked_words(configs, picked, group.method) if group.picked else ()
        legends.append(", ".join([variant, *values]))
    y_axis = Axis(chart.column, chart.column, chart.title, "number")
    figure = draw(
        [panel.name for panel in panels],
        curves,
        legends,
        looks_of(results),
        Scale(axis),
        Scale(y_axis, chart.log, limits=_limits(chart.curves)),
        kind="steps" if chart.steps else "line",
        together=by_method(groups),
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
