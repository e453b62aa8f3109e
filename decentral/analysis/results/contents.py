"""Compute the results of a report. The end of a sweep uses the same results."""

from collections.abc import Sequence
from typing import NamedTuple

from decentral.analysis.results import choice, conditions, groups, phases, ranking
from decentral.analysis.results.columns import parse_targets
from decentral.analysis.results.final_results import Results, final_results
from decentral.analysis.results.runs import Run, sweeps_of
from decentral.errors import UserError
from decentral.utils.messages import say
from decentral.utils.quoting import shell_words


class Contents(NamedTuple):
    """What a report shows.

    Attributes:
        results: The final results of the groups, in the order of `ranking.ordered`.
        filters: A description of the user's filters. Empty without filters.
    """

    results: Results
    filters: str


def contents_of(
    all_runs: Sequence[Run],
    *,
    only: Sequence[str] = (),
    where: Sequence[str] = (),
    baseline: str | None = None,
    targets: Sequence[str] = (),
    columns: Sequence[str] = (),
) -> Contents:
    """Filter, group and compare runs.

    Omitted runs are reported to the user. `reports.write` documents the arguments.
    """
    all_runs = choice.in_order(all_runs)
    selected = choice.choose(all_runs, only, where)
    filters = ", ".join([*only, *where])
    filters = f"{len(selected)} of {len(all_runs)} runs: {filters}" if filters else ""
    best, picked = choice.keep_picked(selected, {word.partition("=")[0] for word in where})
    if len(best) < len(selected):
        others = len(selected) - len(best)
        key = min(picked)
        option = shell_words("--where", f"{key}=*")
        say(f"runs without the sweep's best {key}: {others}; to see all, {option}")
        if not best:
            raise UserError(f"none of these runs was picked; add {option}", "DIR")
    best, references = choice.split_references(best, only)
    grouped = groups.group(phases.aligned(best), picked=picked)
    # Choose the baseline before ranking. A baseline that was the best by chance would make the
    # other groups look worse than they are.
    baseline_group = groups.choose_baseline(grouped, baseline, conditions.variants(grouped, picked))
    ranked = ranking.ordered(grouped, baseline_group, picked)
    goals = parse_targets(targets, ranked)
    named = [sweep.compare.baseline for sweep in sweeps_of(all_runs)]
    results = final_results(
        ranked,
        baseline_group,
        goals,
        columns,
        picked,
        references=groups.group(references, picked=picked),
        all_runs=all_runs,
        is_baseline_named=baseline is not None or baseline_group.method in named,
    )
    return Contents(results, filters)
