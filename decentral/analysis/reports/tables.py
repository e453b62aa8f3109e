"""Tabulate final results and differences from the baseline as Markdown, LaTeX and CSV."""

import math
import re
import textwrap
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence, Sized
from dataclasses import dataclass, field, replace
from itertools import groupby

import numpy as np

from decentral.analysis.results import columns as names
from decentral.analysis.results import transient, worker_noise
from decentral.analysis.results.final_results import Cell, Results
from decentral.analysis.results.groups import Group, runs_of, short, value_of
from decentral.analysis.results.runs import Run, listed_methods
from decentral.analysis.results.scores import Column, bound_notes
from decentral.analysis.results.statistics import LEVEL, Comparison
from decentral.config.options import choose
from decentral.utils.quoting import csv_text, latex_text, markdown_text
from decentral.utils.units import Precision, scale, written_with_spread

MAX_HEADER_CHARS = 16  # per line of a column title in LaTeX
DEFAULT_CONDITIONS = "default conditions"  # the heading of groups without the varied keys
P_HOLM = "p (Holm)"
MAX_ROWS = 500  # in the attendance table of sites
# The captions of the further tables on the page.
TARGETS = "What targets cost."
OF_EMA = "The moving average of the weights."
VALIDATION = "On the validation set."
TRAINING = "The workers at the end."
WORKERS = "The mean of the workers' results, and the worst result."


@dataclass(frozen=True)
class Table:
    """A table of strings.

    Attributes:
        caption: The explanation of the table.
        head: The titles of the columns.
        rows: The cells.
        best: The (row, column) indices of the cells to highlight.
        headings: The conditions, by the index of their first row.
        baselines: The rows to mark as a baseline.
        words: The columns that hold words. They are aligned to the left, and may wrap.
    """

    caption: str
    head: list[str]
    rows: list[list[str]]
    best: frozenset[tuple[int, int]] = frozenset()
    headings: Mapping[int, str] = field(default_factory=dict)
    baselines: Collection[int] = ()
    words: Collection[int] = (0,)


def headings_of(sections: Sequence[tuple[str, Sized]]) -> dict[int, str]:
    """Return `Table.headings`, given the name and the rows of each condition."""
    if len(sections) == 1 and not sections[0][0]:
        return {}
    headings = {}
    start = 0
    for name, rows in sections:
        if len(rows):
            headings[start] = name or DEFAULT_CONDITIONS
        start += len(rows)
    return headings


def settings_columns(results: Results) -> dict[str, list[str]]:
    """Format each group's picked values, and the steps that fit into its budget, by title."""
    groups = results.groups
    columns = {
        f"picked {key.removeprefix('optimizer.')}": [value_text(group, key) for group in groups]
        for key in sorted(results.picked)
    }
    if any(run.budget for run in runs_of(groups)):
        columns["steps"] = [_range([run.steps for run in group.shown]) for group in groups]
    return columns


def worth_columns(results: Results) -> dict[str, list[str]]:
    """Format each group's worth under the title `speed-up`, or return {} if no group has one."""
    worths = [str(results.worths.of(group)) for group in results.groups]
    return {"speed-up": worths} if {*worths} != {"–"} else {}


def value_text(group: Group, key: str) -> str:
    """Format the runs' value of the config `key` for a table cell, or a dash if it is missing."""
    value = value_of(group.config, key)
    return "–" if value is None else short(value)


def choose_columns(results: Results, wanted: Sequence[str]) -> list[Column]:
    """Select the result columns named in `wanted`, plus the costs of reaching any targets.

    `bytes` and `time` are valid names too. An empty `wanted` selects the main metric. If there are
    no targets either, the bytes sent and the simulated time are added.

    Raises:
        UserError: If a name is unknown.
    """
    known = {column.name: column for column in results.columns if not column.is_target}
    short = {axis.name: known[axis.column] for axis in names.AXES if axis.column in known}
    targets = [column for column in results.columns if column.is_target]
    if not wanted:
        return [results.main, *(targets or short.values())]
    return [*(choose(known | short, name, "--column", "result") for name in wanted), *targets]


