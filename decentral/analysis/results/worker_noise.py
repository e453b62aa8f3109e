"""Explains when a metric of the workers' own models is that of a part of the test set."""

from collections.abc import Collection, Sequence

from decentral.analysis.results.columns import SUFFIX_TITLES
from decentral.analysis.results.groups import Group, runs_of


def explanation(groups: Sequence[Group], columns: Collection[str]) -> str:
    """Return a message if one of `columns`, such as `eval_accuracy_worst`, has such noise."""
    sizes = [run.worker_test for run in runs_of(groups) if run.worker_test]
    suffixes = tuple(f"_{suffix}" for suffix in SUFFIX_TITLES)
    if not sizes or not any(c.startswith("eval_") and c.endswith(suffixes) for c in columns):
        return ""
    part, whole = min(part for part, _ in sizes), max(whole for _, whole in sizes)
    return (
        f"the workers' own models were evaluated on as few as {part:,} test samples, so their"
        f" values include sampling noise; to use all, set record.worker_test_samples={whole}"
    )
