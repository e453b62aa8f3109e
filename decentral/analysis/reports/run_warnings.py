"""Collect the warnings of runs and sweeps, for readers who have not seen the terminal output."""

from collections.abc import Sequence

from decentral.analysis.results.groups import Group, runs_of
from decentral.analysis.results.runs import sweeps_of

MAX_LINES = 20  # warnings of runs that a report lists
MAX_LABELS = 5  # group labels listed before a warning; more are only counted


def collect(groups: Sequence[Group]) -> list[str]:
    """Collect the warnings that the runs in `groups` and their sweeps have recorded.

    The sweeps' warnings come first. Each distinct warning of a run follows once, prefixed with the
    labels of the groups in which it occurred.
    """
    runs = runs_of(groups)
    labels_of: dict[str, dict[str, None]] = {}
    for group in groups:
        for run in group.runs:
            for warning in run.warnings:
                labels_of.setdefault(warning, {})[group.label] = None
    lines = []
    for warning, labels in labels_of.items():
        named = ", ".join(labels) if len(labels) <= MAX_LABELS else f"{len(labels)} groups"
        lines.append(f"{named}: {warning}")
    if len(lines) > MAX_LINES:
        lines[MAX_LINES:] = [f"{len(lines) - MAX_LINES} more are in the runs' summary.json"]
    return [*(line for sweep in sweeps_of(runs) for line in sweep.warnings), *lines]
