"""The first lines of a report: which group is best, and whether its seeds show that."""

import math
from collections.abc import Iterator, Sequence
from enum import Enum
from typing import NamedTuple

from decentral.reports.tables import Table, format_column, worth_columns
from decentral.results.final_results import Results, best_first
from decentral.results.statistics import LEVEL, compare
from decentral.units import written

MAX_NAMED = 3  # groups in one cell


class Lead(Enum):
    """What the seeds show about the lead of the best group, as a table cell and as a sentence."""

    SIGNIFICANT = "significant", "The difference is significant."
    CHANCE = "may be chance", "With these seeds, the difference may be chance."
    ONE_SEED = "in one seed", "With one seed, the difference may be chance."
    NO_TEST = "no test", "These seeds allow no test of that difference."
    UNCONFIRMED = "not on test set", "The test set does not confirm this lead."
    TIE = "tie", "There is no winner."
    ALONE = "no rival", ""

    def __init__(self, cell: str, sentence: str):
        self.cell, self.sentence = cell, sentence


UNCERTAIN = frozenset([Lead.CHANCE, Lead.UNCONFIRMED])


class Ranking(NamedTuple):
    """The groups that may win under one set of conditions.

    Attributes:
        conditions: A description of the conditions. Empty if all groups share them.
        rows: The indices of the groups, the best first.
        leaders: The best of `rows`. If there are several, they tie.
    """

    conditions: str
    rows: list[int]
    leaders: list[int]


def rankings(results: Results) -> Iterator[Ranking]:
    """Yield a ranking for each set of conditions under which a group may win."""
    for name, rows in results.contests:
        ranking = Ranking(name, *best_first(results, results.criterion, rows))
        if ranking.rows:
            yield ranking


def lead(results: Results, ranking: Ranking, place: int = 1) -> Lead:
    """Judge by the main metric whether the first group of `ranking` beats the one at `place`."""
    if len(ranking.rows) == 1:
        return Lead.ALONE
    if len(ranking.leaders) > 1:
        return Lead.TIE
    best, second = ranking.rows[0], ranking.rows[place]
    if best_first(results, results.main, [best, second])[1] != [best]:
        return Lead.CHANCE if results.criterion is results.main else Lead.UNCONFIRMED
    cells = results.cells_of(results.main.name)
    if (test := compare(cells[best].values, cells[second].values)) is None:
        seeds = min(len(cells[row].values) for row in (best, second))
        return Lead.ONE_SEED if seeds == 1 else Lead.NO_TEST
    p = _corrected(results, test.p, ranking.rows, place)
    return Lead.SIGNIFICANT if p < LEVEL else Lead.CHANCE


def _corrected(results: Results, p: float, rows: Sequence[int], place: int) -> float:
    """Return a corrected p-value for the lead that does not contradict the report's table."""
    best, second = rows[0], rows[place]
    cells = results.cells_of(results.main.name)
    for row, other in (best, second), (second, best):
        if results.baselines[row] == other and (holm := cells[row].holm) is not None:
            return holm
    over_baseline = cells[best].holm if results.baselines[best] in rows[place:] else None
    return max(p * (len(rows) - 1), over_baseline or 0)  # any other could have come second


def described(results: Results, row: int) -> str:
    """Describe the result of a group: its main metric, its worth, its bytes and its time."""
    main = results.main
    values = [[*cell.values.values()] for cell in results.cells_of(main.name)]
    value = format_column(main, values)[row]
    words = [value if results.criterion is main else f"{main.title} {value}"]
    if (worth := worth_columns(results).get("worth", ["–"] * len(results.groups))[row]) != "–":
        words.append(f"worth {worth}")
    sent, seconds = (results.cells_of(name)[row].mean for name in ("bytes_sent", "sim_time_s"))
    if math.isfinite(sent):
        words.append(f"{written(sent, 'bytes', 3)} sent")
    if math.isfinite(seconds):
        words.append(f"{written(seconds, 'seconds', 3)} simulated")
    return ", ".join(words)


def paragraph(results: Results) -> str:
    """Name the two best groups, or return "" unless all groups share their conditions."""
    ranking = next(rankings(results), None)
    if len(results.contests) > 1 or ranking is None or len(ranking.rows) == 1:
        return ""
    title, verdict = results.criterion.title, lead(results, ranking)
    if verdict is Lead.TIE:
        tied = "; ".join(results.groups[row].legend for row in ranking.leaders)
        return f"Tied for the best {title}: {tied}. {verdict.sentence}"
    best, second = (
        f"{results.groups[row].legend} ({described(results, row)})" for row in ranking.rows[:2]
    )
    return f"The best {title} is that of {best}, followed by {second}. {verdict.sentence}"


def winners(results: Results) -> list[Table]:
    """Tabulate each of `rankings`, if there are several sets of conditions and any rivals."""
    ranked = [*rankings(results)]
    if len(results.contests) == 1 or all(len(ranking.rows) == 1 for ranking in ranked):
        return []
    rows = []
    for ranking in ranked:
        names = [", ".join([results.variants[r], *results.groups[r].picked]) for r in ranking.rows]
        verdict, close = lead(results, ranking), _count_close(results, ranking)
        if verdict is Lead.ONE_SEED:
            rows.append([ranking.conditions, "undecided", "–", f"{names[0]}, {verdict.cell}"])
            continue
        best = names[: min(close, MAX_NAMED)] + [f"{close - MAX_NAMED} more"] * (close > MAX_NAMED)
        sign = " = " if verdict is Lead.TIE else " ≈ "
        rows.append([ranking.conditions, sign.join(best), [*names, "–"][close], verdict.cell])
    caption = f"The best final {results.criterion.title} under each condition."
    return [Table(caption, ["condition", "best", "next", "lead"], rows)]


def _count_close(results: Results, ranking: Ranking) -> int:
    """Return how many of the first groups tie, or differ from the best only by possible chance."""
    count = len(ranking.leaders)
    while count < len(ranking.rows) and lead(results, ranking, count) in UNCERTAIN:
        count += 1
    return count
