"""Tabulate the results of a sweep for a terminal or a notebook."""

import textwrap
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from decentral.analysis.reports import tables
from decentral.analysis.reports.answer import COSTS, caveats, cost_text, held_equal, verdict_text
from decentral.analysis.reports.tables import headings_of, value_text
from decentral.analysis.reports.text import text_lines
from decentral.analysis.results import transient
from decentral.analysis.results.columns import title
from decentral.analysis.results.final_results import Results
from decentral.analysis.results.groups import Group
from decentral.analysis.results.judging import JUDGED, recorded_name
from decentral.analysis.results.runs import BEST
from decentral.analysis.results.scores import Column
from decentral.analysis.sweeps.pick import Picked
from decentral.analysis.sweeps.spec import Sweep
from decentral.records.run_directory import GAP
from decentral.utils.units import deviation, written

METRICS = ("eval_loss", "eval_accuracy", GAP)
MAX_ROWS = 60
VERDICT = "verdict"


def result_lines(sweep: Sweep, results: Results, picked: Sequence[Picked], width: int) -> list[str]:
    """Tabulate each group's means over seeds, and its verdict, as lines of text."""
    ranked = {answer.conditions: answer.ranked for answer in results.answers}
    sections = []
    for name, members in results.panels:
        best_first = dict.fromkeys([*ranked.get(name, ()), *members])
        sections.append((name, [(results.variants[r], results.groups[r]) for r in best_first]))
    references = [(group.label, group) for group in results.references]
    if len(sections) == 1:
        sections[0][1].extend(references)
    else:
        sections.append(("one machine with less and more time", references))
    labelled = [entry for _, entries in sections for entry in entries]
    seeds = {len(group.finished) for _, group in labelled}
    columns = _columns(sweep, results, shows_seeds=len(seeds) > 1)
    rows = [[label, *(cell(group) for _, cell in columns)] for label, group in labelled[:MAX_ROWS]]
    budget = sweep.compare.budget
    end = "last step" if budget is None else f"after {written(budget.amount, budget.unit, 3)}"
    end = "best models" if results.main.name.startswith(BEST) else end
    end = "judged models" if results.main.name.startswith(JUDGED) else end
    count = f"{min(seeds)} " if len(seeds) == 1 else ""
    values = "one seed" if seeds == {1} else f"mean ± standard deviation over {count}seeds"
    caption = f"{sweep.name}: {values}, {end}"
    head = ["", *(name for name, _ in columns)]
    words = [place for place, name in enumerate(head) if name in ("", VERDICT)]
    table = tables.Table(caption, head, rows, headings=headings_of(sections), words=words)
    lines = text_lines(table, width)
    if remarks := _remarks(sweep, results, picked, len(labelled) - MAX_ROWS):
        lines += ["", *textwrap.wrap(" ".join(remarks), width)]
    return lines


def _columns(
    sweep: Sweep, results: Results, shows_seeds: bool
) -> list[tuple[str, Callable[[Group], str]]]:
    """Return the title of each column, and the function that formats a group's cell."""
    compare = sweep.compare
    known = {column.name: column for column in results.columns}
    columns: list[tuple[str, Callable[[Group], str]]] = [
        (f"best {key.removesuffix('.name').rpartition('.')[2]}", partial(value_text, key=key))
        for key in sorted(results.picked)
    ]
    if shows_seeds:
        columns.append(("seeds", lambda group: str(len(group.finished))))
    if compare.budget is not None:
        columns.append(("steps", lambda g: f"{np.mean([run.steps for run in g.shown]):,.0f}"))
    main = results.main.name
    prefix = BEST if main.startswith(BEST) else ""
    # The other recorded metrics would mix different kinds of model in one row.
    others = () if main.startswith(JUDGED) else METRICS
    for name in dict.fromkeys([main, *(prefix + name for name in others)]):
        if name in known:
            heading = title(recorded_name(known[name]), results.groups)
            columns.append((heading, partial(_mean, known[name], name == main)))
    if results.stages:
        stages = {results.groups[row].label: str(each) for row, each in results.stages.items()}
        columns.append(("transient stage", lambda group: stages.get(group.label, "")))
    if compare.one_machine:
        columns.append(("speed-up", lambda group: str(results.worths.of(group))))
    for name, heading in COSTS.items():
        if compare.budget is None or name != compare.budget.column:
            columns.append((heading, partial(cost_text, results, name)))
    if results.has_rivals:
        verdicts = {}
        for answer in results.answers:
            for standing in answer.standings:
                group = results.groups[standing.row]
                verdicts[group.label] = verdict_text(standing, answer, group)
        columns.append((VERDICT, lambda group: verdicts.get(group.label, "")))
    return columns


def _mean(column: Column, with_deviation: bool, group: Group) -> str:
    if any(run.diverged for run in group.runs):
        return "diverged"
    values = [*column.by_seed(group.runs).values()]
    if not values or not np.isfinite(values).all():
        return "–"
    mean, spread = np.mean(values), deviation(values)
    has_spread = with_deviation and len(values) > 1
    if column.name == GAP or abs(mean) >= 1e6:
        return f"{mean:.1e} ±{spread:.0e}" if has_spread else f"{mean:.1e}"
    return f"{mean:.3f} ±{spread:.3f}" if has_spread else f"{mean:.4f}"


def _remarks(sweep: Sweep, results: Results, picked: Sequence[Picked], omitted: int) -> list[str]:
    """Return the sentences below the table. `omitted` rows have not fitted into it."""
    compare = sweep.compare
    remarks = [f"table.csv has {omitted} more rows."] if omitted > 0 else []
    if compare.pick is not None:
        remarks.append(f"The best values were picked by {compare.pick.by}.")
    if edge := sum(bool(choice.at_edge) for choice in picked):
        remarks.append(
            f"In {edge} of {len(picked)} rows the best value is the lowest or highest that was"
            " tried: try more values."
        )
    if compare.finalists is not None and compare.finalists.best is not None:
        remarks.append("Compare only rows with the same seeds; the report has all differences.")
    if compare.one_machine:
        remarks.append("Speed-up: over one machine, in time to reach the same loss.")
    if results.stages:
        remarks.append(transient.explanation([*results.stages.values()]))
    if results.has_rivals:
        ranking = f"{results.criterion.title} {held_equal(results.answers)}"
        remarks += [f"The rows are ranked by {ranking}.", *caveats(results)]
    return remarks