def finals(results: Results, columns: Sequence[Column] | None = None) -> Table:
    """Tabulate the final results, with one row per config: mean ± standard deviation over seeds.

    `columns` selects the results to show; by default, all.
    """
    if columns is None:
        columns = sorted(results.columns, key=lambda column: column is not results.main)
    shown = [column for column in columns if any(column.by_seed(g.runs) for g in results.groups)]
    is_main_shown = results.main in shown
    table = [
        ("", [*results.variants]),
        ("runs", [group.status for group in results.groups]),
        *settings_columns(results).items(),
    ]
    budgeted = {run.budget.column for run in runs_of(results.groups) if run.budget}
    best = set()
    for column in shown:
        # Workers that agree less fit their local data better, so the lowest `loss` is not the best.
        is_ranked = column.name != "loss" or column is results.main
        is_noisy = worker_noise.explanation(results.groups, [column.name])
        is_ranked = is_ranked and column.name not in budgeted and not is_noisy
        start = 0
        for _, rows in results.panels if is_ranked else ():
            best |= {(start + rows.index(row), len(table)) for row in results.best(rows, column)}
            start += len(rows)
        table.append((column.title, format_column(column, [g.runs for g in results.groups])))
        if column is results.main:
            table += worth_columns(results).items()
    caption = ["Final results: mean ± standard deviation over seeds. The best mean is bold."]
    if is_main_shown and results.criterion is not results.main:
        title = results.criterion.title
        caption.append(f"The {title} selects the winner, and orders the rows below the baseline.")
    if 1 < sum(group.is_finalist for group in results.groups) < len(results.groups):
        caption.append(
            "Only the finalists compete for that. They have more seeds, so compare them with other"
            " rows by the differences or the curves, which use the shared seeds."
        )
    elif len({(*cell.values,) for cell in results.cells_of(results.main.name) if cell.values}) > 1:
        caption.append("Groups are compared on the seeds that they share.")
    if is_main_shown and worth_columns(results):
        loss = results.worths.loss.title
        caption.append(f"Speed-up: over one machine, in time to reach the same {loss}.")
    order = [row for _, rows in results.panels for row in rows]
    return Table(
        " ".join([*caption, *_moments(shown, results)]),
        [title for title, _ in table],
        [[cells[row] for _, cells in table] for row in order],
        frozenset(best),
        headings_of(results.panels),
        [place for place, row in enumerate(order) if results.baselines[row] == row],
    )


def transient_stages(results: Results) -> list[Table]:
    """Tabulate the transient stages by method and condition, or return [] if there are none."""
    if not results.stages:
        return []
    methods = listed_methods([group.runs[0] for group in results.groups])
    places = {method: place for place, method in enumerate(methods)}
    listed = sorted(results.stages, key=lambda r: places.get(results.groups[r].method, len(places)))
    variants = [*dict.fromkeys(results.variants[row] for row in listed)]
    lines = [["", *variants]]
    for name, rows in results.panels:
        stages = {results.variants[r]: str(results.stages[r]) for r in rows if r in results.stages}
        lines.append([name or "steps", *(stages.get(variant, "–") for variant in variants)])
    head, *rows = lines if len(lines) > len(lines[0]) else map(list, zip(*lines, strict=True))
    return [Table(transient.explanation([*results.stages.values()]), head, rows)]


def one_machine(results: Results) -> list[Table]:
    """Tabulate the steps and the loss of `results.references`, or return [] if there are none."""
    loss = results.worths.loss
    rows = [
        [
            group.label,
            _range([run.steps for run in group.shown]),
            format_cell(loss, [loss.value(run) for run in group.finished]),
        ]
        for group in results.references
    ]
    caption = "One machine with less and more time. Speed-ups are interpolated between these runs."
    return [Table(caption, ["", "steps", loss.title], rows)] if rows else []


def _moments(columns: Sequence[Column], results: Results) -> list[str]:
    """Return caption sentences on when each metric is measured, such as before the averaging."""
    bounds = bound_notes(columns, results.groups)
    # In a launched run, the user's loop decides when to measure.
    if any(group.config["engine"] == "launch" for group in results.groups):
        return bounds
    subjects = {"loss": "The workers' loss", "consensus_distance": "The consensus distance"}
    sentences = {}
    for column in columns:
        if not column.is_target and (moment := names.moment(column.name, results.groups)):
            subject = subjects.get(names.at_record(column.name), column.title.capitalize())
            if names.is_local_model_metric(column.name, results.groups):
                subject = "Each worker's own model"
            sentences[f"{subject} is measured {moment}."] = None
    noise = worker_noise.explanation(results.groups, [column.name for column in columns])
    return [*sentences, *([f"Note that {noise}."] if noise else []), *bounds]


