"""Draw figures for reports and papers with matplotlib."""

import textwrap
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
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

from decentral.analysis.reports.looks import COLOURS, DASHES, Look
from decentral.analysis.results.columns import Axis
from decentral.analysis.results.curves import LOG_RATIO, Curve
from decentral.config.paths import expand_home
from decentral.errors import UserError
from decentral.utils.quoting import latex_text
from decentral.utils.units import scale

STYLE = Path(__file__).with_name("paper.mplstyle")
COLUMN, PAGE = 3.25, 6.75  # widths in inches of one column of a paper, and of two with their gap
MIN_PANEL_INCHES = 0.5  # including the panel's axis
PANEL_ASPECT = 0.72  # height of a panel divided by its width
POINT_OFFSET = 0.07  # offset between points of one category, as a fraction of the category spacing
MAX_LEGEND_BLOCK = 6  # curves of one method that a legend keeps in one column
MAX_LEGEND_SHARE = 1 / 3  # of the height of a figure whose size the user has not chosen
MAX_TITLE_CHARS = 42  # per line of the vertical axis
TITLE_CHARS_PER_INCH = 16  # in the title of a panel
TITLE_LINE_INCHES = 0.15
MARKERS = "osD^vP"  # one for each dash pattern
MARKED_HANDLE = 5.0  # length of a legend's line, in font sizes, that shows dashes beside a marker
LINK = "#9aa3b2"
WITHOUT_DATE = {"pdf": {"CreationDate": None}, "svg": {"Date": None}}  # for reproducible files

Kind = Literal["line", "steps", "points", "dots", "names"]
Style = Sequence[str | Path]  # matplotlib style names or files; later entries override earlier ones


class StyledFigure(Figure):
    """A figure whose `savefig` applies the style that the figure was drawn with."""

    style: Style = ()

    def savefig(self, fname: Any, **options: Any) -> None:
        """Save the figure with the style that it was drawn in, and without a creation date."""
        kind = options.get("format") or str(fname).rpartition(".")[2].lower()
        with styles.context(self.style):  # pyright: ignore
            super().savefig(fname, **{"metadata": WITHOUT_DATE.get(kind), **options})


@dataclass(frozen=True)
class Scale:
    """The content and scaling of one axis of a figure.

    Attributes:
        axis: The quantity on the axis.
        log: Whether the axis is logarithmic.
        ticks: Tick labels by position. None lets matplotlib choose.
        limits: Lower and upper limit. None fits the axis to the curves.
    """

    axis: Axis
    log: bool = False
    ticks: Mapping[float, str] | None = None
    limits: tuple[float, float] | None = None


def with_style(style: str | Path | None) -> Style:
    """Return decentral's style with `style` on top. Raise UserError if `style` is unreadable."""
    if style is None:
        return (STYLE,)
    style = expand_home(style) if str(style).startswith("~") else style  # or it may be a name
    try:
        with styles.context(style):  # pyright: ignore
            return STYLE, style
    except (OSError, ValueError) as error:
        allowed = ", ".join(styles.available)
        raise UserError(
            f"is neither a matplotlib style file nor one of {allowed}; {error}", "--style"
        ) from None


