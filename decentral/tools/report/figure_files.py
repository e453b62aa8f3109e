"""Write the charts and topologies of a report as PNG and SVG files."""

import re
from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from pathlib import Path

from rich.progress import track

from decentral.records.progress import SafeConsole, print_line
from decentral.records.run_directory import atomic
from decentral.tools.report.columns import Axis
from decentral.tools.report.curves import Chart, Curve
from decentral.tools.report.groups import Group, by_method
from decentral.tools.report.networks import Network
from decentral.tools.report.plot import Scale, StyledFigure, draw
from decentral.topology.draw import draw as draw_network

LINES = 4  # progress lines, if stderr is not a terminal


def write(
    page: Path,
    groups: Sequence[Group],
    charts: Sequence[Chart],
    axes: Sequence[Axis],
    networks: Sequence[Network],
) -> None:
    """Write the figures of the report `page` to the folder `figures` beside it, and show progress.

    The files are named COLUMN-AXIS for charts and topology-N for topologies. `groups` may be only
    the first groups of the report; the curves of the remaining groups are omitted.
    """
    figures: dict[str, Callable[[], StyledFigure]] = {}
    for chart, axis in product(charts, axes):
        curves = [c for c in chart.curves if c.group < len(groups) and axis.name in c.x]
        if curves:
            column = re.sub(r"[^\w]", "-", chart.column)[:80]
            figures[f"{column}-{axis.name}"] = partial(_chart, chart, curves, axis, groups)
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
    chart: Chart, curves: Sequence[Curve], axis: Axis, groups: Sequence[Group]
) -> StyledFigure:
    """Draw the `curves` of a chart against the horizontal `axis`."""
    y_axis = Axis(chart.column, chart.column, chart.title, "number")
    return draw(
        [""],
        [curves],
        [group.legend for group in groups],
        [group.look for group in groups],
        Scale(axis),
        Scale(y_axis, chart.log, limits=_limits(curves)),
        kind="steps" if chart.steps else "line",
        together=by_method(groups),
    )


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
