"""Final results of each group, and how they differ from the baseline: Markdown, LaTeX and CSV."""

import html
import math
import re
import textwrap
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby

import numpy as np
import pandas as pd

from decentral.config.options import choose
from decentral.records.run_directory import GAP, OF_TRAINING, TRAIN_LOSS, higher_is_better
from decentral.tools.report import columns as names
from decentral.tools.report import sweeps
from decentral.tools.report.comparison import MAX_SEEDS, Comparison, compare, holm
from decentral.tools.report.groups import Group, short, value_of
from decentral.tools.report.runs import Run
from decentral.tools.units import scale, written_with_spread

MAIN = ("eval_accuracy", "eval_loss", GAP, TRAIN_LOSS, "loss")  # see `main_column`
LONGEST_HEAD = 16  # characters in a line of a column's title in LaTeX
MAX_ROWS = 500  # of the table of sites
MAIN_WEIGHT = 0.8  # of the main column in the correction of p-values; the others share the rest


@dataclass(frozen=True)
class Column:
    """A result of a run.

    value    nan if the run has none, inf if it is not finite
    missing  what is said of runs without a finite value: "1 of 3 finite"
    """

    name: str
    title: str
    value: Callable[[Run], float]
    unit: str = "number"
    higher: bool = False  # is better
    missing: str = "finite"
    is_target: bool = False  # the cost of reaching a target


@dataclass(frozen=True)
class Cell:
    """A result of a group: the values of its finished runs by seed, compared with the baseline's.

    holm: the p-value, corrected for all comparisons of the report.
    difference: of the means, also where nothing can be tested; None if one is not finite.
    """

    values: dict[int, float]
    comparison: Comparison | None = None
    holm: float | None = None
    difference: float | None = None

    @property
    def mean(self) -> float:
        """nan without values; inf if one is not finite."""
        return float(np.mean(list(self.values.values()))) if self.values else math.nan


@dataclass(frozen=True)
class Table:
    """Text in rows. `best` are the (row, column) to highlight."""

    caption: str
    head: list[str]
    rows: list[list[str]]
    best: frozenset[tuple[int, int]] = frozenset()


@dataclass(frozen=True)
class Results:
    """All results: cells [column][group]. `main` is the column that ranks the groups.

    `before` and `after` are columns of text on either side of the main result, by their titles: the
    picked values, the steps that fitted into a budget, and the worth.
    """

    groups: Sequence[Group]
    baseline: Group
    columns: list[Column]
    cells: list[list[Cell]]
    main: Column
    before: Mapping[str, Sequence[str]] = field(default_factory=dict)
    after: Mapping[str, Sequence[str]] = field(default_factory=dict)

    @property
    def is_main_chosen(self) -> bool:
        """Whether a sweep's pick, budget or worth has decided `main`, which then comes first."""
        return bool(self.before or self.after)


def main_column(groups: Sequence[Group]) -> str | None:
    """Return the column that ranks the groups, or None if they have no known result.

    It is the metric that their sweep picks by, or else the first of MAIN. A metric of the
    validation set is replaced by that of the test set, because picking has made it look too good.
    """
    known = names.measured(groups)
    runs = [run for group in groups for run in group.finished]
    # Runs of earlier releases have none of OF_TRAINING, so these count only if all runs have them.
    of_all = {name for name in OF_TRAINING if all(name in run.columns for run in runs)}
    preferred = MAIN[1:] if any(run.budget for run in runs) else MAIN  # races compare losses
    if worth_column := sweeps.worth_column(runs):
        preferred = (worth_column, *preferred)
    if metric := sweeps.pick_metric(runs):
        preferred = (metric.replace("validation_", "eval_"), metric, *preferred)
    return next(
        (n for n in preferred if n in known and (n in of_all or n not in OF_TRAINING)), None
    )


def ranked(groups: Sequence[Group]) -> list[Group]:
    """By their mean of the main column, the best first. Groups without a finite mean come last."""
    main = main_column(groups) or "loss"
    sign = -1 if higher_is_better(main) else 1

    def place(group: Group) -> tuple[float, str]:
        mean = float(np.mean([run.final(main) for run in group.finished] or [math.nan]))
        return sign * mean if math.isfinite(mean) else math.inf, group.label

    return sorted(groups, key=place)


