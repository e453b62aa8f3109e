"""Finds which groups of a report compete: those on the same network, task and budget."""

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from decentral.tools.report import sweeps
from decentral.tools.report.groups import Group, by_method, differing, label_words

SECTIONS = ("network", "task", "workers", "faults", "participation", "budget", "steps", "epochs")


class Contest(NamedTuple):
    """The indices of the groups that ran under the same conditions, and a name for these."""

    name: str
    rows: list[int]


def contests(groups: Sequence[Group], picked: Collection[str]) -> list[Contest]:
    """Divide `groups` by the conditions that vary within a method.

    With a single method, the conditions are what is compared, so there is one contest. A run of
    `compare.one_machine` has no network, and is part of each contest on its task.
    """
    configs = [_conditions(group, picked) for group in groups]
    methods = by_method(groups)
    varied = [key for rows in methods for key in differing([configs[row] for row in rows])]
    keys = [*dict.fromkeys(varied)]
    if len(methods) == 1 or not keys:
        return [Contest("", [*range(len(groups))])]
    found = {}
    for config in configs:
        if "workers" in config:
            rows = [row for row, other in enumerate(configs) if _matches(other, config, keys)]
            found[tuple(rows)] = Contest(", ".join(label_words(config, keys)), rows)
    return sorted(found.values())


def among_finalists(all_contests: Sequence[Contest], groups: Sequence[Group]) -> list[Contest]:
    """Limit each contest to its finalists, if at least two of them may win.

    The other groups have lost on the seeds that all share. They must not win because the additional
    seeds of the finalists happen to be harder.
    """
    additional = iter(sweeps.are_additional([run for group in groups for run in group.runs]))
    is_finalist = [sum(next(additional) for _ in group.runs) > 0 for group in groups]
    limited = []
    for name, rows in all_contests:
        finalists = [row for row in rows if is_finalist[row] and groups[row].may_win]
        limited.append(Contest(name, finalists if len(finalists) > 1 else rows))
    return limited


def baselines(groups: Sequence[Group], chosen: Group, picked: Collection[str]) -> list[int | None]:
    """Return for each group the index of its baseline: the method of `chosen`, in its conditions.

    None means that this method has run under several conditions, but not under those of the group.
    """
    configs = [_conditions(group, picked) for group in groups]
    candidates = [row for row, group in enumerate(groups) if group.method == chosen.method]
    candidates.sort(key=lambda row: len(differing([groups[row].config, chosen.config])))
    keys = differing([configs[row] for row in candidates]) if len(candidates) < len(groups) else []
    return [
        next((row for row in candidates if _matches(config, configs[row], keys)), None)
        for config in configs
    ]


def _conditions(group: Group, picked: Collection[str]) -> dict[str, Any]:
    """Return the keys of a group's config that describe its conditions rather than its method."""
    keys = {
        key: value
        for key, value in group.config.items()
        if key.partition(".")[0] in SECTIONS
        and (key == "workers" or not any(f"{key}.".startswith(f"{each}.") for each in picked))
    }
    if "network.compute_ms" in keys:
        batches = group.config.get("gradient.accumulate", 1)
        keys["network.compute_ms"] = round(keys["network.compute_ms"] / batches, 9)
    return keys


def _matches(config: dict[str, Any], other: dict[str, Any], keys: Sequence[str]) -> bool:
    """Return whether `config` has the values of `other`. One machine matches what it lacks."""
    compared = [key for key in keys if key in config or "workers" in config]
    return all(config.get(key) == other.get(key) for key in compared)
