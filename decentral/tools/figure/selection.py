"""What a figure or a table is made of: runs, their columns, and texts that the user may replace."""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from decentral.errors import UserError
from decentral.records.run_directory import higher_is_better
from decentral.released.programs import OLD_TITLES
from decentral.tools.report import choice, columns, curves, groups, runs, sweeps, tables
from decentral.tools.report.columns import Axis
from decentral.tools.report.groups import Group
from decentral.tools.report.runs import Run
from decentral.tools.report.tables import Column
from decentral.tools.watch import is_bucket


class Chosen(NamedTuple):
    """The runs of a figure. picked: keys for which a sweep has chosen the best values. wanted: the
    values that the user has named for a key."""

    every_run: list[Run]
    groups: list[Group]
    picked: set[str]
    wanted: Mapping[str, Sequence[str]]


def choose_runs(
    directories: Sequence[str | Path],
    only: Sequence[str],
    where: Sequence[str],
    asked: Collection[str],
    notify: Callable[[str], None],
) -> Chosen:
    wanted: dict[str, list[str]] = defaultdict(list)
    keys = {*asked}
    for word in where:
        key, _, value = word.partition("=")
        keys.add(key)
        for name in {key, key.removesuffix(".name")}:  # a section stands for its name
            wanted[name].append(value)
    every_run = runs.read_all(directories, notify)
    chosen = choice.choose(every_run, only, where, notify)
    best, picked = sweeps.without_others(chosen, keys)
    best, _ = sweeps.split_references(best, only)
    return Chosen(every_run, groups.group(best, notify), picked, wanted)


class Texts:
    """The texts of a figure, some of which the user has replaced: `TEXT=NEW`.

    names  a second name of some texts, which the user may have written instead
    """

    def __init__(self, labels: Sequence[str], names: Mapping[str, str]):
        self._labels, self._names = labels, names
        self._seen: dict[str, None] = {}
        self._used: set[str] = set()

    def replaced(self, text: str) -> str | None:
        """What the user wants in the place of a text, if anything."""
        self._seen[text] = None
        for known in (text, self._names.get(text, text), OLD_TITLES.get(text, text)):
            for label in self._labels:
                if label.startswith(f"{known}="):
                    self._used.add(label)
                    return label[len(known) + 1 :]
        return None

    def check(self) -> None:
        """Raise UserError for a label that has replaced nothing."""
        for label in self._labels:
            if label not in self._used:
                texts = "; ".join(self._seen)
                raise UserError(
                    f"must be TEXT=NEW, with a text of the figure: {texts}; got {label!r}",
                    "--label",
                )


def default_y(directories: Sequence[str | Path]) -> str:
    """Sites record no evaluations."""
    return "loss" if all(is_bucket(str(place)) for place in directories) else "eval_accuracy"


def result_of(axis: Axis, target: str | None, made: Sequence[Group]) -> Column:
    """What a run has at its end; or with a target, how far along the axis it reaches it."""
    if target is None:
        value, higher = partial(Run.final, column=axis.column), higher_is_better(axis.column)
        return Column(axis.column, axis.title, value, axis.unit, higher)
    if axis not in columns.AXES:
        raise UserError("needs step, bytes, rounds, time or wall as --y", "--target")
    return tables.cost(axis, *columns.parse_targets([target], made)[0])


def known_columns(made: Sequence[Group]) -> dict[str, Axis]:
    """The columns of the records, and other names for some: step, bytes, rounds, time, wall."""
    axes = curves.axes(made)
    recorded = {name for group in made for run in group.runs for name in run.columns}
    names = [*columns.measured(made), *(name for name in columns.SETTINGS if name in recorded)]
    asked = {name for group in made for run in group.runs for name in run.asked}
    names += [name for name in sorted(asked) if name not in names]
    by_name, by_column = ({getattr(a, of): a for a in axes} for of in ("name", "column"))
    if "rounds_closed" in recorded:  # of sites
        by_column["rounds_closed"] = by_name["rounds"]
    return by_name | axes_of(names) | by_column


def axes_of(names: Sequence[str]) -> dict[str, Axis]:
    """For columns with plain numbers."""
    return {name: Axis(name, name, columns.title(name), "number") for name in names}
