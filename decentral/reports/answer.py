"""The first lines of a report: which method is best, and what the seeds show about the others."""

import math
from collections.abc import Iterator, Sequence

from decentral.reports.tables import Table, format_column, headings_of
from decentral.results import conditions
from decentral.results.final_results import Results
from decentral.results.groups import Group, by_method
from decentral.results.verdicts import Answer, Standing, Verdict
from decentral.units import written

MAX_SETTINGS = 12  # rows of a single method under one condition
MAX_NAMED = 3  # groups in one sentence
MAX_STATED_SEEDS = 1000
OPEN = (Verdict.UNDECIDED, Verdict.AHEAD)


def paragraph(results: Results) -> str:
    """Name the best method, or return "" if it has no rival or there are several conditions."""
    answer = results.answers[0]
    if len(results.answers) > 1 or not answer.ranked or len(answer.standings) == 1:
        return ""

    def named(rows: Sequence[int]) -> str:
        rest = [f"{len(rows) - MAX_NAMED} more"] if len(rows) > MAX_NAMED else []
        return "; ".join([*map(results.legend, rows[:MAX_NAMED]), *rest])

    best = answer.rows_with(Verdict.BEST, Verdict.EQUAL)
    title = results.criterion.title
    text = f"Best {title}: {named(best)}."
    if len(best) > 1:
        text = f"Tied for the best {title}: {named(best)}. There is no winner."
    if undecided := answer.rows_with(*OPEN):
        return f"{text} Undecided against {named(undecided)}."
    return f"{text} All others are behind." if answer.rows_with(Verdict.BEHIND) else text


def standings(results: Results) -> list[Table]:
    """Tabulate the methods under each condition, or return [] if no group has a rival."""
    answers = results.answers
    if not any(answer.ranked and len(answer.standings) > 1 for answer in answers):
        return []
    main = results.main
    cells = results.cells_of(main.name)
    has_methods = len(by_method(results.groups)) > 1
    sections = [(each.conditions, each.standings) for each in answers]
    if not has_methods:
        sections = [(name, listed[:MAX_SETTINGS]) for name, listed in sections]
    rows = []
    bold = set()
    for answer, (_, listed) in zip(answers, sections, strict=True):
        values = format_column(main, [[*cells[each.row].values.values()] for each in listed])
        for standing, value in zip(listed, values, strict=True):
            if standing.verdict in (Verdict.BEST, Verdict.EQUAL):
                bold.add((len(rows), 3))
            verdict = _verdict(standing, answer, results.groups[standing.row])
            rows.append([results.legend(standing.row), value, _difference(standing), verdict])
    subject = "Each method at its best" if has_methods else "The best settings"
    where = " under each condition" if len(answers) > 1 else ""
    caption = [f"{subject}{where}, ranked by {results.criterion.title}.", *_remarks(results)]
    head = ["method" if has_methods else "settings", main.title, "difference from best", "verdict"]
    headings = headings_of(sections)
    return [Table(" ".join(caption), head, rows, frozenset(bold), headings, words=(0, 3))]


def _remarks(results: Results) -> Iterator[str]:
    """Yield the sentences that qualify the table of standings."""
    if any(each.interval for answer in results.answers for each in answer.standings):
        yield "Differences use the shared seeds, with 95% intervals corrected for all rivals."
    if keys := conditions.set_by_methods(results.groups, results.picked):
        yield f"The methods also differ in {', '.join(keys)}."
    if keys := conditions.model_options(results.groups, results.picked):
        yield f"This assumes that {', '.join(keys)} changes the model, and not the loss function."


def _difference(standing: Standing) -> str:
    """Format a difference with its interval, such as `+0.12 [-0.03, 0.27]`."""
    difference = standing.difference
    if difference is None:
        return ""
    if standing.interval is None:
        return f"{difference:+.3g}" if difference else "0"
    low, high = standing.interval
    size = max(abs(low), abs(high))
    if not 1e-3 <= size < 1e5:
        return f"{difference:+.1e} [{low:.1e}, {high:.1e}]"
    places = max(0, 1 - math.floor(math.log10(max((high - low) / 2, size / 100))))
    return f"{difference:+.{places}f} [{low:.{places}f}, {high:.{places}f}]"


def _verdict(standing: Standing, answer: Answer, group: Group) -> str:
    """Return the text of the column `verdict`."""
    if standing.verdict is Verdict.BEST and len(answer.standings) == 1:
        return "no rival"
    if standing.verdict is Verdict.BEST and answer.rows_with(*OPEN):
        return "best so far"
    if standing.verdict is Verdict.OUT and group.flaw:
        return group.flaw
    if standing.verdict is not Verdict.UNDECIDED:
        return standing.verdict.value
    if standing.needed is None:
        return "undecided, only one seed"
    if standing.needed > MAX_STATED_SEEDS:
        return f"undecided, over {MAX_STATED_SEEDS} seeds needed"
    return f"undecided, about {written(standing.needed)} seeds needed"
