"""Figures with matplotlib, for reports and for papers."""

import re
import textwrap
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, product
from pathlib import Path
from typing import Any, Literal

import matplotlib
import numpy as np
from matplotlib import cbook
from matplotlib import style as styles
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.legend import Legend
from matplotlib.lines import Line2D
from matplotlib.text import Text

from decentral.errors import UserError
from decentral.records.run_directory import atomic
from decentral.tools.report.columns import Axis
from decentral.tools.report.curves import Chart, Curve
from decentral.tools.report.groups import Group, by_method
from decentral.tools.report.looks import COLOURS, DASHES, Look
from decentral.tools.report.networks import Network
from decentral.tools.report.tables import LATEX
from decentral.tools.units import scale
from decentral.topology.draw import draw as draw_network

STYLE = Path(__file__).with_name("paper.mplstyle")
COLUMN, PAGE = 3.25, 6.75  # inches: a column of a paper, and two with the gap between them
LOWEST = 0.5  # inches of a panel with its axis
PANEL = 0.72  # height of a panel, as a part of its width
SIDE = 0.07  # between points at the same name, as a part of the distance to the next
LONGEST_BLOCK = 6  # curves of one method that a legend keeps in one column
MARKERS = "osD^vP"  # instead of the dashes, where there are no lines
EDGE, LINK = "#8a92a0", "#9aa3b2"
WITHOUT_DATE = {"pdf": {"CreationDate": None}, "svg": {"Date": None}}  # always the same file

Kind = Literal["line", "steps", "points", "names"]
Style = Sequence[str | Path]  # names or files of matplotlib; a later one changes an earlier one


class StyledFigure(Figure):
    """A figure that `savefig` writes in the style in which it was drawn."""

    style: Style = ()

    def savefig(self, fname: Any, **options: Any) -> None:
        kind = options.get("format") or str(fname).rpartition(".")[2].lower()
        with styles.context(self.style):  # pyright: ignore
            super().savefig(fname, **{"metadata": WITHOUT_DATE.get(kind), **options})


@dataclass(frozen=True)
class Scale:
    """An axis of a figure: what it shows, and how.

    ticks   what is written at which value, if matplotlib should not choose
    limits  its ends, if they should not fit the curves
    """

    axis: Axis
    log: bool = False
    ticks: Mapping[float, str] | None = None
    limits: tuple[float, float] | None = None


def with_style(style: str | Path | None) -> Style:
    """decentral's style, changed by another one. Raises UserError if that cannot be read."""
    if style is None:
        return (STYLE,)
    try:
        with styles.context(style):  # pyright: ignore
            return STYLE, style
    except (OSError, ValueError) as error:
        allowed = ", ".join(styles.available)
        raise UserError(
            f"is no file with a matplotlib style, nor one of {allowed}; {error}", "--style"
        ) from None


def plain(text: str) -> str:
    """Text that matplotlib shows as it is, and not as a formula. Call it in the figure's style."""
    if matplotlib.rcParams["text.usetex"]:
        return text.translate(LATEX)
    return text.replace("$", r"\$")


