"""`decentral report`: write tables and figures for finished runs.

This package only renders what results/ has computed: `tables.py` and `answer.py` as
tables, `page.py` as HTML, and `figure_files.py` and `figure/` as figures.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from importlib import import_module
from pathlib import Path

from decentral.analysis.reports import answer, grids, looks, networks, page, run_warnings, tables
from decentral.analysis.results import conditions, curves, phases, transient, worker_noise
from decentral.analysis.results.choice import as_list
from decentral.analysis.results.columns import at_record
from decentral.analysis.results.contents import contents_of
from decentral.analysis.results.judging import recorded_name
from decentral.analysis.results.runs import read_all
from decentral.analysis.results.scores import bound_notes
from decentral.config.paths import expand_home
from decentral.errors import UserError
from decentral.records.run_directory import write_atomically
from decentral.utils.imports import install_command
from decentral.utils.messages import Receiver, sent_to

__all__ = ["write"]

PAGE = "report.html"
MAX_DRAWN = 24  # curves in a panel of a PNG or SVG file; with 80, the layout takes minutes
MAX_PANELS = 12


def write(
    directories: str | Path | Sequence[str | Path],
    out: str | Path,
    *,
    only: str | Sequence[str] = (),
    where: str | Sequence[str] = (),
    baseline: str | None = None,
    x: str = "step",
    targets: str | Sequence[str] = (),
    columns: str | Sequence[str] = (),
    figures: bool = True,
    say: Callable[[str], None] = print,
    runs_code: bool = False,
) -> Path:
    """Write a report on the runs found in `directories` and their subdirectories.

    Args:
        directories: Directories with runs, or URLs of the buckets of sites.
        out: Output folder for `report.html`, `table.md`, `table.tex`, `table.csv` and `figures/`.
        only: Include only runs whose name or folder matches one of these patterns, such as `ours*`.
        where: Include only runs whose config matches these `KEY=VALUE` filters, such as
            `algorithm.name=gossip*`. If a key is given several times, any of its values may match.
        baseline: The group to compare the others with: its method, a unique part of its label, or
            the directory of one of its runs. Defaults to the sweep's `compare.baseline`, then to
            the first group with Parallel SGD, then to the first group.
        x: The initial x-axis: `step`, `epoch`, `bytes`, `rounds`, `time` (simulated) or `wall`.
        targets: Targets as `COLUMN=NUMBER`, such as `eval_accuracy=0.95`. The report adds the
            steps, bytes and simulated time needed to reach each target.
        columns: The results to put in `table.tex`, such as `eval_accuracy` and `bytes`. Defaults to
            the main result and its costs.
        figures: Whether to also write PNG and SVG files of the main result, the consensus distance
            and any transient stage, over steps, simulated time and `x`.
        say: Called with a message for everything that the report leaves out, and with each warning
            of the runs and their sweeps.
        runs_code: Whether to call the topology functions that the configs name, in order to draw
            those topologies. Enable this only for runs that you trust.

    Returns:
        The path of `report.html`.

    Raises:
        UserError: If no run is readable, an argument does not match the runs, or `out` cannot be
            written.
    """
    only, where, targets, columns = map(as_list, (only, where, targets, columns))
    notes: list[str] = []

    def note(line: str) -> None:
        notes.append(line)
        say(line)

    show_warning = Receiver(say).warn
    with sent_to(note, show_warning):
        results, filters = contents_of(
            read_all(as_list(directories)),
            only=only,
            where=where,
            baseline=baseline,
            targets=targets,
            columns=columns,
        )
    ranked = results.groups
    shown = [column.name for column in results.columns]
    warnings = [*run_warnings.collect(ranked), *phases.warnings(ranked, shown)]
    for warning in warnings:
        show_warning(warning)
    for line in bound_notes(results.columns, ranked):  # the page has it in a caption
        say(line)
    if (count := len({*results.variants})) > looks.MAX_LOOKS:
        note(f"there are {count} curves, of which only {looks.MAX_LOOKS} can look different")
    paired = conditions.on_common_seeds(ranked)
    charts = transient.charts(results.stages, ranked)
    main = recorded_name(results.main)
    for chart in curves.charts(paired, main, columns):
        noise = worker_noise.explanation(ranked, [chart.column])
        charts.append(replace(chart, moment="; ".join(filter(None, [chart.moment, noise]))))
    axes = curves.axes(ranked)
    if x not in [axis.name for axis in axes]:
        allowed = ", ".join(axis.name for axis in axes)
        raise UserError(f"must be {allowed}; got {x!r}", "--x")
    for_papers = tables.for_papers(results, columns)
    with sent_to(note, show_warning):
        topologies = networks.networks(ranked, runs_code=runs_code)
    if figures and not _can_draw():
        figures = False
        note(
            f"PNG and SVG files need matplotlib, which is not installed; {install_command('plot')}"
        )
    panels = _drawn_panels(results.panels, note) if figures else []
    grid_tables = grids.method_grid(results)
    stages = tables.transient_stages(results)
    verdicts = answer.for_files(results)
    crossed = [*grid_tables, *tables.one_machine(results)]
    texts = {
        "table.md": tables.markdown(
            [
                tables.finals(results),
                *crossed,
                tables.differences(results, results.main),
                *verdicts,
                *stages,
            ]
        ),
        "table.tex": tables.latex([*for_papers, *grid_tables, *stages, *verdicts]),
        "table.csv": tables.comma_separated(results),
        PAGE: page.html(results, charts, axes, topologies, x, notes, filters, crossed, warnings),
    }
    out = expand_home(out)
    for folder in (out, out / "figures"):
        if folder.is_symlink():  # a link in someone else's directory may point to the user's files
            raise UserError(f"{folder} is a link; name the folder that it leads to", "--out")
    try:
        out.mkdir(parents=True, exist_ok=True)
        for name, text in texts.items():
            write_atomically(out / name, text.encode("utf-8", "replace"))
        if figures:
            from decentral.analysis.reports import figure_files

            others = "consensus_distance", transient.NAME
            drawn = [c for c in charts if c.column == main or at_record(c.column) in others]
            along = [axis for axis in axes if axis.name in ("step", "time", x)]
            figure_files.write(out / "figures", results, panels, drawn, along)
    except OSError as error:
        reason = error.strerror or error
        raise UserError(f"cannot write {out}: {reason}; choose another folder", "--out") from None
    return out / PAGE


def _drawn_panels(
    panels: Sequence[conditions.Contest], note: Callable[[str], None]
) -> list[conditions.Contest]:
    """Limit `panels` to what fits into a figure, and `note` what is left out."""
    if (count := max(len(rows) for _, rows in panels)) > MAX_DRAWN:
        best = f"the baseline and the {MAX_DRAWN - 1} best of {count} groups"
        note(f"the files in figures/ show {best}; report.html has all")
    if len(panels) > MAX_PANELS:
        first = f"the first {MAX_PANELS} of {len(panels)} conditions"
        note(f"the files in figures/ show {first}; choose others with --where")
    return [panel._replace(rows=panel.rows[:MAX_DRAWN]) for panel in panels[:MAX_PANELS]]


def _can_draw() -> bool:
    """Return whether matplotlib, which is optional, can be imported."""
    try:
        import_module("decentral.analysis.reports.plot")
    except ImportError:
        return False
    return True
