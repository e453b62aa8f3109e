"""`decentral figure`: draw a figure for a paper from finished runs.

`selection.py` selects the runs, `parts.py` assigns them to panels and curves, and `table.py` writes
the same numbers as a table. `decentral.analysis.reports.plot` does the drawing.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any, Literal, get_args

import numpy as np

from decentral.analysis.reports import looks, tables
from decentral.analysis.reports.figure import parts
from decentral.analysis.reports.figure.parts import CurvePart
from decentral.analysis.reports.figure.selection import (
    Chosen,
    Texts,
    axes_of,
    choose_runs,
    default_y,
    known_columns,
    result_of,
    warn_of_caveats,
)
from decentral.analysis.reports.figure.table import table
from decentral.analysis.reports.grids import METHOD, value
from decentral.analysis.results import choice, columns, curves, groups
from decentral.analysis.results.columns import Axis
from decentral.analysis.results.curves import Curve
from decentral.analysis.results.groups import Group, recorded_columns, runs_of
from decentral.analysis.results.runs import Run, listed_methods
from decentral.analysis.results.scores import Column, bound_notes
from decentral.config.options import choose
from decentral.config.paths import expand_home
from decentral.errors import UserError
from decentral.utils.files import atomic
from decentral.utils.imports import install_command
from decentral.utils.messages import sent_to
from decentral.utils.signatures import signature
from decentral.utils.units import without_folders

try:
    from matplotlib import cbook
    from matplotlib.mathtext import MathTextParser

    from decentral.analysis.reports import plot
except ImportError as error:
    raise UserError(
        f"a figure needs matplotlib, which is not installed; {install_command('plot')}"
    ) from error

__all__ = ["figure", "write"]

Spread = Literal["range", "sd", "workers", "none"]
FORMATS = ("pdf", "png", "svg", "eps")
TABLES = {"tex": tables.latex, "md": tables.markdown}
WORKER = "worker"  # the value of `x` that plots one point per worker
SIZES = {"column": plot.COLUMN, "page": plot.PAGE}
NUMBER = r"(\d+(?:\.\d+)?(?:e[-+]\d+)?)"  # matches a number in a label
MAX_TICKS = 10  # if a config key has more values, matplotlib chooses the ticks

Points = list[tuple[float, np.ndarray]]  # a curve: pairs of x and the y values of all seeds


def write(directories: Sequence[str | Path], out: Path, **options: Any) -> None:
    """Write a figure, or a table of the same numbers, to a file.

    Args:
        directories: Directories to search for runs.
        out: Output file. The suffix selects a figure (.pdf, .png, .svg, .eps), a LaTeX table (.tex)
            or a Markdown table (.md).
        **options: Keyword arguments of `figure`.

    Raises:
        UserError: If the suffix is unknown, an option is invalid, or the file cannot be written.
    """
    out = expand_home(out)
    suffix = out.suffix.removeprefix(".").lower()
    if suffix in TABLES:
        defaults = {name: p.default for name, p in signature(figure).parameters.items()}
        content = TABLES[suffix]([table(directories, defaults, **options)])
    elif suffix in FORMATS:
        content = figure(directories, **options)
    else:
        allowed = ", .".join([*FORMATS, *TABLES])
        raise UserError(f"must end with .{allowed}; got {out}", "--out")
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        with atomic(out) as file:
            if isinstance(content, str):
                file.write(content.encode("utf-8", "replace"))
            else:
                content.savefig(file, format=suffix)
    except OSError as error:
        raise UserError(f"cannot write {out}: {error.strerror or error}", "--out") from None


def figure(
    directories: str | Path | Sequence[str | Path],
    *,
    x: str = "step",
    y: str | None = None,
    group: str | Sequence[str] = (),
    panels: str | None = None,
    only: str | Sequence[str] = (),
    where: str | Sequence[str] = (),
    target: str | None = None,
    labels: Mapping[str, str] | str | Sequence[str] = (),
    spread: Spread = "range",
    log_x: bool | None = None,
    log_y: bool | None = None,
    y_limits: tuple[float, float] | None = None,
    size: str | tuple[float, float] | None = None,
    style: str | Path | None = None,
    say: Callable[[str], None] = print,
) -> plot.StyledFigure:
    """Plot the runs found in `directories` and their subdirectories.

    Args:
        directories: One or more directories with runs, or URLs of the buckets of sites.
        x: Horizontal axis: `step`, `epoch`, `bytes`, `rounds`, `time` (simulated), `wall`, or any
            recorded column. With a config key such as `workers`, the figure shows the final value
            of each run. With `worker`, it shows the final value of each worker.
        y: Vertical axis: any recorded column, or `bytes`, `time` or `wall`. Defaults to
            `eval_accuracy`, or else `eval_loss`, or else `loss`.
        group: `method`, or config keys. Runs with the same values form one curve. By default, runs
            form one curve if they differ only in their seed.
        panels: A config key. Each of its values gets a panel. Runs without the key appear in all
            panels. By default, each condition gets a panel, unless `x` or `group` is a condition.
        only: Name patterns of the runs to include, such as `ours*`. They also order the curves.
        where: Filters on the config as `KEY=VALUE`, such as `topology.name=ring`. They also order
            the panels or curves.
        target: `COLUMN=NUMBER`, such as `eval_accuracy=0.95`. The figure then shows the steps,
            bytes or time (as chosen by `y`) needed to reach this value. Requires a config key as
            `x`.
        labels: Replacements for texts in the figure, as strings such as `ours=Our method` or as a
            mapping such as `{"ours": "Our method"}`.
        spread: The band around the mean: `range` or `sd` (standard deviation) over seeds, `none`,
            or `workers` for the worst to the best worker. `workers` requires a `y` such as
            `eval_accuracy_workers`.
        log_x: Whether the horizontal axis is logarithmic. By default, chosen from the values.
        log_y: Whether the vertical axis is logarithmic. By default, chosen from the values.
        y_limits: Lower and upper limit of the vertical axis.
        size: `column` or `page` for that width of a paper, or width and height in inches such as
            `5.5x2`. Defaults to `column`, or to `page` if there are panels or a long legend.
        style: Name or file of a matplotlib style, applied on top of decentral's style.
        say: Called with a message for everything that the figure leaves out.

    Returns:
        A matplotlib figure.

    Raises:
        UserError: If a name or option is invalid, or if a curve would mix runs that differ in more
            than their seed.
    """
    if spread not in get_args(Spread):
        raise UserError(f"must be {', '.join(get_args(Spread))}; got {spread!r}", "--spread")
    inches = _inches(size or "page") if size or panels else None
    styles = plot.with_style(style)
    directories, by, only, where = map(choice.as_list, (directories, group, only, where))
    if y_limits is not None and not (len(y_limits) == 2 and y_limits[0] < y_limits[1]):
        raise UserError(f"must be two numbers, the lower one first; got {y_limits}", "--y-limits")
    with sent_to(say) as receiver:
        selection = choose_runs(directories, only, where, {x, panels or "", *by})
    run_groups = selection.groups
    y = y or default_y(run_groups)
    if spread == "workers" and not y.endswith("_workers"):
        raise UserError(f"needs a --y such as eval_accuracy_workers; got {y!r}", "--spread")
    parts.check_keys(run_groups, by, "--group")
    parts.check_keys(run_groups, [panels or METHOD], "--panels")
    known = _known_axes(run_groups, x, y)
    y_axis = choose(known, y, "--y", "column")
    shown = f"{y}_workers" if x == WORKER else y_axis.column
    compared = f"{y}_worst" if x == WORKER or spread == "workers" else shown
    warn_of_caveats(receiver, run_groups, shown, compared)
    x_key = x if x in parts.keys(run_groups) else None
    if isinstance(labels, Mapping):
        labels = [f"{text}={new}" for text, new in labels.items()]
    labels = choice.as_list(labels)
    arranged, titles = _arrange(selection, by, panels, x_key, labels)
    panel_values = [*titles] or [None]
    names = _curve_names(arranged, selection, only, by)
    messages: dict[str, None] = {}  # an ordered set, because a curve may be in several panels
    if x_key is not None:
        places = parts.ordered([part.place for part in arranged], selection.wanted[x])
        x_scale, coordinates = _scale_of_key(x, places, log_x)
        kind = "names" if any(isinstance(place, str) for place in places) else "points"
        result = result_of(y_axis, target, run_groups)
        for note in bound_notes([result], run_groups, "the figure shows upper bounds"):
            say(note)
        y_axis = Axis(y, result.name, result.title, result.unit)

        def points(curve_parts: Sequence[CurvePart], column: str) -> Points:
            value = result.value if column == y_axis.column else partial(Run.final, column=column)
            return _points_over_key(
                curve_parts, coordinates, replace(result, value=value), messages
            )

    elif target is not None:
        raise UserError("needs a key of the configs as --x, such as workers", "--target")
    elif x == WORKER:
        x_scale = plot.Scale(known[x], bool(log_x))
        kind = "line"
        points = partial(_points_over_workers, messages=messages)
    else:
        x_scale = plot.Scale(known[x], bool(log_x))
        kind = "steps" if y_axis.column in columns.SETTINGS else "line"
        points = partial(_points_over_records, x=known[x].column, messages=messages)

    drawn = [
        _curves_in(panel, arranged, names, points, x_scale.axis.name, y_axis.column, spread)
        for panel in panel_values
    ]
    for line in messages:
        say(line)
    if len(names) > looks.MAX_LOOKS:
        say(f"there are {len(names)} curves, of which only {looks.MAX_LOOKS} can look different")
    means = [line.mean for lines in drawn for line in lines]
    if not means:
        raise UserError(f"no run has a finite {y_axis.title}", "--y")
    if log_y is None:
        log_y = curves.is_log(y_axis.column, means, run_groups) and (
            x_key is not None or y_axis not in columns.AXES
        )

    paths = {title: panel for panel, title in titles.items() if isinstance(panel, str)}
    legends = {name: parts.legend(name, arranged, panel_values, selection.picked) for name in names}
    aliases = {legend: name for name, legend in legends.items()}
    texts = Texts(labels, {**paths, **aliases, x_scale.axis.title: x, y_axis.title: y})

    def as_drawn(text: str) -> str:
        new = texts.replaced(text)
        return plot.plain(text) if new is None else _check_formulas(new)

    methods = {
        name: {part.group.method for part in arranged if part.curve == name} for name in names
    }
    variants = [(used.pop() if len(used) == 1 else "", name) for name, used in methods.items()]
    figure = plot.draw(
        [titles.get(panel, "") for panel in panel_values],
        drawn,
        [*legends.values()],
        looks.choose(variants, [run.method for run in selection.every_run]),
        x_scale,
        plot.Scale(y_axis, log_y, limits=y_limits),
        text=as_drawn,
        kind=kind,
        size=inches,
        style=styles,
        together=[[*block] for _, block in groupby(range(len(names)), lambda i: variants[i][0])],
    )
    texts.check()
    return figure


def _arrange(
    selection: Chosen, by: Sequence[str], panels: str | None, x_key: str | None, labels: list[str]
) -> tuple[list[CurvePart], dict[Any, str]]:
    """Return the position of each group of runs, and the title of each panel, by its value."""
    if panels is None:
        arranged = parts.by_condition(selection.groups, by, x_key, selection.picked, labels)
        if arranged:
            return arranged, {part.panel: part.panel for part in arranged}
    arranged = parts.arrange(selection.groups, by, panels, x_key, selection.picked)
    values = parts.ordered([part.panel for part in arranged], selection.wanted[panels or ""])
    return arranged, parts.texts(panels or "", values)


def _curve_names(
    arranged: Sequence[CurvePart], selection: Chosen, only: Sequence[str], by: Sequence[str]
) -> list[str]:
    """Return the names of the curves, in the order of the legend."""
    listed = listed_methods(selection.every_run)

    def order(part: CurvePart) -> tuple[Any, ...]:
        """Return the sort key of a curve.

        The order of the user's arguments comes first, then the sweep's order of methods, then the
        name with numbers compared by value (H=8 before H=16).
        """
        named = [parts.match_index(names, part.group.method) for names in (only, listed)]
        named += [parts.match_index(selection.wanted[key], value(part.group, key)) for key in by]
        words = re.split(NUMBER, part.curve)  # the items at odd indices are numbers
        return *named, [float(w) if place % 2 else w for place, w in enumerate(words)]

    return list(dict.fromkeys(part.curve for part in sorted(arranged, key=order)))


def _check_formulas(text: str) -> str:
    try:
        for line in text.split("\n"):
            if cbook.is_math_text(line):
                MathTextParser("path").parse(line)
    except ValueError as error:
        reason = str(error).strip().splitlines()[-1]
        raise UserError(f"matplotlib cannot draw {text!r}: {reason}", "--label") from None
    return text


def _scale_of_key(
    key: str, places: Sequence[Any], log: bool | None
) -> tuple[plot.Scale, dict[Any, float]]:
    """Build the horizontal axis for the values of a config key.

    Args:
        key: The config key.
        places: The key's values, in the order of display.
        log: Whether a numeric axis is logarithmic; None to decide from the values.

    Returns:
        The axis, and the x coordinate of each value. Non-numeric values are spaced evenly.
    """
    title = columns.title(key.removesuffix(".name").rpartition(".")[2])
    axis = Axis(key, key, title, "number")
    if not all(isinstance(place, int | float) for place in places):
        coordinates = {place: float(number) for number, place in enumerate(places)}
        names = without_folders([str(place) for place in places])
        return plot.Scale(
            axis, ticks=dict(zip(coordinates.values(), names, strict=True))
        ), coordinates
    if log is None:
        log = bool(min(places) > 0 and max(places) >= curves.LOG_RATIO * min(places))
    ticks = {float(place): groups.short(place) for place in places}
    scale = plot.Scale(axis, log, ticks if len(places) <= MAX_TICKS else None)
    return scale, {place: float(place) for place in places}


def _points_over_records(
    curve_parts: Sequence[CurvePart], column: str, x: str, messages: dict[str, None]
) -> Points:
    """Return one curve of the metric `column` against the mean of `x` over the seeds."""
    group = parts.group_at(curve_parts, None)
    if group is None:
        return []
    if len(group.finished) < len(group.runs):
        messages[f"{group.label}: {group.status}"] = None
    stacked = curves.over_seeds(group.shown, [column, x])
    if stacked is None:
        messages[f"{group.label} is left out: it has no record with {x} and {column}"] = None
        return []
    values = [seeds[~np.isnan(seeds)] for seeds in stacked[column].T]
    return list(zip(np.nanmean(stacked[x], axis=0).tolist(), values, strict=True))


def _points_over_key(
    curve_parts: Sequence[CurvePart],
    coordinates: Mapping[Any, float],
    result: Column,
    messages: dict[str, None],
) -> Points:
    """Return one curve of a final result, at the `coordinates` of a config key's values."""
    points = []
    for place, where in coordinates.items():
        group = parts.group_at(curve_parts, place)
        if group is None:
            continue
        if len(group.finished) < len(group.runs):
            messages[f"{group.label}: {group.status}"] = None
        values = np.array([*result.by_seed(group.runs).values()])
        finite = np.isfinite(values)
        if len(values) and finite.all():
            points.append((where, values))
        else:
            counts = f"{finite.sum()} of {len(values)} {result.missing}"
            messages[f"{group.label} has no point, {result.title}: {counts}"] = None
    return points