def final_results(
    groups: Sequence[Group],
    baseline: Group,
    targets: Sequence[tuple[str, float]],
    asked: Collection[str] = (),
    picked: Collection[str] = (),
) -> Results:
    """All final results, and the steps, bytes and simulated time to each target. `asked`: see
    `measured`. `picked`: the keys whose values a sweep has chosen."""

    def final(column: str, title: str, unit: str = "number") -> Column:
        higher = higher_is_better(column)
        return Column(column, title, partial(Run.final, column=column), unit, higher)

    columns = [final(column, names.title(column)) for column in names.measured(groups, asked)]
    main = next((column for column in columns if column.name == main_column(groups)), None)
    columns += [final(axis.column, axis.title, axis.unit) for axis in names.AXES[1:3]]
    for goal in targets:
        columns += [cost(axis, *goal) for axis in names.AXES[:3]]
    main = main or columns[0]
    cells = _corrected([_compared(column, groups, baseline) for column in columns], columns, main)
    before = {
        f"picked {key.removeprefix('optimizer.')}": [_value(group, key) for group in groups]
        for key in sorted(picked)
    }
    if any(run.budget for group in groups for run in group.runs):
        before["steps"] = [_range([run.steps for run in group.shown]) for group in groups]
    worths = sweeps.worths([group.runs[0] for group in groups])
    after = {"worth": worths} if {*worths} != {"–"} else {}
    return Results(groups, baseline, columns, cells, main, before, after)


def _value(group: Group, key: str) -> str:
    value = value_of(group.config, key)
    return "–" if value is None else short(value)


def cost(axis: names.Axis, column: str, target: float) -> Column:
    """How far along an axis a run is when a column reaches the target."""
    goal = f"{names.title(column)} {'≥' if higher_is_better(column) else '≤'} {target:g}"
    name, title = f"{axis.column} to {column} {target:g}", f"{axis.title} to {goal}"
    value = partial(first_at, column=column, target=target, axis=axis.column)
    return Column(name, title, value, axis.unit, missing="reach it", is_target=True)


def first_at(run: Run, column: str, target: float, axis: str) -> float:
    """Where on the axis a run first reaches the target; inf if it never does."""
    values = run.columns.get(column, np.empty(0))
    reached = values >= target if higher_is_better(column) else values <= target
    reached &= np.isfinite(values)
    return float(run.columns[axis][np.argmax(reached)]) if reached.any() else math.inf


def _compared(column: Column, groups: Sequence[Group], baseline: Group) -> list[Cell]:
    """The cells of a column."""
    values = [{run.config.seed: column.value(run) for run in group.finished} for group in groups]
    values = [{s: value for s, value in own.items() if not math.isnan(value)} for own in values]
    against = next(own for group, own in zip(groups, values, strict=True) if group is baseline)
    cells = []
    for own in values:
        difference = Cell(own).mean - Cell(against).mean
        if own is against or not math.isfinite(difference):
            cells.append(Cell(own))
        else:
            cells.append(Cell(own, compare(own, against), difference=difference))
    return cells


def _corrected(
    cells: list[list[Cell]], columns: Sequence[Column], main: Column
) -> list[list[Cell]]:
    """Correct all p-values together: in 95 of 100 reports on equal groups, none is below 0.05."""
    counts = [sum(cell.comparison is not None for cell in row) for row in cells]
    others = sum(counts) - counts[columns.index(main)]
    p, weights = [], []
    for column, count, row in zip(columns, counts, cells, strict=True):
        p += [cell.comparison.p for cell in row if cell.comparison is not None]
        share, number = (MAIN_WEIGHT, count) if column is main else (1 - MAIN_WEIGHT, others)
        weights += [share / number for _ in range(count)]
    corrected = iter(holm(p, weights))
    return [
        [cell if cell.comparison is None else replace(cell, holm=next(corrected)) for cell in row]
        for row in cells
    ]


