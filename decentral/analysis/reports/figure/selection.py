"""Select the runs, columns and texts of a figure or table."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from decentral.analysis.results import (
    choice,
    columns,
    conditions,
    curves,
    groups,
    phases,
    runs,
    worker_noise,
)
from decentral.analysis.results.columns import Axis
from decentral.analysis.results.groups import Group, recorded_columns, runs_of
from decentral.analysis.results.runs import Run
from decentral.analysis.results.scores import Column, cost
from decentral.errors import UserError
from decentral.utils.messages import Receiver, say


class Chosen(NamedTuple):
    """The runs selected for a figure.

    Attributes:
        every_run: All runs that were read, before filtering.
        groups: The selected runs, grouped by config, without the additional seeds of finalists.
        all_seeds: The same groups with these seeds.
        picked: The keys for which a sweep has picked the best value.
        wanted: The values that the user gave for each key with `where`.
    """

    every_run: list[Run]
    groups: list[Group]
    all_seeds: list[Group]
    picked: set[str]
    wanted: Mapping[str, Sequence[str]]


def choose_runs(
    directories: Sequence[str | Path],
    only: Sequence[str],
    where: Sequence[str],
    asked: Collection[str],
) -> Chosen:
    """Read the runs in `directories`, filter them, and group the seeds of each config.

    If a sweep has tuned a key, such as the learning rate, only the runs with its best value are
    kept, unless that key appears in `where` or `asked`.

    Args:
        directories: Directories with runs, or URLs of buckets.
        only: Name patterns of the runs to include.
        where: Filters on the config, as `KEY=VALUE`.
        asked: The config keys that the figure displays.
    """
    wanted: dict[str, list[str]] = defaultdict(list)
    keys = {*asked}
    for word in where:
        key, _, value = word.partition("=")
        keys.add(key)
        for name in {key, key.removesuffix(".name")}:  # `topology` is short for `topology.name`
            wanted[name].append(value)
    every_run = runs.read_all(directories)
    chosen = choice.choose(every_run, only, where)
    best, picked = choice.keep_picked(chosen, keys)
    best, _ = choice.split_references(best, only)
    run_groups = groups.group(phases.aligned(best), asked=asked)
    paired = conditions.on_common_seeds(run_groups)
    if any(len(a.runs) < len(b.runs) for a, b in zip(paired, run_groups, strict=True)):
        say("the finalists' additional seeds are left out; to see them, select only the finalists")
    return Chosen(every_run, paired, run_groups, picked, wanted)


class Texts:
    """Applies the user's replacements to the texts of a figure.

    Args:
        labels: Replacements in the form `TEXT=NEW`.
        names: Maps a text of the figure to an alias that is also accepted as `TEXT`.
    """

    def __init__(self, labels: Sequence[str], names: Mapping[str, str]):
        self._labels = labels
        self._names = names
        self._seen: dict[str, None] = {}
        self._used: set[str] = set()

    def replaced(self, text: str) -> str | None:
        """Return the user's replacement for `text`, or None if there is none."""
        self._seen[text] = None
        name = self._names.get(text, text)
        for known in (text, name):
            for label in self._labels:
                if label.startswith(f"{known}="):
                    self._used.add(label)
                    return label[len(known) + 1 :]
        return None

    def check(self) -> None:
        """Raise UserError if a replacement has not matched any text."""
        for label in self._labels:
            if label not in self._used:
                texts = "; ".join(self._seen)
                raise UserError(
                    f"must be TEXT=NEW, with a text of the figure: {texts}; got {label!r}",
                    "--label",
                )


def warn_of_caveats(
    receiver: Receiver, run_groups: Sequence[Group], shown: str, compared: str
) -> None:
    """Warn if showing the column `shown`, or comparing runs by `compared`, may mislead."""
    for warning in phases.warnings(run_groups, [shown]):
        receiver.warn(warning)
    if noise := worker_noise.explanation(run_groups, [compared]):
        receiver.warn(noise)


def default_y(run_groups: Sequence[Group]) -> str:
    """Return the default y column: the test accuracy if any run has one, or else a loss."""
    known = columns.measured(run_groups)
    return next((name for name in ("eval_accuracy", "eval_loss") if name in known), "loss")


def result_of(axis: Axis, target: str | None, run_groups: Sequence[Group]) -> Column:
    """Build the Column that reduces each run to the single number to display.

    Without `target`, that number is the final value of the metric `axis`. With a `target` such as
    `eval_accuracy=0.95`, it is the cost on `axis` (such as steps or bytes) of reaching the target.
    `run_groups` is used to validate the target.
    """
    if target is None:
        value = partial(Run.final, column=axis.column)
        higher = columns.higher_is_better(axis.column, run_groups)
        return Column(axis.column, axis.title, value, axis.unit, higher)
    if axis not in columns.AXES:
        raise UserError("needs step, epoch, bytes, rounds, time or wall as --y", "--target")
    return cost(axis, *columns.parse_targets([target], run_groups)[0], run_groups)


def known_columns(run_groups: Sequence[Group]) -> dict[str, Axis]:
    """Return the plottable columns by name, including aliases such as `bytes` and `time`."""
    axes = curves.axes(run_groups)
    recorded = recorded_columns(run_groups)
    asked = {name for run in runs_of(run_groups) for name in run.asked}
    names = [
        *columns.measured(run_groups),
        *columns.monitors(run_groups),
        *(name for name in columns.SETTINGS if name in recorded),
        *sorted(asked),
    ]
    by_name, by_column = ({getattr(a, of): a for a in axes} for of in ("name", "column"))
    if "rounds_closed" in recorded:  # recorded by sites
        by_column["rounds_closed"] = by_name["rounds"]
    return by_name | axes_of(names, run_groups) | by_column


def axes_of(names: Sequence[str], run_groups: Sequence[Group] = ()) -> dict[str, Axis]:
    """Return an axis without a unit for each column name."""
    return {name: Axis(name, name, columns.title(name, run_groups), "number") for name in names}
