"""Finds which groups of a report compete: those on the same network, task and budget."""

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from decentral.analysis.results.groups import (
    Group,
    by_method,
    differing,
    label_words,
    shared_names,
    without,
)

SECTIONS = ("network", "task", "workers", "faults", "participation", "budget", "steps", "epochs")
TUNABLE = ("task.batch_size", "task.model")  # not conditions if there is only one method


class Contest(NamedTuple):
    """The indices of the groups that ran under the same conditions, and a name for these."""

    name: str
    rows: list[int]


def contests(
    groups: Sequence[Group], picked: Collection[str], *, by_model: bool = False
) -> list[Contest]:
    """Divide `groups` by the conditions that vary within a method, in the order of their values.

    A run of `compare.one_machine` has no network, and is part of each contest on its task. With
    `by_model`, the `model_options` divide the groups too.
    """
    configs = [_conditions(group, picked) for group in groups]
    keys = _varied(groups, picked, by_model)
    found = {}
    for config in sorted(
        configs, key=lambda config: [numbers_first(config.get(key)) for key in keys]
    ):
        if "workers" in config:
            rows = [row for row, other in enumerate(configs) if _matches(other, config, keys)]
            found[tuple(rows)] = Contest(", ".join(label_words(config, keys)), rows)
    if rest := sorted(set(range(len(groups))).difference(*found)):
        found[tuple(rest)] = Contest("one machine" if found else "", rest)
    return [*found.values()]


def panels(groups: Sequence[Group], picked: Collection[str]) -> list[Contest]:
    """Return the groups that are shown together: the contests, unless each has only one group."""
    found = contests(groups, picked)
    if all(len(rows) == 1 for _, rows in found):
        return [Contest("", [*range(len(groups))])]
    return found


def panel_keys(groups: Sequence[Group], picked: Collection[str]) -> set[str]:
    """Return the keys that a group's label omits, because they follow from its panel."""
    return {*_varied(groups, picked), "steps"}


def variants(groups: Sequence[Group], picked: Collection[str]) -> list[str]:
    """Return each group's label without the conditions of its panel."""
    shown = panels(groups, picked)
    omitted = panel_keys(groups, picked)
    settings = [
        (g.method, {k: v for k, v in without(g.config, picked).items() if k not in omitted})
        for g in groups
    ]
    labels = shared_names(settings)
    is_ambiguous = any(len({labels[row] for row in rows}) < len(rows) for _, rows in shown)
    return [group.label for group in groups] if len(shown) == 1 or is_ambiguous else labels


def on_common_seeds(groups: Sequence[Group]) -> list[Group]:
    """Return `groups` without the additional seeds of finalists, unless all groups have them."""
    common = set.intersection(*({run.config.seed for run in group.runs} for group in groups))
    paired = []
    for group in groups:
        runs = [run for run in group.runs if not run.is_additional or run.config.seed in common]
        paired.append(replace(group, runs=runs or group.runs))
    return paired


def baselines(
    groups: Sequence[Group], chosen: Group, picked: Collection[str], is_named: bool = False
) -> list[int | None]:
    """Return for each group the index of its baseline: the method of `chosen`, in its conditions.

    None means that this method has not run under the group's conditions. There are two exceptions,
    in which the user asks for the effect of a condition: all groups are one config under different
    conditions, or the baseline `is_named` by the user and does not vary that condition.
    """
    wanted = without(chosen.config, picked)

    def distance(row: int) -> tuple[int, str]:
        return len(differing([without(groups[row].config, picked), wanted])), groups[row].label

    candidates = [row for row, group in enumerate(groups) if group.method == chosen.method]
    candidates.sort(key=distance)
    configs = [_conditions(group, picked) for group in groups]
    keys = _varied(groups, picked)
    if len(candidates) == len(groups):
        keys = keys if len(panels(groups, picked)) > 1 else []
    elif is_named or "workers" not in chosen.config:
        keys = differing([configs[row] for row in candidates])
    return [
        next((row for row in candidates if _matches(config, configs[row], keys)), None)
        for config in configs
    ]


def model_options(groups: Sequence[Group], picked: Collection[str]) -> list[str]:
    """Return the options of a user's task that a single method varies, and that keep the data.

    A name does not say whether an option such as `task.width` belongs to the model or to the data,
    so the sweep's fingerprints of the data decide.
    """
    if len(by_method(groups)) > 1:
        return []
    configs = [_conditions(group, [*picked, *TUNABLE]) for group in groups]
    own = tuple(f"task.{key}." for group in groups for key in group.runs[0].config.task.options)
    options = [key for key in differing(configs) if f"{key}.".startswith(own)]

    def keep_data(keys: Sequence[str]) -> bool:
        hashes: dict[object, dict[str, str | None]] = defaultdict(dict)
        for group, config in zip(groups, configs, strict=True):
            others = repr(sorted(without(config, keys).items()))
            for run in group.finished:
                hashes[others, run.config.seed][repr([*map(config.get, keys)])] = (
                    run.point.data_hash
                )
        compared = [{*by_values.values()} for by_values in hashes.values() if len(by_values) > 1]
        return bool(compared) and all(len(found) == 1 and None not in found for found in compared)

    return options if keep_data(options) else [key for key in options if keep_data([key])]


def set_by_methods(groups: Sequence[Group], picked: Collection[str]) -> list[str]:
    """Return the conditions that differ only between methods, and so count as part of a method."""
    configs = [_conditions(group, picked) for group in groups if "workers" in group.config]
    varied = _varied(groups, picked)
    return [key for key in differing(configs) if key not in varied and len(by_method(groups)) > 1]


def _varied(groups: Sequence[Group], picked: Collection[str], by_model: bool = False) -> list[str]:
    """Return the keys of the conditions that vary within a method."""
    methods = by_method(groups)
    tuned = [*picked, *TUNABLE] if len(methods) == 1 else [*picked]
    if not by_model:
        tuned += model_options(groups, picked)
    configs = [_conditions(group, tuned) for group in groups]
    varied = {key for rows in methods for key in differing([configs[row] for row in rows])}
    return [key for key in differing(configs) if key in varied]


def numbers_first(value: Any) -> tuple[bool, float, str]:
    """Return a sort key that puts numbers first, by value."""
    return (False, value, "") if isinstance(value, int | float) else (True, 0, str(value))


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
