"""Write the main charts of a report as PNG and SVG files."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import NamedTuple

from decentral.analysis.reports.looks import Look, looks_of
from decentral.analysis.reports.plot import Scale, StyledFigure, draw, mark_level
from decentral.analysis.results import transient
from decentral.analysis.results.columns import Axis
from decentral.analysis.results.conditions import Contest
from decentral.analysis.results.curves import Chart
from decentral.analysis.results.final_results import Results
from decentral.analysis.results.groups import by_method, picked_words
from decentral.utils.files import atomic
from decentral.utils.quoting import file_name


class Layout(NamedTuple):
    """What all charts of a report share. `entries` maps each group to that of its legend entry."""

    panels: Sequence[Contest]
    entries: list[int]
    legends: list[str]
    looks: list[Look]
    methods: list[list[int]]


def write(
    folder: Path,
    results: Results,
    panels: Sequence[Contest],
    charts: Sequence[Chart],
    axes: Sequence[Axis],
) -> None:
    """Draw each chart against each axis, with the given `panels`, to `folder`/COLUMN-AXIS."""
    layout = _layout(results, panels)
    drawn = {row for _, rows in panels for row in rows}
    folder.mkdir(exist_ok=True)
    for chart, axis in product(charts, axes):
        if curves := [c for c in chart.curves if c.group in drawn and axis.name in c.x]:
            figure = _chart(replace(chart, curves=curves), axis, layout)
            for suffix in ("png", "svg"):
                with atomic(folder / f"{file_name(chart.column)}-{axis.name}.{suffix}") as file:
                    figure.savefig(file, format=suffix)
                figure.set_layout_engine("none")  # the layout takes half the time: do it once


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
    y_axis = Axis(chart.column, chart.column, chart.title, "number")
    figure = draw(
        [panel.name for panel in layout.panels],
        curves,
        layout.legends,
        layout.looks,
        Scale(axis),
        Scale(y_axis, chart.log),
        kind="steps" if chart.steps else "line",
        together=layout.methods,
    )
    if chart.column == transient.NAME:
        for area in figure.axes:
            mark_level(area, 1, transient.FACTOR, "Parallel SGD")
    return figure
