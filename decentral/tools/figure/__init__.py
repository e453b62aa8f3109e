"""`decentral figure`: a figure for a paper, from finished runs.

parts.py finds out which runs are in which panel and on which curve. decentral.tools.report reads
the runs and draws.
"""

import inspect
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args

import numpy as np

from decentral.config.options import choose
from decentral.errors import UserError
from decentral.imports import install_command
from decentral.records.run_directory import atomic
from decentral.tools.figure import parts
from decentral.tools.figure.parts import Part
from decentral.tools.figure.selection import (
    Texts,
    axes_of,
    choose_runs,
    default_y,
    known_columns,
    result_of,
)
from decentral.tools.figure.table import table
from decentral.tools.report import (
    choice,
    columns,
    curves,
    grids,
    groups,
    looks,
    runs,
    sweeps,
    tables,
)
from decentral.tools.report.columns import Axis
from decentral.tools.report.curves import Curve
from decentral.tools.report.grids import METHOD, value
from decentral.tools.report.groups import Group
from decentral.tools.report.runs import Run
from decentral.tools.report.tables import Column
from decentral.tools.units import without_folders

try:
    from matplotlib import cbook
    from matplotlib.mathtext import MathTextParser

    from decentral.tools.report import plot
except ImportError as error:
    raise UserError(
        f"a figure needs matplotlib, which is not installed; {install_command('plot')}"
    ) from error

__all__ = ["figure", "write"]

Spread = Literal["range", "sd", "workers", "none"]
FORMATS = ("pdf", "png", "svg", "eps")
TABLES = {"tex": tables.latex, "md": tables.markdown}
WORKER = "worker"  # as a horizontal axis
SIZES = {"column": plot.COLUMN, "page": plot.PAGE}
NUMBER = r"(\d+(?:\.\d+)?(?:e[-+]\d+)?)"  # in a label
MAX_TICKS = 10  # an axis of a key with more values has the ticks that matplotlib chooses

Points = list[tuple[float, np.ndarray]]  # of a curve: a place, and the values of the seeds there