def _points_over_workers(
    curve_parts: Sequence[CurvePart], column: str, messages: dict[str, None]
) -> Points:
    """Return one curve that shows the distribution of the final `column` over the workers.

    `curve_parts` holds the curve's runs. Messages about omitted runs are added to `messages`.

    Returns:
        Pairs of a quantile and each seed's worker value at that quantile, in ascending order.
    """
    group = parts.group_at(curve_parts, None)
    rows = [] if group is None else [r.workers[column] for r in group.shown if column in r.workers]
    if group is None or not rows or {len(row) for row in rows} != {len(rows[0]) or 1}:
        messages["runs without the same number of workers in each seed are left out"] = None
        return []
    places = (np.arange(len(rows[0])) + 0.5) / len(rows[0])
    return list(zip(places.tolist(), np.sort(np.array(rows)).T, strict=True))


def _curves_in(
    panel: Any,
    arranged: Sequence[CurvePart],
    names: Sequence[str],
    points: Callable[[Sequence[CurvePart], str], Points],
    axis: str,
    column: str,
    spread: Spread,
) -> list[Curve]:
    """Return the curves of `column` in one panel. `points` computes them from a curve's runs."""
    candidates = [part for part in arranged if part.panel in (None, panel)]
    lines = []
    for number, name in enumerate(names):
        of_curve = [part for part in candidates if part.curve == name]
        if curve_points := points(of_curve, column):
            lines.append(_curve(number, axis, curve_points, spread))
        if curve_points and spread == "workers":
            ends = [column.removesuffix("workers") + end for end in ("worst", "best")]
            means = [[values.mean() for _, values in points(of_curve, end)] for end in ends]
            low, high = np.sort(np.array(means), axis=0)
            lines[-1] = replace(lines[-1], low=low, high=high)
    return lines


