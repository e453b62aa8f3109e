"""Read runs and compute the results of a report. The end of a sweep uses the same results."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from decentral.messages import say
from decentral.results import choice, groups, phases, ranking, runs
from decentral.results.columns import parse_targets
from decentral.results.final_results import Results, final_results
from decentral.results.groups import Group


class Contents(NamedTuple):
    """What a report shows.

    Attributes:
        results: The final results of the groups, in the order of `ranking.ordered`.
        references: The one-machine runs from which the worth is interpolated.
        picked: The keys for which a sweep has picked the best value.
        filters: A description of the user's filters. Empty without filters.
    """

    results: Results
    references: list[Group]
    picked: set[str]
    filters: str


def read_contents(
    directories: Sequence[str | Path],
    *,
    only: Sequence[str] = (),
    where: Sequence[str] = (),
    baseline: str | None = None,
    targets: Sequence[str] = (),
    columns: Sequence[str] = (),
) -> Contents:
    """Read, filter, group and compare the runs in `directories`.

    Omitted runs are reported to the user. `report.write` documents the arguments.
    """
    all_runs = choice.in_order(runs.read_all(directories))
    selected = choice.choose(all_runs, only, where)
    filters = ", ".join([*only, *where])
    filters = f"{len(selected)} of {len(all_runs)} runs: {filters}" if filters else ""
    best, picked = choice.keep_picked(selected, {word.partition("=")[0] for word in where})
    if len(best) < len(selected):
        others = len(selected) - len(best)
        key = min(picked)
        say(f"runs without the sweep's best {key}: {others}; to see all, --where '{key}=*'")
    best, references = choice.split_references(best, only)
    grouped = groups.group(phases.aligned(best), picked=picked)
    # Choose the baseline before ranking. A baseline that was the best by chance would make the
    # other groups look worse than they are.
    baseline_group = groups.choose_baseline(grouped, baseline)
    ranked = ranking.ordered(grouped, baseline_group, picked)
    goals = parse_targets(targets, ranked)
    results = final_results(ranked, baseline_group, goals, columns, picked)
    results = replace(results, all_methods={run.method for run in all_runs})
    return Contents(results, groups.group(references), picked, filters)
