"""`decentral report`: tables and figures of finished runs.

runs.py reads the runs, choice.py leaves some out, and groups.py groups them. comparison.py,
tables.py, curves.py and networks.py compute the results, and page.py and plot.py show them.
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
from decentral.tools.report.columns import parse_targets, warn_of_own_models

__all__ = ["write"]

MAX_CURVES = 8  # that the page shows at first
MAX_DRAWN = 24  # in a PNG or SVG file; with 80, its layout takes minutes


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
    """Report on the runs at and below some directories. Returns the path of `report.html`.

    out       folder for report.html, table.md, table.tex, table.csv, and figures/
    only      leave out all runs but those with this name or folder, such as `ours*`
    where     leave out all runs but those with this `KEY=VALUE` in their config, such as
              `algorithm.name=gossip*`; of several values of a key, one must fit
    baseline  group to compare the others with: its label, a unique part of the label, or the
              directory of one of its runs; by default the sweep's `compare.baseline`, or else the
              first with Parallel SGD, or else the first
    x         the first horizontal axis: step, bytes, rounds, time (simulated), or wall
    targets   `COLUMN=NUMBER`, such as `eval_accuracy=0.95`: also report steps, bytes and simulated
              time to this value
    columns   results in table.tex, such as `eval_accuracy` and `bytes`; by default the main result
              and its costs
    figures   also write PNG and SVG files, which takes most of the time

    `say` receives a message for everything that the report leaves out, and the warnings of the runs
    and their sweeps. `runs_code` is whether to call the users' functions that make topologies, for
    their pictures.

    Raises UserError if there is no readable run, or if an argument does not fit the runs.
    """
    noted: list[str] = []

    def note(line: str) -> None:
        noted.append(line)
        say(line)

    all_runs = sweeps.in_order(runs.read_all(directories, note))
    found = choice.choose(all_runs, only, where, note)
    filters = ", ".join([*only, *where])
    chosen = f"{len(found)} of {len(all_runs)} runs: {filters}" if filters else ""
    best, picked = sweeps.without_others(found, {word.partition("=")[0] for word in where})
    if len(best) < len(found):
        others, key = len(found) - len(best), min(picked)
        note(f"runs without the sweep's best {key}: {others}; to see all, --where '{key}=*'")
    best, references = sweeps.split_references(best, only)
    grouped = groups.group(best, note, sweeps.methods(all_runs))
    warn_of_own_models(grouped, columns, note)
    warnings = run_warnings.collect(grouped)
    for warning in warnings:
        say(f"warning: {warning}")
    if len(grouped) > looks.MOST:
        note(f"there are {len(grouped)} curves, of which only {looks.MOST} can look different")
    # Chosen before the groups are ranked. A baseline that was the best by chance would make others
    # look worse.
    against = groups.choose_baseline(grouped, baseline)
    made = tables.ranked(grouped)
    made.sort(key=lambda group: group is not against)  # the baseline comes first
    charts, axes = curves.charts(made), curves.axes(made)
    if x not in [axis.name for axis in axes]:
        allowed = ", ".join(axis.name for axis in axes)
        raise UserError(f"must be {allowed}; got {x!r}", "--x")
    results = tables.final_results(made, against, parse_targets(targets, made), columns, picked)
    if results.is_main_chosen:
        charts.sort(key=lambda chart: chart.column != results.main.name)
    for_papers = tables.for_papers(results, columns)
    visible = range(min(MAX_CURVES, len(made)))
    drawn = networks.networks(made, note, runs_code=runs_code)
    out = Path(out)
    for folder in (out, out / "figures"):
        if folder.is_symlink():  # in somebody else's directory it may lead to the user's files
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
                if len(made) > MAX_DRAWN:
                    best = f"the baseline and the {MAX_DRAWN - 1} best of {len(made)} groups"
                    note(f"the files in figures/ show {best}; report.html has all")
                plot.write(out / "figures", made[:MAX_DRAWN], charts, axes, drawn)
        crossed = grids.of_report(made, picked, results.main)
        alone = tables.one_machine(groups.group(references, note))
        shown = [tables.finals(results), *crossed, *alone]
        shown.append(tables.differences(results, results.main))
        texts = {
            "table.md": tables.markdown(shown),
            "table.tex": tables.latex([*for_papers, *crossed]),
            "table.csv": tables.comma_separated(results),
            "report.html": page.html(
                results,
                charts,
                axes,
                visible,
                drawn,
                x,
                noted,
                chosen,
                [*crossed, *alone],
                warnings,
            ),
        }
        for name, text in texts.items():
            write_atomically(out / name, text.encode("utf-8", "replace"))
    except OSError as error:
        reason = error.strerror or error
        raise UserError(f"cannot write {out}: {reason}; choose another folder", "--out") from None
    return out / "report.html"
