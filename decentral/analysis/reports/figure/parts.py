"""Assign each group of runs to a panel, a curve and a horizontal position of a figure.

A "key" here is a config key, a config section such as `topology` (short for `topology.name`), or
`method`.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import Any

from decentral.analysis.reports.grids import METHOD, value
from decentral.analysis.reports.tables import DEFAULT_CONDITIONS
from decentral.analysis.results import conditions, groups
from decentral.analysis.results.groups import Group
from decentral.config.options import choose
from decentral.errors import UserError
from decentral.utils.quoting import shell_words
from decentral.utils.units import without_folders


@dataclass(frozen=True)
class CurvePart:
    """The position of one group of runs in a figure.

    Attributes:
        group: The runs.
        curve: Label of the group's curve.
        panel: The group's value of the panel key. None puts the group in all panels.
        place: The group's value of the x key. None puts the group at every x position.
    """

    group: Group
    curve: str
    panel: Any
    place: Any


def keys(run_groups: Sequence[Group]) -> dict[str, None]:
    """Return `method` and all config keys and named sections of the runs, as an ordered set."""
    return {METHOD: None} | groups.with_sections(
        key for group in run_groups for key in group.config
    )


def differing(run_groups: Sequence[Group]) -> dict[str, None]:
    """Return `method` and the config keys that differ between the runs, as an ordered set."""
    different = groups.differing([group.config for group in run_groups])
    return {METHOD: None} | groups.with_sections(different)


def check_keys(run_groups: Sequence[Group], chosen: Iterable[str], option: str) -> None:
    """Raise UserError for the command's `option` if the runs lack one of the `chosen` keys."""
    for key in chosen:
        if key not in keys(run_groups):
            choose(differing(run_groups), key, option, "key")


def texts(key: str, values: Iterable[Any]) -> dict[Any, str]:
    """Map each of the `values` of a config key to its display title, skipping None.

    A number is prefixed with the key's name, and a path is shortened to the file name.
    """
    titles = {
        value: value if isinstance(value, str) else groups.label_words({key: value}, [key])[0]
        for value in values
        if value is not None
    }
    return dict(zip(titles, without_folders([*titles.values()]), strict=True))


def arrange(
    run_groups: Sequence[Group],
    by: Sequence[str],
    panels: str | None,
    x: str | None,
    picked: Collection[str],
) -> list[CurvePart]:
    """Assign each group of runs (the seeds of one config) to a curve, a panel and an x position.

    Args:
        run_groups: The groups to arrange.
        by: The config keys whose values define a curve. If empty, a curve contains the groups that
            differ only in `panels`, `x` and `picked`.
        panels: The config key whose values define the panels, if any.
        x: The config key on the horizontal axis, if any.
        picked: The config keys that a sweep has tuned, such as the learning rate.
    """
    if by:
        titles = {key: texts(key, [value(group, key) for group in run_groups]) for key in by}
        named = [
            [titles[key][v] for key in by if (v := value(g, key)) is not None] for g in run_groups
        ]
        curves = [", ".join(words) or f"no {by[0]}" for words in named]
    else:
        # Exclude whole sections: with `topology` as a key, its options must not split curves.
        outside = [key for key in (panels, x, *picked) if key]
        outside += [option for key in outside for option in _implied_options(run_groups, key)]
        rest = [groups.without(group.config, outside) for group in run_groups]
        methods = ["" if METHOD in (panels, x) else group.method for group in run_groups]
        curves = groups.shared_names([*zip(methods, rest, strict=True)])
    return [
        CurvePart(
            group, curve, *(None if key is None else value(group, key) for key in (panels, x))
        )
        for group, curve in zip(run_groups, curves, strict=True)
    ]