def choose_columns(results: Results, wanted: Sequence[str]) -> list[Column]:
    """The results with these names, and the costs of reaching the targets.

    `bytes` and `time` are names too. Without `wanted`, these are what a paper has room for: the
    main result, and what it costs. Raises UserError for an unknown name.
    """
    known = {column.name: column for column in results.columns if not column.is_target}
    short = {axis.name: known[axis.column] for axis in names.AXES if axis.column in known}
    targets = [column for column in results.columns if column.is_target]
    if not wanted:
        return [results.main, *(targets or short.values())]
    return [*(choose(known | short, name, "--column", "result") for name in wanted), *targets]


def finals(results: Results, columns: Sequence[Column] | None = None) -> Table:
    """A row for each group: mean and standard deviation over seeds of these results, or of all."""
    if columns is None:
        columns = results.columns
        if results.is_main_chosen:
            columns = sorted(columns, key=lambda column: column is not results.main)
    pairs = [(column, results.cells[results.columns.index(column)]) for column in columns]
    shown = [(column, cells) for column, cells in pairs if any(cell.values for cell in cells)]
    texts = {"": [group.label for group in results.groups]}
    texts["runs"] = [group.status for group in results.groups]
    is_main_shown = any(column is results.main for column, _ in shown)
    table = [*texts.items(), *results.before.items()]
    budgeted = {run.budget.column for group in results.groups for run in group.runs if run.budget}
    best = set()
    for column, cells in shown:
        means = [cell.mean for cell in cells if math.isfinite(cell.mean)]
        # Workers that agree less fit their own data better, so the lowest `loss` is not the best.
        is_ranked = column.name != "loss" or column is results.main
        is_ranked = is_ranked and column.name not in budgeted
        if is_ranked and len(means) > 1 and min(means) < max(means):
            top = max(means) if column.higher else min(means)
            best |= {(row, len(table)) for row, cell in enumerate(cells) if cell.mean == top}
        table.append((column.title, [_cell(column, cell) for cell in cells]))
        if column is results.main:
            table += results.after.items()
    caption = ["Final results: mean ± standard deviation over seeds. The best mean is bold."]
    if is_main_shown and results.after:
        loss = names.title(_worth_column(results.groups))
        caption.append(f"Worth: how many times as long one machine needs for the same {loss}.")
    return Table(
        " ".join([*caption, *_moments([column for column, _ in shown], results)]),
        [title for title, _ in table],
        [[*row] for row in zip(*(cells for _, cells in table), strict=True)],
        frozenset(best),
    )


def _worth_column(groups: Sequence[Group]) -> str:
    return sweeps.worth_column([group.runs[0] for group in groups]) or "loss"


def one_machine(groups: Sequence[Group]) -> list[Table]:
    """Return a table of the shorter and longer runs of one machine, if there are any."""
    name = _worth_column(groups)
    loss = Column(name, names.title(name), partial(Run.final, column=name))
    rows = [
        [
            group.label,
            _range([run.steps for run in group.shown]),
            cell_of(loss, [loss.value(run) for run in group.finished]),
        ]
        for group in groups
    ]
    caption = "One machine with less and more time. The worth is interpolated between these runs."
    return [Table(caption, ["", "steps", loss.title], rows)] if rows else []


def _moments(columns: Sequence[Column], results: Results) -> list[str]:
    """Sentences that say when these columns were measured."""
    if any(group.config["engine"] == "launch" for group in results.groups):  # the loop decides it
        return []
    subjects = {"loss": "The workers' loss", "consensus_distance": "The consensus distance"}
    sentences = {}
    for column in columns:
        if not column.is_target and (moment := names.moment(column.name)):
            subject = subjects.get(column.name, column.title.capitalize())
            subject = "Each worker's own model" if names.is_of_own_models(column.name) else subject
            sentences[f"{subject} is measured {moment}."] = None
    return [*sentences]


def for_page(results: Results) -> list[Table]:
    """Final results in tables that fit a window: the main result, its costs and all else of the
    mean model; the costs of the targets; and what is about the workers."""
    targets = [column for column in results.columns if column.is_target]
    others = [c for c in results.columns if not c.is_target and c is not results.main]
    of_workers = [column for column in others if names.is_of_workers(column.name)]
    rest = sorted((c for c in others if c not in of_workers), key=lambda c: c.unit == "number")
    made = [finals(results, [results.main, *rest])]
    repeated = ["runs", *results.before]
    for about, columns in ("What targets cost.", targets), ("The workers at the end.", of_workers):
        if columns:
            caption = " ".join([about, *_moments(columns, results)])
            made.append(replace(_without(finals(results, columns), repeated), caption=caption))
    return made


