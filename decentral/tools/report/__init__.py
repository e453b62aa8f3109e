"""`decentral report`: write tables and figures for finished runs.

`runs.py` reads the runs, `choice.py` filters them, and `groups.py` groups them. `comparison.py`,
`tables.py`, `curves.py` and `networks.py` compute the results. `page.py` and `plot.py` render them.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from decentral.errors import UserError
from decentral.imports import install_command
from decentral.records.run_directory import write_atomically
from decentral.tools.report import (
    choice,
    curves,
    grids,
    groups,
    looks,
    networks,
    page,
    run_warnings,
    runs,
    sweeps,
    tables,
)
from decentral.tools.report.columns import parse_targets, warn_if_models_identical

__all__ = ["write"]

MAX_CURVES = 8  # curves that are visible when the page opens
MAX_DRAWN = 24  # curves in a PNG or SVG file; with 80, the layout takes minutes


def write(
    directories: Sequence[str | Path],
    out: str | Path,
    *,
    only: Sequence[str] = (),
    where: Sequence[str] = (),
    baseline: str | None = None,
    x: str = "step",
    targets: Sequence[str] = (),
    columns: Sequence[str] = (),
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
        baseline: The group to compare the others with: its label, a unique part of the label, or
            the directory of one of its runs. Defaults to the sweep's `compare.baseline`, then to
            the first group with Parallel SGD, then to the first group.
        x: The initial x-axis: `step`, `epoch`, `bytes`, `rounds`, `time` (simulated) or `wall`.
        targets: Targets as `COLUMN=NUMBER`, such as `eval_accuracy=0.95`. The report adds the
            steps, bytes and simulated time needed to reach each target.
        columns: The results to put in `table.tex`, such as `eval_accuracy` and `bytes`. Defaults to
            the main result and its costs.
        figures: Whether to also write PNG and SVG files, which takes most of the time.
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
    notes: list[str] = []

    def note(line: str) -> None:
        notes.append(line)
        say(line)

    all_runs = sweeps.in_order(runs.read_all(directories, note))
    selected = choice.choose(all_runs, only, where, note)
    filters = ", ".join([*only, *where])
    chosen = f"{len(selected)} of {len(all_runs)} runs: {filters}" if filters else ""
    best, picked = sweeps.keep_picked(selected, {word.partition("=")[0] for word in where})
    if len(best) < len(selected):
        others = len(selected) - len(best)
        key = min(picked)
        note(f"runs without the sweep's best {key}: {others}; to see all, --where '{key}=*'")
    best, references = sweeps.split_references(best, only)
    grouped = groups.group(best, note, sweeps.methods(all_runs))
    warn_if_models_identical(grouped, columns, note)
    warnings = run_warnings.collect(grouped)
    for warning in warnings:
        say(f"warning: {warning}")
    if len(grouped) > looks.MAX_LOOKS:
        note(f"there are {len(grouped)} curves, of which only {looks.MAX_LOOKS} can look different")
    # Choose the baseline before ranking. A baseline that was the best by chance would make the
    # other groups look worse than they are.
    baseline_group = groups.choose_baseline(grouped, baseline)
    ranked = tables.ranked(grouped)
    ranked.sort(key=lambda group: group is not baseline_group)  # the baseline comes first
    charts = curves.charts(ranked)
    axes = curves.axes(ranked)
    if x not in [axis.name for axis in axes]:
        allowed = ", ".join(axis.name for axis in axes)
        raise UserError(f"must be {allowed}; got {x!r}", "--x")
    results = tables.final_results(
        ranked, baseline_group, parse_targets(targets, ranked), columns, picked
    )
    if results.is_main_chosen:
        charts.sort(key=lambda chart: chart.column != results.main.name)
    for_papers = tables.for_papers(results, columns)
    visible = range(min(MAX_CURVES, len(ranked)))
    topologies = networks.networks(ranked, note, runs_code=runs_code)
    out = Path(out)
    for folder in (out, out / "figures"):
        if folder.is_symlink():  # a link in someone else's directory may point to the user's files
            raise UserError(f"{folder} is a link; name the folder that it leads to", "--out")
    try:
        out.mkdir(parents=True, exist_ok=True)
        if figures:
            try:
                from decentral.tools.report import plot  # matplotlib is optional
            except ImportError:
                note(
                    "PNG and SVG files need matplotlib, which is not installed;"
                    f" {install_command('plot')}"
                )
            else:
                if len(ranked) > MAX_DRAWN:
                    best = f"the baseline and the {MAX_DRAWN - 1} best of {len(ranked)} groups"
                    note(f"the files in figures/ show {best}; report.html has all")
                plot.write(out / "figures", ranked[:MAX_DRAWN], charts, axes, topologies)
        grid_tables = grids.method_grid(ranked, picked, results.main)
        one_machine_tables = tables.one_machine(groups.group(references, note))
        shown = [tables.finals(results), *grid_tables, *one_machine_tables]
        shown.append(tables.differences(results, results.main))
        texts = {
            "table.md": tables.markdown(shown),
            "table.tex": tables.latex([*for_papers, *grid_tables]),
            "table.csv": tables.comma_separated(results),
            "report.html": page.html(
                results,
                charts,
                axes,
                visible,
                topologies,
                x,
                notes,
                chosen,
                [*grid_tables, *one_machine_tables],
                warnings,
            ),
        }
        for name, text in texts.items():
            write_atomically(out / name, text.encode("utf-8", "replace"))
    except OSError as error:
        reason = error.strerror or error
        raise UserError(f"cannot write {out}: {reason}; choose another folder", "--out") from None
    return out / "report.html"
