"""The first lines of a report: which group is best, and whether its seeds show that."""

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from decentral.tools.report.comparison import LEVEL, compare
from decentral.tools.report.tables import Results, format_column
from decentral.tools.units import written

SIGNIFICANT = "The difference is significant."
TIE = "They tie."
NO_TEST = "These seeds allow no test of that difference."
CHANCE = "With these seeds, the difference may be chance."


class Ranking(NamedTuple):
    """The groups that may win under one set of conditions.

    Attributes:
        conditions: A description of the conditions. Empty if all groups share them.
        rows: The indices of the groups, the best first.
    """

    conditions: str
    rows: list[int]


def rankings(results: Results) -> Iterator[Ranking]:
    """Yield a ranking by the main metric for each set of conditions under which a group may win."""
    main, cells = results.main, results.cells_of(results.main.name)
    for name, rows in results.contests if main.higher is not None else ():
        rows = [r for r in rows if math.isfinite(cells[r].mean) and results.groups[r].may_win]
        if rows:
            yield Ranking(
                name, sorted(rows, key=lambda r: cells[r].mean, reverse=bool(main.higher))
            )


def verdict(results: Results, rows: Sequence[int]) -> str:
    """Return a sentence on whether the first of `rows` is significantly better than the second."""
    best, second, *_ = rows
    cells = results.cells_of(results.main.name)
    if cells[best].mean == cells[second].mean:
        return TIE
    if (test := compare(cells[best].values, cells[second].values)) is None:
        return NO_TEST
    return SIGNIFICANT if _corrected(results, test.p, rows) < LEVEL else CHANCE


def _corrected(results: Results, p: float, rows: Sequence[int]) -> float:
    """Return a corrected p-value for the lead that does not contradict the report's table."""
    best, second, *_ = rows
    cells = results.cells_of(results.main.name)
    for row, other in (best, second), (second, best):
        if results.baselines[row] == other and (holm := cells[row].holm) is not None:
            return holm
    over_baseline = cells[best].holm if results.baselines[best] in rows else None
    return max(p * (len(rows) - 1), over_baseline or 0)  # any other could have come second


def described(results: Results, row: int) -> str:
    """Describe the result of a group: its main metric, its worth, its bytes and its time."""
    main = results.main
    values = [[*cell.values.values()] for cell in results.cells_of(main.name)]
    words = [format_column(main, values)[row]]
    if (worth := results.after.get("worth", ["–"] * len(results.groups))[row]) != "–":
        words.append(f"worth {worth}")
    sent, seconds = (results.cells_of(name)[row].mean for name in ("bytes_sent", "sim_time_s"))
    if math.isfinite(sent):
        words.append(f"{written(sent, 'bytes', 3)} sent")
    if math.isfinite(seconds):
        words.append(f"{written(seconds, 'seconds', 3)} simulated")
    return ", ".join(words)


def answers(results: Results) -> Iterator[str]:
    """Yield a paragraph for each set of conditions under which several groups have a result."""
    for conditions, rows in rankings(results):
        if len(rows) > 1:
            best, second = (
                f"{results.groups[r].legend} ({described(results, r)})" for r in rows[:2]
            )
            subject = f"With {conditions}, the best" if conditions else "The best"
            yield (
                f"{subject} {results.main.title} is that of {best}, followed by {second}."
                f" {verdict(results, rows)}"
            )