def _cell(column: Column, cell: Cell) -> str:
    return cell_of(column, [*cell.values.values()])


def cell_of(column: Column, values: Sequence[float], typical: float = 0.0) -> str:
    """The mean and spread of a result over the seeds. `typical`: see `written_with_spread`."""
    values = [value for value in values if not math.isnan(value)]
    finite = sum(map(math.isfinite, values))
    if finite < len(values):
        return f"{finite} of {len(values)} {column.missing}"
    return written_with_spread(values, column.unit, typical) if values else "–"


def differences(results: Results, column: Column) -> Table:
    """A row for each group except the baseline: its difference, and whether it is chance."""
    cells = results.cells[results.columns.index(column)]
    against = next(c for g, c in zip(results.groups, cells, strict=True) if g is results.baseline)
    rows = []
    for group, cell in zip(results.groups, cells, strict=True):
        if group is results.baseline:
            continue
        found, row = cell.comparison, ["–"] * 6
        if found is not None and cell.holm is not None:
            factor, unit = scale(max(abs(found.low), abs(found.high)), column.unit)
            numbers = (found.difference, found.low, found.high)
            difference, low, high = (f"{number / factor:+.3g}" for number in numbers)
            row = [f"{difference} {unit}".strip(), f"{low} to {high} {unit}".strip()]
            row += ["< 0.001" if p < 0.001 else f"{p:.3f}" for p in (found.p, cell.holm)]
            row.append("paired" if found.paired else "Welch")
            row.append(f"> {MAX_SEEDS}" if found.needed is None else str(found.needed))
        elif cell.difference is not None:
            factor, unit = scale(abs(cell.difference), column.unit)
            row[0] = f"{cell.difference / factor:+.3g} {unit}".strip() if cell.difference else "0"
            seeds = min(len(cell.values), len(against.values))
            row[1] = "the same in each seed" if seeds > 1 else "one seed"
        rows.append([group.label, *row])
    title = f"{column.title[0].upper()}{column.title[1:]}"
    head = ["", "difference", "95% interval", "p", "p (Holm)", "test", "seeds needed"]
    return Table(f"{title}: difference from {results.baseline.label}.", head, rows)


def attendance(run: Run) -> Table:
    """The steps of each site in each round. Rounds in a row with the same sites are together."""
    sites, rows = sorted({site for steps in run.rounds for site in steps}), []
    for present, same in groupby(enumerate(run.rounds, 1), key=lambda item: item[1].keys()):
        numbers, steps = zip(*same, strict=True)
        cells = [_range([of[site] for of in steps]) if site in present else "–" for site in sites]
        rows.append([_range(numbers), *cells])
    caption = f"Steps of each site in a round of {run.url}. A dash: it did not take part."
    if len(rows) > MAX_ROWS:
        caption += f" These are the last {MAX_ROWS} of {len(rows)} rows."
    return Table(caption, ["round", *sites], rows[-MAX_ROWS:])


def _range(values: Sequence[int]) -> str:
    low, high = min(values), max(values)
    return f"{low:,}" if low == high else f"{low:,} to {high:,}"


def for_papers(results: Results, wanted: Sequence[str]) -> list[Table]:
    """Final results with the columns of `choose_columns`, and the differences in the main one."""
    made = finals(results, choose_columns(results, wanted))
    statuses = {group.status for group in results.groups}
    if len(statuses) == 1 and all(group.finished == group.runs for group in results.groups):
        caption = made.caption.replace("over seeds", f"over {statuses.pop()}")
        made = replace(_without(made, ["runs"]), caption=caption)
    differing = _without(differences(results, results.main), ["p", "test", "seeds needed"])
    return [made, differing] if differing.rows else [made]


def _without(table: Table, titles: Collection[str]) -> Table:
    """The table without the columns that have these titles."""
    kept = [place for place, title in enumerate(table.head) if title not in titles]
    head, *rows = ([row[place] for place in kept] for row in (table.head, *table.rows))
    best = frozenset((row, kept.index(place)) for row, place in table.best if place in kept)
    return Table(table.caption, head, rows, best)