def write(directories: Sequence[str | Path], out: Path, **options: Any) -> None:
    """Write `figure(directories, **options)` to a file, or the same numbers as a table, for LaTeX
    (.tex) or Markdown (.md). Raises UserError if that is impossible."""
    suffix = out.suffix.removeprefix(".").lower()
    if suffix in TABLES:
        defaults = {name: p.default for name, p in inspect.signature(figure).parameters.items()}
        made = TABLES[suffix]([table(directories, defaults, **options)])
    elif suffix in FORMATS:
        made = figure(directories, **options)
    else:
        allowed = ", .".join([*FORMATS, *TABLES])
        raise UserError(f"must end with .{allowed}; got {out}", "--out")
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        with atomic(out) as file:
            if isinstance(made, str):
                file.write(made.encode("utf-8", "replace"))
            else:
                made.savefig(file, format=suffix)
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
    labels: Mapping[str, str] | Sequence[str] = (),
    spread: Spread = "range",
    log_x: bool | None = None,
    log_y: bool | None = None,
    y_limits: tuple[float, float] | None = None,
    size: str | tuple[float, float] | None = None,
    style: str | Path | None = None,
    say: Callable[[str], None] = print,
) -> plot.StyledFigure:
    """Draw the runs at and below some directories. Returns a matplotlib figure.

    x         horizontal axis: step, bytes, rounds, time (simulated), wall, or any column of the
              records; or a key of the configs, such as `workers`: then y is the last value of each
              run; or `worker`: then y is the last value of each worker, such as eval_accuracy
    y         vertical axis: any column of the records, or bytes, time, wall; by default
              eval_accuracy, and loss for the buckets of sites
    group     `method`, or a `KEY` of the configs: runs with the same value are a curve. By default
              runs are a curve if they differ only in their seeds
    panels    a `KEY` of the configs: each value has a panel. Runs without the key are in all panels
    only      names of runs, such as `ours*`, in the order of their curves
    where     `KEY=VALUE` of configs, such as `topology.name=ring`, in the order of panels or curves
    target    `COLUMN=NUMBER`, such as `eval_accuracy=0.95`, with a key as x: then y is the steps,
              bytes or time until this value
    labels    `TEXT=NEW` replaces a text in the figure, such as `ours=Our method`
    spread    around the mean over seeds: their `range`, their standard deviation `sd`, or `none`;
              or from the worst to the best of the `workers`, if y is eval_accuracy_workers
    log_x     whether the horizontal axis is logarithmic; by default it depends on the values
    log_y     whether the vertical axis is logarithmic; by default it depends on the values
    y_limits  the ends of the vertical axis
    size      width of a `column` or a `page` of a paper, or inches such as `5.5x2`; by default a
              column, or a page for panels
    style     name or file of a matplotlib style; it changes decentral's own

    `labels` may also be a mapping, such as {"ours": "Our method"}. `say` receives a message for
    everything that the figure leaves out.

    Raises UserError for wrong names, and if a curve would mix runs that differ in more than seeds.
    """
    if spread not in get_args(Spread):
        raise UserError(f"must be {', '.join(get_args(Spread))}; got {spread!r}", "--spread")
    inches, styles = _inches(size or ("page" if panels else "column")), plot.with_style(style)
    directories = [directories] if isinstance(directories, str | Path) else directories
    by, only, where = (
        [words] if isinstance(words, str) else list(words) for words in (group, only, where)
    )
    y = y or default_y(directories)
    if y_limits is not None and not (len(y_limits) == 2 and y_limits[0] < y_limits[1]):
        raise UserError(f"must be two numbers, the lower one first; got {y_limits}", "--y-limits")
    if spread == "workers" and not y.endswith("_workers"):
        raise UserError(f"needs a --y such as eval_accuracy_workers; got {y!r}", "--spread")
    found = choose_runs(directories, only, where, {x, panels or "", *by}, say)
    every_run, made, wanted = found.every_run, found.groups, found.wanted
    keys, known = parts.keys(made), known_columns(made)
    if x == WORKER:
        known |= _of_workers(made)
    for key, option in [*((key, "--group") for key in by), (panels or METHOD, "--panels")]:
        if key not in keys:
            choose(parts.differing(made), key, option, "key")
    if x not in keys | known:
        choose(parts.differing(made) | known, x, "--x", "key or column")
    if y not in known and any(y in run.columns for group in made for run in group.runs):
        raise UserError(f"no run has a finite {y}", "--y")
    y_axis = choose(known, y, "--y", "column")
    columns.warn_of_own_models(made, [y_axis.column], say)
    arranged = parts.arrange(made, by, panels, x if x in keys else None, found.picked)

    listed = sweeps.order(every_run)

    def order(part: Part) -> tuple[Any, ...]:
        """As the user has named methods and values, then as the sweep has the methods, and then by
        name, with H=8 before H=16."""
        named = [parts.place_in(names, part.group.method) for names in (only, listed)]
        named += [parts.place_in(wanted[key], value(part.group, key)) for key in by]
        words = re.split(NUMBER, part.curve)  # each second one is a number
        return *named, [float(w) if place % 2 else w for place, w in enumerate(words)]

    names = list(dict.fromkeys(part.curve for part in sorted(arranged, key=order)))
    told: dict[str, None] = {}  # each line once, although a curve may be in several panels
    if x in keys:
        places = parts.ordered([part.place for part in arranged], wanted[x])
        x_scale, at = _scale_of_key(x, places, log_x)
        kind = "names" if any(isinstance(place, str) for place in places) else "points"
        result = result_of(y_axis, target, made)
        y_axis = Axis(y, result.name, result.title, result.unit)

        def points(own: Sequence[Part], column: str) -> Points:
            value = result.value if column == y_axis.column else partial(Run.final, column=column)
            return _results(own, at, replace(result, value=value), told)

    elif target is not None:
        raise UserError("needs a key of the configs as --x, such as workers", "--target")
    elif x == WORKER:
        x_scale, kind = plot.Scale(known[x], bool(log_x)), "line"
        points = partial(_of_each_worker, told=told)
    else:
        x_scale = plot.Scale(known[x], bool(log_x))
        kind = "steps" if y_axis.column in columns.SETTINGS else "line"
        points = partial(_records, x=known[x].column, told=told)

    panel_values = parts.ordered([part.panel for part in arranged], wanted[panels or ""]) or [None]
    drawn: list[list[Curve]] = []
    for panel in panel_values:
        own = [part for part in arranged if part.panel in (None, panel)]
        lines = []
        for number, name in enumerate(names):
            of_curve = [part for part in own if part.curve == name]
            if here := points(of_curve, y_axis.column):
                lines.append(_curve(number, x_scale.axis.name, here, spread))
            if here and spread == "workers":
                ends = [
                    f"{y_axis.column.removesuffix('workers')}{end}" for end in ("worst", "best")
                ]
                means = [[values.mean() for _, values in points(of_curve, end)] for end in ends]
                low, high = np.sort(np.array(means), axis=0)
                lines[-1] = replace(lines[-1], low=low, high=high)
        drawn.append(lines)
    for line in told:
        say(line)
    if len(names) > looks.MOST:
        say(f"there are {len(names)} curves, of which only {looks.MOST} can look different")
    means = [line.mean for lines in drawn for line in lines]
    if not means:
        raise UserError(f"no run has a finite {y_axis.title}", "--y")
    if log_y is None:
        log_y = curves.is_log(y_axis.column, means) and (x in keys or y_axis not in columns.AXES)

    if isinstance(labels, Mapping):
        labels = [f"{text}={new}" for text, new in labels.items()]
    titles = parts.texts(panels or "", panel_values)
    paths = {title: panel for panel, title in titles.items() if isinstance(panel, str)}
    texts = Texts(labels, {**paths, x_scale.axis.title: x, y_axis.title: y})

    def as_drawn(text: str) -> str:
        new = texts.replaced(text)
        return plot.plain(text) if new is None else _checked(new)

    methods = {
        name: {part.group.method for part in arranged if part.curve == name} for name in names
    }
    variants = [(own.pop() if len(own) == 1 else "", name) for name, own in methods.items()]
    figure = plot.draw(
        [titles.get(panel, "") for panel in panel_values],
        drawn,
        names,
        looks.choose(variants, sweeps.methods(every_run)),
        x_scale,
        plot.Scale(y_axis, log_y, limits=y_limits),
        text=as_drawn,
        kind=kind,
        size=inches,
        style=styles,
        together=[[*own] for _, own in groupby(range(len(names)), lambda at: variants[at][0])],
    )
    texts.check()
    return figure