def _curve(number: int, axis: str, points: Points, spread: Spread) -> Curve:
    """Reduce the y values of the seeds in `points` to a curve with a mean and a band.

    `number` is the curve's index in the legend, and `axis` is the name of the horizontal axis.
    `spread` selects the band: `range` for minimum to maximum, `sd` for ± one standard deviation.
    """
    where = np.array([place for place, _ in points])
    values = [seeds for _, seeds in points]
    mean = np.array([seeds.mean() for seeds in values])
    low = high = mean
    if spread == "range":
        low, high = (np.array([end(seeds) for seeds in values]) for end in (np.min, np.max))
    elif spread == "sd":
        deviation = np.array([seeds.std(ddof=1) if len(seeds) > 1 else 0.0 for seeds in values])
        low, high = mean - deviation, mean + deviation
    return Curve(number, {axis: where}, mean, low, high)


def _inches(size: str | tuple[float, float]) -> tuple[float, float | None]:
    """Parse `size` into width and height in inches. A height of None fits the content."""
    if isinstance(size, str) and size in SIZES:
        return SIZES[size], None
    try:
        width, height = map(float, size.split("x") if isinstance(size, str) else size)
    except ValueError:
        width = height = 0.0
    if not (0.5 <= width <= 50 and 0.5 <= height <= 50):
        allowed = f"{', '.join(SIZES)}, or inches such as 5.5x2"
        raise UserError(f"must be {allowed}; got {size!r}", "--size")
    return width, height


def _known_axes(run_groups: Sequence[Group], x: str, y: str) -> dict[str, Axis]:
    """Return the axes by name. If `x` is `worker`, they include that and the per-worker metrics.

    Raises:
        UserError: If `x` is neither an axis nor a config key, or `y` has no finite value.
    """
    known = known_columns(run_groups)
    if x == WORKER:
        known[WORKER] = Axis(WORKER, WORKER, "share of the workers", "number")
        known |= axes_of(sorted({name for run in runs_of(run_groups) for name in run.workers}))
    if x not in parts.keys(run_groups) | known:
        choose(parts.differing(run_groups) | known, x, "--x", "key or column")
    if y not in known and y in recorded_columns(run_groups):
        raise UserError(f"no run has a finite {y}", "--y")
    return known