def plain(text: str) -> str:
    """Escape `text` so that matplotlib does not parse it as a formula.

    Call this inside the figure's style context, because the escaping depends on `text.usetex`.
    """
    if matplotlib.rcParams["text.usetex"]:
        return "\n".join(map(latex_text, text.split("\n")))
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
    kind: Kind,
    size: tuple[float, float | None] | None = None,
    style: Style = (STYLE,),
    together: Sequence[Sequence[int]],
) -> StyledFigure:
    """Draw curves in one or more panels that share both axes.

    Args:
        titles: The title of each panel.
        panels: The curves of each panel.
        labels: Legend labels, indexed by `Curve.group`.
        looks: Line styles, indexed by `Curve.group`.
        x: The horizontal axis.
        y: The vertical axis.
        text: Converts each text of the figure before it is passed to matplotlib.
        kind: `line` for lines with bands, `steps` for step functions, `points` for connected points
            with error bars, `dots` for unconnected ones, or `names` for unconnected points side by
            side on a categorical axis. Lines of a single point are drawn as unconnected points.
        size: Width and height in inches. A height of None fits the panels and the legend. The
            default is a column, or a page if there are several panels or the legend is too tall.
        style: The matplotlib styles to apply.
        together: The curve indices of each method, which are kept together in the legend.
    """
    width, height = size or (COLUMN if len(panels) == 1 else PAGE, None)
    num_columns = min(len(panels), 4 if width > 1.5 * COLUMN else 2)
    num_rows = -(-len(panels) // num_columns)
    num_columns = -(-len(panels) // num_rows)
    all_curves = [curve for curves in panels for curve in curves]
    x_factor, x_unit = _unit(x.axis, [curve.x[x.axis.name] for curve in all_curves])
    if kind == "line" and all(len(curve.mean) == 1 for curve in all_curves):
        kind = "dots"  # a single evaluation
        if len(places := {float(curve.x[x.axis.name][0]) for curve in all_curves}) == 1:
            place = places.pop()
            kind, x = "names", Scale(x.axis, ticks={place: f"{place / x_factor:.4g}"})
    y_factor, y_unit = _unit(y.axis, [curve.mean for curve in all_curves])
    with styles.context(style):  # pyright: ignore
        figure = StyledFigure(layout="constrained")
        figure.style = style
        x_title, y_title = text(x.axis.title) + x_unit, text(y.axis.title) + y_unit
        if y_title.startswith(y.axis.title):  # the user has not replaced it
            y_title = textwrap.fill(y_title, MAX_TITLE_CHARS, break_long_words=False)
        areas = figure.subplots(num_rows, num_columns, sharex=True, sharey=True, squeeze=False).flat
        titles = _panel_titles(titles, text, width / num_columns)
        for title, curves, area in zip(titles, panels, areas, strict=False):
            area.set_title(title)
            for number, curve in enumerate(curves):
                along = curve.x[x.axis.name] / x_factor
                if kind == "names":  # side by side
                    along = along + POINT_OFFSET * (number - (len(curves) - 1) / 2)
                _plot_curve(
                    area, curve, along, y_factor, _line_style(looks[curve.group], kind), kind
                )
        for area in areas[: len(panels)]:  # last, because setting a limit disables autoscaling
            _set_axes(area, x, y, x_factor, y_factor, text)
            if kind == "dots" and not x.log:  # the last point would be cut in half
                area.set_xlim(right=1.05 * area.get_xlim()[1])
            area.tick_params(labelbottom=True)
        for area in areas[len(panels) :]:
            area.remove()
        if len(panels) == 1:
            areas[0].set(xlabel=x_title, ylabel=y_title)
        else:
            points = matplotlib.rcParams["axes.labelsize"]
            figure.supxlabel(x_title, fontsize=points)
            figure.supylabel(y_title, fontsize=points, multialignment="center")
        handles = {}
        for group in sorted({curve.group for curve in all_curves}):
            means = [curve.mean for curve in all_curves if curve.group == group]
            is_zero = y.log and not any((mean > 0).any() for mean in means)
            label = text(labels[group]) + (" (0)" if is_zero else "")
            handles[group] = Line2D([], [], label=label, **_line_style(looks[group], kind))
        blocks = [[handles[g] for g in indices if g in handles] for indices in together]
        blocks = [block for block in blocks if block]
        legend = _add_legend(figure, blocks, width)
        panel_inches = num_rows * PANEL_ASPECT * width / num_columns
        if size is None and width < PAGE and legend > MAX_LEGEND_SHARE * (legend + panel_inches):
            figure.legends[0].remove()
            width, panel_inches = PAGE, PANEL_ASPECT * PAGE * 2 / 3
            legend = _add_legend(figure, blocks, width)
        if height is not None and height < legend + MIN_PANEL_INCHES * num_rows:
            raise UserError(
                f"leaves no room for the curves, because the legend has {legend:.1f} inches; choose"
                " a larger height, or fewer curves with --only or --where",
                "--size",
            )
        title_inches = num_rows * TITLE_LINE_INCHES * max(title.count("\n") for title in titles)
        figure.set_size_inches(width, height or panel_inches + title_inches + legend)
    return figure


def _panel_titles(titles: Sequence[str], text: Callable[[str], str], inches: float) -> list[str]:
    """Convert `titles` with `text`. If one is wider than `inches`, each setting gets a line."""
    is_wide = max(map(len, titles)) > TITLE_CHARS_PER_INCH * inches
    converted = []
    for title in titles:
        shown = text(title) if title else ""
        is_replaced = shown != plain(title)  # by the user
        converted.append(shown.replace(", ", ",\n") if is_wide and not is_replaced else shown)
    return converted


def mark_level(area: Axes, level: float, limit: float, label: str) -> None:
    """Draw a labelled reference line at `level` on a logarithmic axis, and shade up to `limit`."""
    with styles.context(STYLE):  # pyright: ignore
        area.axhspan(level, limit, color=LINK, alpha=0.3, lw=0, zorder=1)
        area.axhline(level, color=COLOURS[0], lw=0.8, zorder=1)
        where = area.get_yaxis_transform()
        area.annotate(
            label, (0, level), (3, -2), where, "offset points", color=COLOURS[0], va="top"
        )
    low, high = area.get_ylim()
    if high < LOG_RATIO * low:  # write 2 instead of 2 x 10^0
        area.yaxis.set_major_formatter("{x:g}")
        area.yaxis.set_minor_formatter("{x:g}")


def _unit(axis: Axis, values: Sequence[np.ndarray]) -> tuple[float, str]:
    """Return the divisor for the values of an axis, and the unit suffix for its title."""
    factor, unit = scale(max(float(array.max()) for array in values), axis.unit)
    return factor, f" ({unit})" if unit else ""


def _line_style(look: Look, kind: Kind) -> dict[str, Any]:
    colour, dashes = COLOURS[look.colour], DASHES[look.dash] or (None, None)
    if kind in ("names", "dots"):
        return {"color": colour, "marker": MARKERS[look.dash], "linestyle": "none"}
    marker = MARKERS[look.dash] if kind == "points" else None
    return {"color": colour, "dashes": dashes, "marker": marker}


def _plot_curve(
    area: Axes, curve: Curve, x: np.ndarray, factor: float, look: dict[str, Any], kind: Kind
) -> None:
    """Plot one curve on `area` at the coordinates `x`, with its band or error bars.

    The y values are divided by `factor`. `look` holds matplotlib style arguments. Lines and steps
    get a band, and points get error bars.
    """
    mean, low, high = (values / factor for values in (curve.mean, curve.low, curve.high))
    if len(x) == 1 or kind not in ("line", "steps"):
        look = look | {"marker": look["marker"] or "o"}
        spread = np.maximum([mean - low, high - mean], 0)  # a mean may be off by its rounding
        area.errorbar(x, mean, yerr=spread, elinewidth=0.8, **look)
        return
    area.plot(x, mean, drawstyle="steps-post" if kind == "steps" else "default", **look)
    step = "post" if kind == "steps" else None
    area.fill_between(x, low, high, color=look["color"], alpha=0.15, lw=0, step=step)
    if curve.mark is not None:
        area.plot(x[curve.mark], mean[curve.mark], "o", color=look["color"], markersize=5)


def _set_axes(
    area: Axes, x: Scale, y: Scale, x_factor: float, y_factor: float, text: Callable[[str], str]
) -> None:
    """Apply the scales, ticks and limits of `x` and `y` to the panel `area`.

    Tick positions are divided by `x_factor`, and limits by `y_factor`, to match the displayed
    units. `text` converts each tick label for matplotlib.
    """
    if x.log:
        area.set_xscale("log", nonpositive="mask")
    elif x.ticks is None:
        area.margins(x=0)
        area.set_xlim(left=0)
    if x.ticks is not None:  # the values of a config key
        area.set_xticks([value / x_factor for value in x.ticks], list(map(text, x.ticks.values())))
        area.minorticks_off()
    if y.log:
        area.set_yscale("log", nonpositive="mask")
    if y.limits is not None:
        area.set_ylim(y.limits[0] / y_factor, y.limits[1] / y_factor)


def _columns(blocks: Sequence[Sequence[Line2D]], rows: int) -> list[list[Line2D]]:
    """Split legend entries into columns of at most `rows` entries.

    Each of the `blocks` holds the entries of one method, which stay in one column if they fit.
    """
    columns: list[list[Line2D]] = [[]]
    for block in blocks:
        for place, handle in enumerate(block):
            is_pushed_out = place == 0 and len(columns[-1]) + len(block) > rows >= len(block)
            if is_pushed_out or len(columns[-1]) == rows:
                columns.append([])
            columns[-1].append(handle)
    return columns


def _add_legend(figure: Figure, blocks: Sequence[Sequence[Line2D]], width: float) -> float:
    """Add a legend above the panels with as few rows as fit `width`. Return its height in inches.

    Each of the `blocks` holds the curves of one method. With several methods, a block of up to
    MAX_LEGEND_BLOCK curves stays in one column.
    """
    renderer = FigureCanvasAgg(figure).get_renderer()
    room = width * figure.dpi
    min_rows = min(max(map(len, blocks)), MAX_LEGEND_BLOCK) if len(blocks) > 1 else 1

    def add(columns: list[list[Line2D]]) -> Legend:
        rows = max(map(len, columns))
        empty = Line2D([], [], label=" ", linestyle="none")
        handles = [*chain(*([*column, *[empty] * (rows - len(column))] for column in columns))]
        if min_rows == 1:  # no block must stay whole, so matplotlib may fill the columns
            handles = [*chain(*columns)]
        is_marked = any(h.is_dashed() and h.get_marker() in [*MARKERS] for h in handles)
        return figure.legend(
            handles=handles,
            loc="outside upper center",
            ncols=len(columns),
            handlelength=MARKED_HANDLE if is_marked else None,
        )

    def width_of(columns: list[list[Line2D]]) -> float:
        legend = add(columns)
        legend.remove()
        return legend.get_window_extent(renderer).width

    # For each number of columns, keep the layout with the fewest rows; others have empty cells.
    layouts = [_columns(blocks, rows) for rows in range(sum(map(len, blocks)), min_rows - 1, -1)]
    columns = [*{len(each): each for each in layouts}.values()]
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
    """Wrap the lines of `text` that are wider than `room` pixels, except lines with a formula."""
    lines = []
    for line in text.get_text().split("\n"):
        text.set_text(line)
        width = text.get_window_extent(renderer).width
        if width <= room or cbook.is_math_text(line):
            lines.append(line)
        else:
            letters = max(1, int(0.9 * len(line) * room / width))  # some lines have wider letters
            lines += textwrap.wrap(line, letters)
    text.set_text("\n".join(lines).replace("\\\n$", "\n\\$"))  # never split the escape \$