def _checked(text: str) -> str:
    """The text. Raises UserError if matplotlib cannot draw a formula in it."""
    try:
        for line in text.split("\n"):
            if cbook.is_math_text(line):
                MathTextParser("path").parse(line)
    except ValueError as error:
        told = str(error).strip().splitlines()[-1]
        raise UserError(f"matplotlib cannot draw {text!r}: {told}", "--label") from None
    return text


def _scale_of_key(
    key: str, places: Sequence[Any], log: bool | None
) -> tuple[plot.Scale, dict[Any, float]]:
    """An axis for the values of a key, and where each is on it. Texts stand side by side."""
    title = columns.title(key.removesuffix(".name").rpartition(".")[2])
    axis = Axis(key, key, title, "number")
    if not all(isinstance(place, int | float) for place in places):
        at = {place: float(number) for number, place in enumerate(places)}
        names = without_folders([str(place) for place in places])
        return plot.Scale(axis, ticks=dict(zip(at.values(), names, strict=True))), at
    if log is None:
        log = bool(min(places) > 0 and max(places) >= curves.LOG_RATIO * min(places))
    ticks = {float(place): groups.short(place) for place in places}
    scale = plot.Scale(axis, log, ticks if len(places) <= MAX_TICKS else None)
    return scale, {place: float(place) for place in places}


def _records(own: Sequence[Part], column: str, x: str, told: dict[str, None]) -> Points:
    """The points of a curve along its records. `told` collects what it leaves out."""
    group = parts.group_at(own, None)
    if group is None:
        return []
    if len(group.finished) < len(group.runs):
        told[f"{group.label}: {group.status}"] = None
    found = curves.over_seeds(group.shown, [column, x])
    if found is None:
        told[f"{group.label} is left out: it has no record with {x} and {column}"] = None
        return []
    return list(zip(found[x].mean(axis=0).tolist(), found[column].T, strict=True))


def _results(
    own: Sequence[Part], at: Mapping[Any, float], result: Column, told: dict[str, None]
) -> Points:
    """The points of a curve at the values of a key. `told` collects what it leaves out."""
    points = []
    for place, where in at.items():
        group = parts.group_at(own, place)
        if group is None:
            continue
        if len(group.finished) < len(group.runs):
            told[f"{group.label}: {group.status}"] = None
        values = np.array([result.value(run) for run in group.finished])
        finite = np.isfinite(values)
        if len(values) and finite.all():
            points.append((where, values))
        else:
            few = f"{finite.sum()} of {len(values)} {result.missing}"
            told[f"{group.label} has no point, {result.title}: {few}"] = None
    return points


def _of_each_worker(own: Sequence[Part], column: str, told: dict[str, None]) -> Points:
    """The last value of each worker, the lowest first, at its share of the workers."""
    group = parts.group_at(own, None)
    rows = [] if group is None else [run.workers.get(column, np.empty(0)) for run in group.shown]
    if group is None or not rows or {len(row) for row in rows} != {len(rows[0]) or 1}:
        told["runs without the same number of workers in each seed are left out"] = None
        return []
    places = (np.arange(len(rows[0])) + 0.5) / len(rows[0])
    return list(zip(places.tolist(), np.sort(np.array(rows)).T, strict=True))


def _curve(number: int, axis: str, points: Points, spread: Spread) -> Curve:
    where, values = np.array([place for place, _ in points]), [own for _, own in points]
    mean = np.array([own.mean() for own in values])
    low = high = mean
    if spread == "range":
        low, high = (np.array([end(own) for own in values]) for end in (np.min, np.max))
    elif spread == "sd":
        deviation = np.array([own.std(ddof=1) if len(own) > 1 else 0.0 for own in values])
        low, high = mean - deviation, mean + deviation
    return Curve(number, {axis: where}, mean, low, high)


def _inches(size: str | tuple[float, float]) -> tuple[float, float | None]:
    """Width and height; without a height it fits the content."""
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


def _of_workers(made: Sequence[Group]) -> dict[str, Axis]:
    """The axis of workers, and the metrics that each of them has."""
    names = sorted({name for group in made for run in group.runs for name in run.workers})
    return {WORKER: Axis(WORKER, WORKER, "share of the workers", "number")} | axes_of(names)
