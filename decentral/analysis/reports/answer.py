"""The first lines of a report: which method is best, and what the seeds show about the others."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import fmean

from decentral.analysis.reports.tables import (
    DEFAULT_CONDITIONS,
    P_HOLM,
    Table,
    format_column,
    headings_of,
    p_text,
)
from decentral.analysis.results import alike, conditions
from decentral.analysis.results.final_results import Results
from decentral.analysis.results.groups import Group, by_method
from decentral.analysis.results.judging import JUDGED
from decentral.analysis.results.verdicts import OPEN, Answer, Standing, Verdict
from decentral.utils.units import first_few, written

MAX_SETTINGS = 12  # rows of a single method under one condition
MAX_NAMED = 3  # groups in one sentence
COSTS = {"sim_time_s": "time", "bytes_sent": "sent"}  # with their titles


def paragraph(results: Results) -> str:
    """Name the best method if there is one condition, and say what may prevent a winner."""
    return " ".join([*_best(results), *_unlike(results), *_unequal_times(results)])


def _unlike(results: Results) -> Iterator[str]:
    """Yield a sentence if runs that are ranked together were not measured alike."""
    if found := dict.fromkeys(each for answer in results.answers for each in answer.unlike):
        yield alike.sentence([*found])


def _best(results: Results) -> Iterator[str]:
    """Yield sentences on the best method, unless it has no rival or there are other conditions."""
    answer = results.answers[0]
    if len(results.answers) > 1 or not answer.ranked or len(answer.standings) == 1:
        return

    def named(rows: Sequence[int]) -> str:
        return first_few([*map(results.legend, rows)], MAX_NAMED, "; ")

    best = answer.rows_with(Verdict.BEST, Verdict.EQUAL)
    subject = f"{results.criterion.title} {held_equal([answer])}"
    if len(best) > 1:
        yield f"Tied for the best {subject}: {named(best)}. There is no winner."
    else:
        yield f"Best {subject}: {named(best)}."
    if undecided := answer.rows_with(*OPEN):
        yield f"Undecided against {named(undecided)}."
    elif answer.rows_with(Verdict.BEHIND):
        yield f"All others are behind{f' {held_equal([answer])}' if answer.needs_race else ''}."


def _unequal_times(results: Results) -> Iterator[str]:
    """Yield sentences on the condition under which the best method is slowest, if it is slow."""
    unequal = [answer for answer in results.answers if answer.needs_race]
    if not unequal:
        return
    answer = max(unequal, key=lambda each: each.time_ratio)
    best, fastest = (results.variants[row] for row in answer.best_and_fastest)
    fact = f"{best} takes {written(answer.time_ratio, digits=2)} times as long as {fastest}"
    if len(results.answers) == 1:
        yield f"However, {fact}, so only a race in equal time can show which one to train."
        return
    yield f"The times differ widely under {len(unequal)} of {len(results.answers)} conditions."
    yield f"With {answer.conditions or DEFAULT_CONDITIONS}, {fact}."
    yield "There, only a race in equal time can show which one to train."


def held_equal(answers: Sequence[Answer]) -> str:
    """Describe what the rivals in each of the `answers` had in common, as in `in equal steps`."""
    units = {answer.held_equal and answer.held_equal[0] for answer in answers}
    if None in units:
        return "in runs of unequal length"
    names = sorted("time" if unit == "seconds" else str(unit) for unit in units)
    return f"in equal {' or '.join(names)}"


def standings(results: Results) -> list[Table]:
    """Tabulate the methods under each condition, or return [] if no group has a rival."""
    answers = results.answers
    if not results.has_rivals:
        return []
    has_methods = len(by_method(results.groups)) > 1
    sections = [(each.conditions, each.standings) for each in answers]
    if not has_methods:
        sections = [(name, listed[:MAX_SETTINGS]) for name, listed in sections]
    metrics = [results.main]
    if results.criterion is not results.main:
        metrics.insert(0, results.criterion)
    head = ["method" if has_methods else "settings", *(column.title for column in metrics)]
    head += ["difference from best", P_HOLM, *COSTS.values(), "verdict"]
    rows = []
    bold = set()
    for answer, (_, listed) in zip(answers, sections, strict=True):
        cells = [results.groups[each.row].runs for each in listed]
        values = [format_column(column, cells) for column in metrics]
        for standing, *texts in zip(listed, *values, strict=True):
            if standing.verdict in (Verdict.BEST, Verdict.EQUAL):
                bold.add((len(rows), len(head) - 1))
            group = results.groups[standing.row]
            row = [results.legend(standing.row), *texts, _difference(standing)]
            row.append(p_text(standing.test.p_holm) if standing.test else "")
            row += [cost_text(results, name, group) for name in COSTS]
            rows.append([*row, verdict_text(standing, answer, group)])
    subject = "Each method at its best" if has_methods else "The best settings"
    where = " under each condition" if len(answers) > 1 else ""
    caption = f"{subject}{where}, ranked by {results.criterion.title} {held_equal(answers)}."
    if any(each.test for answer in answers for each in answer.standings):
        caption += (
            f" Differences in {results.main.title} have 95% intervals, corrected for all rivals."
        )
    caption = " ".join([caption, *caveats(results)])
    headings = headings_of(sections)
    return [Table(caption, head, rows, frozenset(bold), headings, words=(0, len(head) - 1))]


def for_files(results: Results) -> list[Table]:
    """Return the `standings` for Markdown and LaTeX, with the `paragraph` in their caption."""
    return [
        replace(table, caption=f"{paragraph(results)} {table.caption}".lstrip())
        for table in standings(results)
    ]


def cost_text(results: Results, name: str, group: Group) -> str:
    """Format the mean of `group` in the column `name`, which is one of COSTS."""
    column = next(column for column in results.columns if column.name == name)
    values = [*column.by_seed(group.runs).values()]
    return written(fmean(values), column.unit, 3) if values else "–"


def caveats(results: Results) -> Iterator[str]:
    """Yield the sentences that a reader of the verdicts must know."""
    listed = [each for answer in results.answers for each in answer.standings]
    cells = results.cells_of(results.main.name)
    if len({(*cells[each.row].values,) for each in listed if cells[each.row].values}) > 1:
        yield "The order and the differences use only the seeds that two rows share."
    if results.main.name.startswith(JUDGED):
        yield "The judged model is a run's best model, or else its EMA, or else its last model."
    if keys := conditions.set_by_methods(results.groups, results.picked):
        yield f"The methods also differ in {', '.join(keys)}."
    if keys := conditions.model_options(results.groups, results.picked):
        yield f"This assumes that {', '.join(keys)} changes the model, and not the loss function."


def _difference(standing: Standing) -> str:
    """Format a difference with its interval, such as `+0.12 [-0.03, 0.27]`."""
    difference = standing.difference
    if difference is None:
        return ""
    if standing.test is None:
        return f"{difference:+.3g}" if difference else "0"
    low, high = standing.test.interval
    size = max(abs(low), abs(high))
    if not 1e-3 <= size < 1e5:
        return f"{difference:+.1e} [{low:.1e}, {high:.1e}]"
    places = max(0, 1 - math.floor(math.log10(max((high - low) / 2, size / 100))))
    # An end that is rounded to zero would hide whether the interval contains zero.
    ends = [f"{end:.{places}f}" if round(end, places) else f"{end:.1g}" for end in (low, high)]
    return f"{difference:+.{places}f} [{', '.join(ends)}]"


def verdict_text(standing: Standing, answer: Answer, group: Group) -> str:
    """Return the verdict on `group`, which has this `standing` in `answer`."""
    if standing.verdict is Verdict.BEST and len(answer.standings) == 1:
        return "no rival"
    if standing.verdict is Verdict.BEST and answer.rows_with(*OPEN):
        return "best so far"
    if standing.verdict is Verdict.OUT and group.flaw:
        return group.flaw
    if standing.verdict is Verdict.UNDECIDED and len(group.finished) == 1:
        return "undecided, only one seed"
    return standing.verdict.value