def for_page(results: Results) -> tuple[list[Table], list[Table]]:
    """Split the final results into tables that fit a browser window.

    Returns:
        The tables to show, beginning with the mean model's results and their costs, and the tables
        of the workers' own models, which the page folds away.
    """
    by_caption: dict[str, list[Column]] = defaultdict(list)
    for column in results.columns:
        if column is not results.main:
            by_caption[_caption_of(column, results.groups)].append(column)
    first = sorted(by_caption.pop("", []), key=lambda column: column.unit == "number")
    shown, folded = [finals(results, [results.main, *first])], []
    repeated = ["runs", *settings_columns(results)]
    for about in filter(by_caption.__contains__, (TARGETS, OF_EMA, VALIDATION, TRAINING, WORKERS)):
        columns = by_caption[about]
        table = drop_columns(finals(results, columns), repeated)
        table = replace(table, caption=" ".join([about, *_moments(columns, results)]))
        (folded if about == WORKERS else shown).append(table)
    return shown, folded


def _caption_of(column: Column, groups: Sequence[Group]) -> str:
    """Return the caption of the page's table for `column`, or "" for the first table."""
    if column.is_target:
        return TARGETS
    if names.is_local_model_metric(column.name, groups):
        return WORKERS
    if names.is_worker_metric(column.name):
        return TRAINING
    if "validation_" in column.name:
        return VALIDATION
    return OF_EMA if names.is_ema(column.name, groups) else ""


def format_column(column: Column, cells: Sequence[Sequence[Run]]) -> list[str]:
    """Format the results of each cell's runs, with the same unit and the same decimal places.

    An inexact cost begins with its mean lower bound, as in `80 to 120 ± 20 ms`.
    """
    values = [[*column.by_seed(runs).values()] for runs in cells]
    like = Precision.of(values)
    texts = []
    for runs, highs in zip(cells, values, strict=True):
        text = format_cell(column, highs, like)
        lows = [*column.lower_bounds(runs).values()]
        if lows != highs and math.isfinite(sum(highs)):
            low = re.sub(r" ± \S+", "", format_cell(column, lows, like)) if any(lows) else "0"
            unit = text.split()[-1]
            text = f"{low.removesuffix(f' {unit}')} to {text}"
        texts.append(text)
    return texts


def format_cell(column: Column, values: Sequence[float], like: Precision | None = None) -> str:
    """Format the `values` of all seeds as mean ± standard deviation, in the unit of `column`.

    NaN is ignored. If any value is infinite, return a count such as `1 of 3 finite` instead.
    `like` sets the unit and the decimal places, unless the values are much smaller.
    """
    values = [value for value in values if not math.isnan(value)]
    finite = sum(map(math.isfinite, values))
    if finite < len(values):
        return f"{finite} of {len(values)} {column.missing}"
    return written_with_spread(values, column.unit, like) if values else "–"


def differences(results: Results, column: Column, omitted: Collection[str] = ()) -> Table:
    """Tabulate each group's difference from the baseline in `column`, with significance tests.

    `omitted` has the titles of the columns to leave out.
    """
    cells = results.cells[results.columns.index(column)]
    sections: dict[str, list[list[str]]] = defaultdict(list)
    listed = set()  # one machine may be in several panels
    for name, numbers in results.panels:
        for number in numbers:
            baseline = results.baselines[number]
            is_elsewhere = baseline not in numbers and results.groups[number].runs[0].point.length
            if baseline == number or number in listed or is_elsewhere:
                continue
            listed.add(number)
            against = "no baseline" if baseline is None else f"from {results.legend(baseline)}"
            other = Cell({}) if baseline is None else cells[baseline]
            row = [results.variants[number], *_difference_texts(cells[number], other, column)]
            sections[f"{name or DEFAULT_CONDITIONS}: {against}"].append(row)
    title = f"{column.title[0].upper()}{column.title[1:]}"
    caption = f"{title}: difference from {results.baseline_name}."
    for note in bound_notes([column], results.groups, "these differences are of upper bounds"):
        caption += f" {note}"
    caption += " The intervals and p (Holm) are corrected for multiple comparisons"
    table = Table(
        f"{caption}." if "p" in omitted else f"{caption}, and p is not.",
        ["", "difference", "95% interval", "p", P_HOLM, "test", "seeds needed"],
        [row for rows in sections.values() for row in rows],
        headings=headings_of([*sections.items()]) if len(results.panels) > 1 else {},
    )
    return drop_columns(table, omitted)