def markdown(tables: Sequence[Table]) -> str:
    """As GitHub shows them."""
    lines: list[str] = []
    for table in tables:
        head, *rows = _escaped(table, _plain, "**{}**")
        rule = ["---"] + ["---:"] * (len(head) - 1)
        lines += [_plain(table.caption), ""]
        lines += [f"| {' | '.join(row)} |" for row in (head, rule, *rows)]
        lines.append("")
    return "\n".join(lines)


def _escaped(table: Table, escape: Callable[[str], str], bold: str) -> list[list[str]]:
    """Head and rows in a markup language."""
    rows = [
        [
            bold.format(escape(cell)) if (number, place) in table.best else escape(cell)
            for place, cell in enumerate(row)
        ]
        for number, row in enumerate(table.rows)
    ]
    return [[escape(cell) for cell in table.head], *rows]


def _plain(text: str) -> str:
    """Text that Markdown shows as it is, also if it contains HTML."""
    return re.sub(r"([\\`*_\[\]|#~$!])", r"\\\1", html.escape(text, quote=False))


LATEX = str.maketrans(
    {
        "\\": r"\textbackslash{}",
        **{character: "\\" + character for character in "&%$#_{}"},
        "~": r"\textasciitilde{}",
        "^": r"\textasciicircum{}",
        "<": r"\textless{}",
        ">": r"\textgreater{}",
        "±": r"$\pm$",
        "≥": r"$\geq$",
        "≤": r"$\leq$",
        "–": "--",
        "…": r"\ldots{}",
    }
)


def latex(tables: Sequence[Table]) -> str:
    r"""For \input; needs booktabs and graphicx, which makes a table smaller if it is too wide."""
    lines = [r"% \usepackage{booktabs,graphicx}"]
    for table in tables:
        _, *rows = (" & ".join(row) + r" \\" for row in _escaped(table, _latex, r"\textbf{{{}}}"))
        lines += [r"\begin{table}", r"\centering", rf"\caption{{{_latex(table.caption)}}}"]
        lines += [r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%"]
        lines += [rf"\begin{{tabular}}{{l{'r' * (len(table.head) - 1)}}}", r"\toprule"]
        lines += [" & ".join(map(_latex_head, table.head)) + r" \\"]
        lines += [r"\midrule", *rows, r"\bottomrule", r"\end{tabular}}", r"\end{table}", ""]
    return "\n".join(lines)


def _latex(text: str) -> str:
    text = " ".join(text.split()).translate(LATEX)
    return re.sub(r"(?<!\S)-(?=\d)", "$-$", text)  # a minus, not a hyphen


def _latex_head(text: str) -> str:
    """The title of a column, in several lines if it is long."""
    together = re.sub(r"(?<=[≥≤]) ", "\N{NO-BREAK SPACE}", text)
    lines = [_latex(line) for line in textwrap.wrap(together, LONGEST_HEAD)]
    return r"\shortstack[r]{" + r" \\ ".join(lines) + "}" if len(lines) > 1 else _latex(text)


def comma_separated(results: Results) -> str:
    """Everything, with all digits: a row for each group and result."""
    rows = []
    for column, cells in zip(results.columns, results.cells, strict=True):
        for group, cell in zip(results.groups, cells, strict=True):
            values = [value for value in cell.values.values() if math.isfinite(value)]
            row = {
                "group": group.label,
                "figure": column.name,
                "runs": len(cell.values),
                "finite": len(values),
                "mean": np.mean(values) if values else None,
                "sd": np.std(values, ddof=1) if len(values) > 1 else None,
                "baseline": results.baseline.label,
                "difference": cell.difference,
            }
            if (found := cell.comparison) is not None:
                row |= {name: getattr(found, name) for name in ("low", "high", "p")}
                row |= {"p_holm": cell.holm, "test": "paired" if found.paired else "welch"}
                row["seeds_needed"] = found.needed or f">{MAX_SEEDS}"
            rows.append(row)
    head = ["group", "figure", "runs", "finite", "mean", "sd", "baseline"]
    head += ["difference", "low", "high", "p", "p_holm", "test", "seeds_needed"]
    return pd.DataFrame(rows, columns=head, dtype=object).to_csv(index=False)
