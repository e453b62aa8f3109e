"""Warnings about a sweep whose runs are not what its author may expect, or cannot be compared."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from decentral.analysis.results.groups import short
from decentral.analysis.sweeps.comparison import Comparison
from decentral.analysis.sweeps.same_task import SUBJECT
from decentral.analysis.sweeps.spec import Sweep, unreached_keys
from decentral.records.budget import read_budget
from decentral.records.run_directory import read_summary
from decentral.utils.units import first_few

MAX_CLOSING_SHARE = 0.05  # warn if a final average would cost more than this fraction of the budget


def config_warnings(sweep: Sweep) -> Iterator[str]:
    """Yield the reasons why the configs cannot be compared.

    These refuse a new grid or new methods. A sweep that an earlier release has begun only warns.
    """
    for method, key in unreached_keys(sweep):
        section = key.partition(".")[0]
        yield (
            f"{method}: the grid's {key} does not reach it, because a whole section replaces that"
            f" key. To use the grid, write dotted keys, as in {{{section}.name: ...}}. To keep one"
            f" value, set {key} in the method"
        )
    if sweep.has_unequal_batches:
        yield (
            "the loss depends on its batch, but the runs are evaluated in"
            " batches of different sizes; to compare them, run the sweep in a new directory, with"
            " at most one value of record.batch_size"
        )


def validity_warnings(comparison: Comparison) -> Iterator[str]:
    """Yield warnings about finished runs whose results do not mean what they seem to."""
    table = comparison.table
    paths = [str(run.path) for run in comparison.runs if run.never_averaged]
    isolated = table.loc[table.directory.isin(paths)]
    for method, runs in isolated.groupby("method", sort=False):
        yield (
            f"{method}: in {len(runs)} runs the workers never averaged, so those runs cannot win;"
            f" use a period below {runs.step.min():.0f} steps, or a larger budget"
        )
    for method, runs in table.groupby("method", sort=False):
        if diverged := runs.diverged.sum():
            is_absent = not (comparison.best.method == method).any()
            remedy = "; it has no result, so try other values, such as a lower rate" * is_absent
            yield f"{method}: {diverged} of {len(runs)} runs have diverged, and cannot win{remedy}"
    done = table.directory[table.status == "done"]
    summaries = [read_summary(Path(directory)) for directory in done]
    of_runs = {warning for each in summaries for warning in each.get("warnings", ())}
    yield from sorted(warning for warning in of_runs if warning.startswith(SUBJECT))


def result_warnings(comparison: Comparison) -> Iterator[str]:
    """Yield warnings about failed runs, and about best values that tie or end the grid."""
    for method, failed in comparison.failed.groupby("method", sort=False):
        runs = (comparison.table.method == method).sum()
        yield f"{method}: {len(failed)} of {runs} runs failed, and are not in the final results"
    ties: dict[str, dict[str, None]] = {}
    for choice in comparison.picked:
        if choice.tied:
            others = first_few([*map(_in_words, choice.tied)], 3, "; ")
            tie = f"{_in_words(choice.values)} ties exactly with {others}"
            ties.setdefault(tie, {})[choice.method] = None
    for tie, methods in ties.items():
        yield (
            f"{', '.join(methods)}: {tie}, and was picked only because it comes first in the grid;"
            " add seeds, or set compare.pick.by to a metric that these values change"
        )
    at_edge: dict[tuple[str, Any], dict[str, None]] = {}
    for choice in comparison.picked:
        for key in choice.at_edge:
            at_edge.setdefault((key, choice.values[key]), {})[choice.method] = None
    for (key, value), methods in at_edge.items():
        yield (
            f"{', '.join(methods)}: the best {key}, {value:g}, is the lowest or highest that was"
            " tried, so the grid may be too small; try more values"
        )


def _in_words(values: Mapping[str, Any]) -> str:
    return " ".join(f"{key}={short(value)}" for key, value in values.items())


def budget_warnings(comparison: Comparison) -> Iterator[str]:
    """Warn about each method for which a final global average would cost over 5% of the budget.

    The reported loss is that of the averaged model, but the budget does not include that average.
    """
    for method, runs in comparison.best.groupby("method", sort=False):
        records = [read_budget(Path(directory)) for directory in runs.directory]
        share = max((record.closing_share for record in records if record), default=0.0)
        if share > MAX_CLOSING_SHARE:
            yield (
                f"{method}: its loss is that of the workers' mean model, and collecting that model"
                f" would cost another {share:.0%} of the budget; use a larger budget"
            )