def p_text(p: float) -> str:
    """Format a p-value. Rounding never moves it across the level of significance."""
    if p < 0.001:
        return "< 0.001"
    return f"{min(p, LEVEL - 0.001) if p < LEVEL else p:.3f}"


def _seeds_needed(comparison: Comparison) -> str:
    """Return the number of seeds that have shown the difference, or `>N` if N seeds have not."""
    return str(comparison.seeds) if comparison.is_significant else f">{comparison.seeds}"


def _difference_texts(cell: Cell, baseline: Cell, column: Column) -> list[str]:
    comparison = cell.comparison
    row = ["–"] * 6
    if comparison is not None:
        factor, unit = scale(max(map(abs, comparison.interval)), column.unit)
        numbers = (comparison.difference, *comparison.interval)
        difference, low, high = (f"{number / factor:+.3g}" for number in numbers)
        row = [f"{difference} {unit}".strip(), f"{low} to {high} {unit}".strip()]
        row += [p_text(comparison.p), p_text(comparison.p_holm)]
        row.append("paired" if comparison.paired else "Welch")
        row.append(_seeds_needed(comparison))
    elif cell.is_unresolved:
        row[1] = "too few evaluations"
    elif cell.difference is not None:
        factor, unit = scale(abs(cell.difference), column.unit)
        row[0] = f"{cell.difference / factor:+.3g} {unit}".strip() if cell.difference else "0"
        seeds = min(len(cell.values), len(baseline.values))
        row[1] = "the same in each seed" if seeds > 1 else "one seed"
        if cell.is_equal and cell.difference:
            row[1] = "only rounding"
    return row


def attendance(run: Run) -> Table:
    """Tabulate each site's steps per round, merging consecutive rounds with the same sites."""
    sites = sorted({site for steps in run.rounds for site in steps})
    rows = []
    for present, same in groupby(enumerate(run.rounds, 1), key=lambda item: item[1].keys()):
        numbers, steps = zip(*same, strict=True)
        cells = [
            _range([round_steps[site] for round_steps in steps]) if site in present else "–"
            for site in sites
        ]
        rows.append([_range(numbers), *cells])
    caption = f"Steps of each site in a round of {run.url}. A dash: it did not take part."
    if len(rows) > MAX_ROWS:
        caption += f" These are the last {MAX_ROWS} of {len(rows)} rows."
    return Table(caption, ["round", *sites], rows[-MAX_ROWS:])


def _range(values: Sequence[int]) -> str:
    low, high = min(values), max(values)
    return f"{low:,}" if low == high else f"{low:,} to {high:,}"


def for_papers(results: Results, wanted: Sequence[str]) -> list[Table]:
    """Build compact tables for a paper: the final results and the differences from the baseline.

    `wanted` names the result columns of the first table. The second covers only the main metric.
    """
    final_table = finals(results, choose_columns(results, wanted))
    statuses = {group.status for group in results.groups}
    if len(statuses) == 1 and all(group.finished == group.runs for group in results.groups):
        caption = final_table.caption.replace("over seeds", f"over {statuses.pop()}")
        final_table = replace(drop_columns(final_table, ["runs"]), caption=caption)
    differing = differences(results, results.main, ["p", "test", "seeds needed"])
    return [final_table, differing] if differing.rows else [final_table]


def drop_columns(table: Table, titles: Collection[str]) -> Table:
    """Return `table` without the columns that have these titles."""
    kept = [place for place, title in enumerate(table.head) if title not in titles]
    head, *rows = ([row[place] for place in kept] for row in (table.head, *table.rows))
    best = frozenset((row, kept.index(place)) for row, place in table.best if place in kept)
    words = tuple(kept.index(place) for place in table.words if place in kept)
    return replace(table, head=head, rows=rows, best=best, words=words)


