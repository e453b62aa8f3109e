"""The first lines of a report: which group is best, and whether its seeds show that."""

import math
from collections.abc import Iterator

from decentral.tools.report.comparison import LEVEL, compare
from decentral.tools.report.tables import Results, format_cell


def answers(results: Results) -> Iterator[str]:
    """Yield a paragraph for each set of conditions under which several groups have a result."""
    main = results.main
    cells = results.cells[results.columns.index(main)]

    def described(row: int) -> str:
        worth = results.after.get("worth", ["–"] * len(cells))[row]
        value = format_cell(main, [*cells[row].values.values()])
        return f"{results.groups[row].label} ({value}{f', worth {worth}' * (worth != '–')})"

    def corrected(p: float, best: int, second: int, rivals: list[int]) -> float:
        """Return a corrected p-value for the lead that does not contradict the report's table."""
        for row, other in (best, second), (second, best):
            if results.baselines[row] == other and (holm := cells[row].holm) is not None:
                return holm
        over_baseline = cells[best].holm if results.baselines[best] in rivals else None
        return max(p * (len(rivals) - 1), over_baseline or 0)  # any other could have come second

    for name, rows in results.contests:
        rows = [
            row for row in rows if math.isfinite(cells[row].mean) and results.groups[row].may_win
        ]
        if len(rows) < 2 or main.higher is None:
            continue
        best, second, *_ = sorted(rows, key=lambda row: cells[row].mean, reverse=main.higher)
        test = compare(cells[best].values, cells[second].values)
        if cells[best].mean == cells[second].mean:
            verdict = "They tie."
        elif test is None:
            verdict = "These seeds allow no test of that difference."
        elif corrected(test.p, best, second, rows) < LEVEL:
            verdict = "The difference is significant."
        else:
            verdict = "With these seeds, the difference may be chance."
        subject = f"With {name}, the best" if name else "The best"
        yield (
            f"{subject} {main.title} is that of {described(best)}, followed by"
            f" {described(second)}. {verdict}"
        )
