"""Where the runs of a sweep are. Its directory, or the files that its runs use, may have moved.

The name of a run directory ends with the identity of its point, which knows files by their content.
An earlier release knew them by their paths.
"""

import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path

from decentral.clock.options import describes_network
from decentral.config.reading import dump, load
from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.records import data_files
from decentral.records.budget import Budget, read_budget
from decentral.records.run_directory import open_file, remove, write_atomically
from decentral.tools.compare import one_machine
from decentral.tools.compare.job import Job, summary_of
from decentral.tools.compare.length import with_steps
from decentral.tools.compare.spec import (
    Point,
    Sweep,
    identify,
    uses_topology,
    without_unused_topology,
)


def find(sweep: Sweep, directory: Path) -> tuple[dict[str, Path], list[Job]]:
    """The run directory of each point by its identity, and runs that used other content of a file.

    Raises UserError if the directory cannot be one of this sweep.
    """
    folder = directory / "points"
    wrong = None
    if not directory.is_dir() and directory.exists():
        wrong = f"{directory} is a file; choose another name"
    elif folder.is_symlink():
        wrong = f"{folder} is a link; replace it by the folder that it leads to"
    elif (directory / "config.yaml").exists():
        wrong = f"{directory} is the directory of a run; choose another name"
    if wrong:
        raise UserError(wrong, "--out")
    # By identity, because a point may have another name since a method was renamed.
    there = {path.name.rpartition("-")[2]: path for path in sorted(folder.glob("*-*"))}
    found = {p.identity: there.pop(p.identity) for p in sweep.points if p.identity in there}
    for point in sweep.points if there else ():
        by_paths = point.identify(str)
        if point.identity not in found and by_paths in there:
            found[point.identity] = there.pop(by_paths)
    outdated = _with_other_files(sweep.points, there, found)
    outdated += _with_unused_topology(sweep.points, there, found)
    if there:
        raise UserError(
            f"{directory} holds {len(there)} runs that are not part of this sweep, such as"
            f" {next(iter(there.values())).name}; a sweep may grow, but a different sweep"
            " needs another directory",
            "--out",
        )
    return {p.identity: found.get(p.identity, folder / p.name) for p in sweep.points}, outdated


def _with_other_files(
    points: Sequence[Point], there: dict[str, Path], found: dict[str, Path]
) -> list[Job]:
    """Take those runs from `there` that differ from a point only in their files.

    If nobody knows whether the content is the same, they go to `found`. The others are returned,
    unless their files are still as they were: then the user has chosen other files.
    """
    outdated, by_names, content = [], defaultdict(list), cache(data_files.content)
    for point in points if there else ():
        by_names[point.identify(os.path.basename)].append(point)
    for identity, path in list(there.items()):
        try:
            config, rest = _stored(path, points)
        except UserError:
            if summary_of(path).get("status") != "done":
                del there[identity]  # it had no time to begin
            continue
        by_paths = identify(config, str, *rest)
        if by_paths != identity == identify(config, content, *rest):
            continue
        similar = by_names[identify(config, os.path.basename, *rest)]
        free = [point for point in similar if point.identity not in found]
        if similar and identity != by_paths and _is_known((free or similar)[0]):
            outdated.append(Job((free or similar)[0], path))
        elif len(free) == 1:
            found[free[0].identity] = path
        else:
            continue
        del there[identity]
    return outdated


def _with_unused_topology(
    points: Sequence[Point], there: dict[str, Path], found: dict[str, Path]
) -> list[Job]:
    """The same for methods without a topology, whose points have one only if the clock needs it.

    An earlier release ran them once for each file. And a file may have got latencies, or lost them.
    """
    outdated, similar = [], defaultdict(list)
    content, needs_file = cache(data_files.content), cache(describes_network)

    def but_for_topology(config: Config, budget: Budget | None, length: float | None) -> str:
        return identify(config.model_copy(update={"topology": None}), content, budget, length)

    for point in points if there else ():
        if not uses_topology(point.config):
            similar[but_for_topology(point.config, point.budget, point.length)].append(point)
    for identity, path in list(there.items()):
        try:
            config, rest = _stored(path, points)
        except UserError:
            continue
        own = [] if uses_topology(config) else similar[but_for_topology(config, *rest)]
        if not own:
            continue
        if config.topology is None:
            is_same = not _is_known(own[0])
        else:
            is_same = identity in (identify(config, str, *rest), identify(config, content, *rest))
            if is_same and without_unused_topology(config, needs_file) is config:
                continue  # the user has chosen another topology
        if is_same:
            for point in own:
                found.setdefault(point.identity, path)
        else:
            outdated.append(Job(own[0], path))
        del there[identity]
    return outdated


def _stored(
    path: Path, points: Sequence[Point]
) -> tuple[Config, tuple[Budget | None, float | None]]:
    """Return the config of a stored run as its point had it, and the point's budget and length."""
    config, record = load(path / "config.yaml"), read_budget(path)
    # Without `compare.one_machine`, a user's own method may have such a name.
    has_one_machine = any(point.length is not None for point in points)
    length = one_machine.length_of(config.name) if has_one_machine else None
    if record is None:
        return config, (None, length)
    return record.planned_config(config), (record.budget, length)


def _is_known(point: Point) -> bool:
    """Whether the identity of a point has the content of its files, which may be missing."""
    return point.identity != point.identify(str)


def update(points: Sequence[Point], places: dict[str, Path], notify: Callable[[str], None]) -> None:
    """Give the runs of an earlier release names with the content of their files, and let configs
    name the files where they are now."""
    renamed = 0
    for point in points:
        place, paths = places[point.identity], data_files.paths(point.config)
        is_new = not place.name.endswith(point.identity)
        is_missing = bool(paths) and not _is_known(point)
        if is_missing or not (is_new or paths) or not (place / "config.yaml").is_file():
            continue
        if is_new:
            renamed += place.name.endswith(identify(load(place / "config.yaml"), str))
            place = places[point.identity] = place.rename(place.with_name(point.name))
        with open_file(place / "config.yaml") as file:
            text = file.read().decode(errors="replace")
        if is_new or any(path not in text for path in paths):
            config = point.config
            if point.budget is not None:
                config = with_steps(config, load(place / "config.yaml").steps)
            write_atomically(place / "config.yaml", dump(config).encode())
    if renamed:
        notify(
            f"warning: {renamed} runs of an earlier release do not tell the content of their files,"
            " which may have changed since; to run them again, delete their folders in points/"
        )


def remove_outdated(outdated: Sequence[Job], places: dict[str, Path]) -> None:
    """Remove the runs whose points have a new result."""
    for job in outdated:
        if summary_of(places[job.point.identity]).get("status") == "done":
            remove(job.directory)