def markdown(tables: Sequence[Table]) -> str:
    """Render tables as GitHub-flavoured Markdown."""
    lines: list[str] = []
    for table in tables:
        head, *rows = _escaped(table, markdown_text, "**{}**")
        rule = ["---" if place in table.words else "---:" for place in range(len(head))]
        for place, heading in sorted(table.headings.items(), reverse=True):
            rows.insert(place, [f"*{markdown_text(heading)}*", *[""] * (len(head) - 1)])
        lines += [markdown_text(table.caption), ""]
        lines += [f"| {' | '.join(row)} |" for row in (head, rule, *rows)]
        lines.append("")
    return "\n".join(lines)


def _escaped(table: Table, escape: Callable[[str], str], bold: str) -> list[list[str]]:
    """Return the header and the rows of `table`, with `escape` applied to each cell.

    The best cells are highlighted with the format string `bold`, such as `**{}**`.
    """
    rows = [
        [
            bold.format(escape(cell)) if (number, place) in table.best else escape(cell)
            for place, cell in enumerate(row)
        ]
        for number, row in enumerate(table.rows)
    ]
    return [[escape(cell) for cell in table.head], *rows]


def latex(tables: Sequence[Table]) -> str:
    r"""Render tables as LaTeX for `\input`.

    The output requires booktabs, and graphicx to shrink tables that are too wide.
    """
    lines = [r"% \usepackage{booktabs,graphicx}"]
    for table in tables:
        _, *rows = (
            " & ".join(row) + r" \\" for row in _escaped(table, latex_text, r"\textbf{{{}}}")
        )
        for place, heading in sorted(table.headings.items(), reverse=True):
            text = rf"\emph{{{latex_text(heading)}}}"
            rows.insert(place, rf"\multicolumn{{{len(table.head)}}}{{l}}{{{text}}} \\")
        alignment = "".join("l" if at in table.words else "r" for at in range(len(table.head)))
        lines += [
            r"\begin{table}",
            r"\centering",
            rf"\caption{{{latex_text(table.caption)}}}",
            r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%",
            rf"\begin{{tabular}}{{{alignment}}}",
            r"\toprule",
            " & ".join(map(_latex_head, table.head)) + r" \\",
            r"\midrule",
            *rows,
            r"\bottomrule",
            r"\end{tabular}}",
            r"\end{table}",
            "",
        ]
    return "\n".join(lines)


def _latex_head(text: str) -> str:
    together = re.sub(r"(?<=[≥≤]) ", "\N{NO-BREAK SPACE}", text)
    wrapped = textwrap.wrap(together, MAX_HEADER_CHARS, break_long_words=False)
    lines = [latex_text(line) for line in wrapped]
    return r"\shortstack[r]{" + r" \\ ".join(lines) + "}" if len(lines) > 1 else latex_text(text)


def comma_separated(results: Results) -> str:
    """Render all results as CSV at full precision, with one row per group and result."""
    rows = []
    for column, cells in (*zip(results.columns, results.cells, strict=True), *results.csv_only):
        for number, (group, cell) in enumerate(zip(results.groups, cells, strict=True)):
            values = [value for value in cell.values.values() if math.isfinite(value)]
            row = {
                "group": group.label,
                "figure": column.name,
                "runs": len(cell.values),
                "finite": len(values),
                "mean": np.mean(values) if values else None,
                "sd": np.std(values, ddof=1) if len(values) > 1 else None,
                "baseline": results.baseline_label(number),
                "difference": cell.difference,
            }
            if (comparison := cell.comparison) is not None:
                row |= {name: getattr(comparison, name) for name in ("low", "high", "p")}
                row["test"] = "paired" if comparison.paired else "welch"
                if column in results.columns:  # the others are outside of the correction
                    row["p_holm"] = comparison.p_holm
                    row["low_holm"], row["high_holm"] = comparison.interval
                row["seeds_needed"] = _seeds_needed(comparison)
            rows.append(row)
    for number, stage in results.stages.items():
        row = {"group": results.groups[number].label, "figure": transient.NAME, "runs": stage.seeds}
        steps = stage.steps if stage.is_resolved else None
        rows.append(row | {"mean": steps, "low": stage.low, "high": stage.high})
    head = ["group", "figure", "runs", "finite", "mean", "sd", "baseline"]
    head += [
        "difference",
        "low",
        "high",
        "p",
        "p_holm",
        "test",
        "seeds_needed",
        "low_holm",
        "high_holm",
    ]
    return csv_text([head, *(map(row.get, head) for row in rows)])