def by_condition(
    run_groups: Sequence[Group],
    by: Sequence[str],
    x: str | None,
    picked: Collection[str],
    labels: Sequence[str],
) -> list[CurvePart]:
    """Arrange the groups in one panel for each condition, in the order of a report.

    The first arguments are those of `arrange`. Return [] if there is only one condition, or if the
    user compares conditions within a panel: by `by` or `x`, or by `labels` for such curves.
    """
    if any(key.partition(".")[0] in conditions.SECTIONS for key in [*by, x or ""]):
        return []
    panels = conditions.panels(run_groups, picked)
    if len(panels) == 1:
        return []
    omitted = conditions.panel_keys(run_groups, picked)
    variants = [
        replace(group, config={k: v for k, v in group.config.items() if k not in omitted})
        for group in run_groups
    ]
    arranged = arrange(variants, by, None, x, picked)
    if labels:
        in_one_panel = arrange(run_groups, by, None, x, picked)
        for curve in {part.curve for part in in_one_panel} - {part.curve for part in arranged}:
            names = curve, legend(curve, in_one_panel, [None], picked)
            if any(label.startswith(f"{name}=") for label in labels for name in names):
                return []
    return [
        replace(arranged[row], group=run_groups[row], panel=name or DEFAULT_CONDITIONS)
        for name, rows in panels
        for row in rows
    ]


def _implied_options(run_groups: Sequence[Group], key: str) -> list[str]:
    """Return the options that follow from a `key` such as `task.partition.kind`, such as `alpha`.

    An option with several values for the same kind is not implied, and still separates curves.
    """
    if not key.endswith(".kind"):
        return []
    by_kind = defaultdict(list)
    for group in run_groups:
        by_kind[value(group, key)].append(group.config)
    varied = {option for configs in by_kind.values() for option in groups.differing(configs)}
    options = {option for group in run_groups for option in group.config} - varied
    return [option for option in options if option.startswith(key.removesuffix("kind"))]


def legend(
    curve: str, parts: Sequence[CurvePart], panels: Sequence[Any], picked: Collection[str]
) -> str:
    """Return the label `curve`, followed by the values of the `picked` keys for that curve.

    Values that differ are listed in the order of `panels`, and within a panel from left to right.
    """
    own = [part for part in parts if part.curve == curve]
    places = [None, *ordered(part.place for part in own)]
    own.sort(key=lambda part: ([None, *panels].index(part.panel), places.index(part.place)))
    configs = [part.group.config for part in own]
    return ", ".join([curve, *groups.picked_words(configs, picked, own[0].group.method)])


def group_at(parts: Sequence[CurvePart], place: Any) -> Group | None:
    """Return the group of runs that a curve has at one x position, or None if there is none.

    Args:
        parts: The curve's groups with their positions. A group without a position always matches.
        place: The value of the config key on the horizontal axis; None if x is not a config key.

    Raises:
        UserError: If several groups are at this position.
    """
    matches = [part for part in parts if part.place in (None, place)]
    if len(matches) > 1:
        keys = groups.differing([part.group.config for part in matches]) or [METHOD]
        key = keys[0]
        where = shell_words("--where", f"{key}={value(matches[0].group, key)}")
        raise UserError(
            f"the curve {matches[0].curve!r} would mix runs that differ in {', '.join(keys)};"
            f" choose some with {where}, or make more curves with {shell_words('--group', key)}",
            "--group",
        )
    return matches[0].group if matches else None


def ordered(values: Iterable[Any], wanted: Sequence[str] = ()) -> list[Any]:
    """Return the distinct values other than None, sorted for display.

    Values that match the glob patterns in `wanted` come first, in the order of the patterns.
    Otherwise, numbers come before strings.
    """
    return sorted(
        set(values) - {None},
        key=lambda value: (match_index(wanted, value), conditions.numbers_first(value)),
    )


def match_index(wanted: Sequence[str], value: Any) -> int:
    """Return the index of the first pattern that matches `value`, or `len(wanted)` if none does."""
    matches = [fnmatchcase(str(value), pattern) for pattern in wanted]
    return matches.index(True) if True in matches else len(matches)