def draw(
    titles: Sequence[str],
    panels: Sequence[Sequence[Curve]],
    labels: Sequence[str],
    looks: Sequence[Look],
    x: Scale,
    y: Scale,
    *,
    text: Callable[[str], str] = plain,
    kind: Kind = "line",
    size: tuple[float, float | None] = (COLUMN, None),
    style: Style = (STYLE,),
    together: Sequence[Sequence[int]] | None = None,
) -> StyledFigure:
    """A figure with curves in one panel or more, which share both axes.

    titles         of the panels
    labels, looks  of the curves, by `Curve.group`
    kind           with `steps`, a value holds until the next one; `points` have bars for the range,
                   and no line between them if the horizontal axis has `names`
    text           makes what matplotlib reads from each text in the figure
    size           inches; without a height, it fits the panels and the legend
    together       the curves of each method, which stand together in the legend
    """
    width, height = size
    across = min(len(panels), 4 if width > 1.5 * COLUMN else 2)
    down = -(-len(panels) // across)
    every = [curve for curves in panels for curve in curves]
    x_factor, x_unit = _unit(x.axis, [curve.x[x.axis.name] for curve in every])
    y_factor, y_unit = _unit(y.axis, [curve.mean for curve in every])
    with styles.context(style):  # pyright: ignore
        figure = StyledFigure(layout="constrained")
        figure.style = style
        x_title, y_title = text(x.axis.title) + x_unit, text(y.axis.title) + y_unit
        areas = figure.subplots(down, across, sharex=True, sharey=True, squeeze=False).flat
        for title, curves, area in zip(titles, panels, areas, strict=False):
            area.set_title(text(title) if title else "")
            for number, curve in enumerate(curves):
                along = curve.x[x.axis.name] / x_factor
                if kind == "names":  # side by side
                    along = along + SIDE * (number - (len(curves) - 1) / 2)
                _add(area, curve, along, y_factor, _line_style(looks[curve.group], kind), kind)
        for area in areas[: len(panels)]:  # after all curves, because a limit ends the scaling
            _set_axes(area, x, y, x_factor, y_factor, text)
            area.tick_params(labelbottom=True)
        for area in areas[len(panels) :]:
            area.remove()
        if len(panels) == 1:
            areas[0].set(xlabel=x_title, ylabel=y_title)
        else:
            size = matplotlib.rcParams["axes.labelsize"]
            figure.supxlabel(x_title, fontsize=size)
            figure.supylabel(y_title, fontsize=size)
        handles = {}
        for group in sorted({curve.group for curve in every}):
            means = [curve.mean for curve in every if curve.group == group]
            is_zero = y.log and not any((mean > 0).any() for mean in means)
            label = text(labels[group]) + (" (0)" if is_zero else "")
            handles[group] = Line2D([], [], label=label, **_line_style(looks[group], kind))
        blocks = [[handles[g] for g in own if g in handles] for own in together or [[*handles]]]
        legend = _add_legend(figure, [block for block in blocks if block], width)
        if height is not None and height < legend + LOWEST * down:
            raise UserError(
                f"leaves no room for the curves, because the legend has {legend:.1f} inches; choose"
                " a larger height, or fewer curves with --only or --where",
                "--size",
            )
        figure.set_size_inches(width, height or down * PANEL * width / across + legend)
    return figure


def _unit(axis: Axis, values: Sequence[np.ndarray]) -> tuple[float, str]:
    """What to divide the values by, and the unit that they then have, for the title."""
    factor, unit = scale(max(float(own.max()) for own in values), axis.unit)
    return factor, f" ({unit})" if unit else ""


def _line_style(look: Look, kind: Kind) -> dict[str, Any]:
    colour, dashes = COLOURS[look.colour], DASHES[look.dash] or (None, None)
    if kind == "names":
        return {"color": colour, "marker": MARKERS[look.dash], "linestyle": "none"}
    return {"color": colour, "dashes": dashes, "marker": "o" if kind == "points" else None}


def _add(
    area: Axes, curve: Curve, x: np.ndarray, factor: float, look: dict[str, Any], kind: Kind
) -> None:
    mean, low, high = (values / factor for values in (curve.mean, curve.low, curve.high))
    if kind in ("points", "names"):
        area.errorbar(x, mean, yerr=[mean - low, high - mean], elinewidth=0.8, **look)
        return
    if len(x) == 1:
        look = look | {"marker": "o"}
    area.plot(x, mean, drawstyle="steps-post" if kind == "steps" else "default", **look)
    step = "post" if kind == "steps" else None
    area.fill_between(x, low, high, color=look["color"], alpha=0.15, lw=0, step=step)


def _set_axes(
    area: Axes, x: Scale, y: Scale, x_factor: float, y_factor: float, text: Callable[[str], str]
) -> None:
    if x.log:
        area.set_xscale("log", nonpositive="mask")
    elif x.ticks is None:
        area.margins(x=0)
        area.set_xlim(left=0)
    if x.ticks is not None:  # those of a key
        area.set_xticks([value / x_factor for value in x.ticks], list(map(text, x.ticks.values())))
        area.minorticks_off()
    if y.log:
        area.set_yscale("log", nonpositive="mask")
    if y.limits is not None:
        area.set_ylim(y.limits[0] / y_factor, y.limits[1] / y_factor)


def _columns(blocks: Sequence[Sequence[Line2D]], rows: int) -> list[list[Line2D]]:
    """The columns of a legend with so many rows. A block that fits into one is not divided."""
    columns: list[list[Line2D]] = [[]]
    for block in blocks:
        for place, handle in enumerate(block):
            is_pushed_out = place == 0 and len(columns[-1]) + len(block) > rows >= len(block)
            if is_pushed_out or len(columns[-1]) == rows:
                columns.append([])
            columns[-1].append(handle)
    return columns


def _add_legend(figure: Figure, blocks: Sequence[Sequence[Line2D]], width: float) -> float:
    """Put a legend above the panels, in as few rows as fit the width. Returns its height.

    blocks: the curves of each method. With several methods, a column has room for all of one.
    """
    renderer, room = FigureCanvasAgg(figure).get_renderer(), width * figure.dpi
    least = min(max(map(len, blocks)), LONGEST_BLOCK) if len(blocks) > 1 else 1

    def add(columns: list[list[Line2D]]) -> Legend:
        rows, empty = max(map(len, columns)), Line2D([], [], label=" ", linestyle="none")
        handles = [*chain(*([*column, *[empty] * (rows - len(column))] for column in columns))]
        if least == 1:  # any division will do, so matplotlib may choose it
            handles = [*chain(*columns)]
        return figure.legend(handles=handles, loc="outside upper center", ncols=len(columns))

    def width_of(columns: list[list[Line2D]]) -> float:
        legend = add(columns)
        legend.remove()
        return legend.get_window_extent(renderer).width

    # The fewest rows for each number of columns: with more, some places would be empty.
    every = [_columns(blocks, rows) for rows in range(sum(map(len, blocks)), least - 1, -1)]
    columns = [*{len(each): each for each in every}.values()]
    fitting = bisect_right(columns, room, key=width_of)
    legend = add(columns[max(0, fitting - 1)])
    if not fitting:
        texts = legend.get_texts()
        widest = max(text.get_window_extent(renderer).width for text in texts)
        beside = legend.get_window_extent(renderer).width - widest
        for text in texts:
            _break_lines(text, room - beside, renderer)
    return legend.get_window_extent(renderer).height / figure.dpi


def _break_lines(text: Text, room: float, renderer: Any) -> None:
    """Break the lines of a text that are wider than `room` pixels, but not those with a formula."""
    lines = []
    for line in text.get_text().split("\n"):
        text.set_text(line)
        width = text.get_window_extent(renderer).width
        if width <= room or cbook.is_math_text(line):
            lines.append(line)
        else:
            letters = max(1, int(0.9 * len(line) * room / width))  # some lines have wider letters
            lines += textwrap.wrap(line, letters)
    text.set_text("\n".join(lines).replace("\\\n$", "\n\\$"))  # \$ is one letter


def _limits(curves: Sequence[Curve]) -> tuple[float, float] | None:
    """Return a vertical range from the curves' lowest floor, or None to show all values."""
    floors = [curve.floor for curve in curves if curve.floor is not None]
    top = max(float(curve.high.max()) for curve in curves)
    if not floors or min(floors) == top:
        return None
    margin = 0.05 * (top - min(floors))
    return min(floors) - margin, top + margin


def write(
    folder: Path,
    groups: Sequence[Group],
    charts: Sequence[Chart],
    axes: Sequence[Axis],
    networks: Sequence[Network],
) -> None:
    """Write the figures of a report: COLUMN-AXIS.png and .svg for each chart, and topology-N.*.

    groups: the first ones, whose curves are drawn.
    """
    folder.mkdir(parents=True, exist_ok=True)

    def save(figure: StyledFigure, name: str) -> None:
        for suffix in ("png", "svg"):
            with atomic(folder / f"{name}.{suffix}") as file:
                figure.savefig(file, format=suffix)
            figure.set_layout_engine("none")  # the layout takes half the time: do it once

    labels, looks = [group.label for group in groups], [group.look for group in groups]
    methods = by_method(groups)
    for chart, axis in product(charts, axes):
        known = [curve for curve in chart.curves if curve.group < len(groups)]
        curves = [curve for curve in known if axis.name in curve.x]
        if curves:
            y_axis = Axis(chart.column, chart.column, chart.title, "number")
            y = Scale(y_axis, chart.log, limits=_limits(curves))
            kind = "steps" if chart.steps else "line"
            figure = draw(
                [""], [curves], labels, looks, Scale(axis), y, kind=kind, together=methods
            )
            column = re.sub(r"[^\w]", "-", chart.column)[:80]
            save(figure, f"{column}-{axis.name}")
    for number, network in enumerate(networks, 1):
        figure = StyledFigure(layout="constrained")
        draw_network(figure, [network.picture])
        save(figure, f"topology-{number}")
