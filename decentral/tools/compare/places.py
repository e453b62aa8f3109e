"""Match the points of a sweep with existing run directories, even after files have moved.

The name of a run directory ends with the identity of its point. The identity hashes the content of
the files that the point uses; an earlier release hashed their paths instead.
"""

import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from decentral.clock.options import describes_network
from decentral.config.keys import changed_keys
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
    NOT_IN_IDENTITY,
    Point,
    Sweep,
    identify,
    uses_topology,
    without_unused_topology,
)


def find(sweep: Sweep, directory: Path) -> tuple[dict[str, Path], list[Job]]:
    """Assign a directory to each run of a sweep, reusing the existing ones in `directory`.

    Returns:
        The run directories by `Point.identity` (the hash of a run's config), and the existing runs
        that are outdated because the content of an input file has changed.

    Raises:
        UserError: If `directory` cannot be used for this sweep, for example because it holds runs
            of a different sweep.
    """
    folder = directory / "points"
    problem = None
    if not directory.is_dir() and directory.exists():
        problem = f"{directory} is a file; choose another name"
    elif folder.is_symlink():
        problem = f"{folder} is a link; replace it by the folder that it leads to"
    elif (directory / "config.yaml").exists():
        problem = f"{directory} is the directory of a run; choose another name"
    if problem:
        raise UserError(problem, "--out")
    # Match by identity, because renaming a method changes the rest of the directory name.
    unmatched = {path.name.rpartition("-")[2]: path for path in sorted(folder.glob("*-*"))}
    matched = {
        p.identity: unmatched.pop(p.identity) for p in sweep.points if p.identity in unmatched
    }
    for point in sweep.points if unmatched else ():
        by_paths = point.identify(str)
        if point.identity not in matched and by_paths in unmatched:
            matched[point.identity] = unmatched.pop(by_paths)
    outdated = _match_changed_files(sweep.points, unmatched, matched)
    outdated += _match_unused_topology(sweep.points, unmatched, matched)
    for identity, path in list(unmatched.items()):
        point, differing = _most_similar(path, sweep.points)
        # Until version 0.5, a step of several batches took the time of one.
        is_corrected = [*differing] == ["network.compute_ms"] and has_old_clock(path)
        if point is not None and is_corrected and point.config.gradient.accumulate > 1:
            outdated.append(Job(point, unmatched.pop(identity)))
            continue
        changes = [f"{k} is {a!r:.40} there and {b!r:.40} now" for k, (a, b) in differing.items()]
        raise UserError(
            f"{directory} holds {len(unmatched)} runs that are not part of this sweep, such as"
            f" {'; '.join([path.name, *changes[:3]])}. A sweep may grow, but a different sweep"
            " needs another directory",
            "--out",
        )
    return {p.identity: matched.get(p.identity, folder / p.name) for p in sweep.points}, outdated


def has_old_clock(path: Path) -> bool:
    """Return whether a release before 0.5, whose simulated times differ, wrote this run."""
    try:
        with open_file(path / "config.yaml") as file:
            return b"codec_ms" not in file.read()  # a stored config has all keys of its release
    except OSError:
        return False


def _most_similar(
    path: Path, points: Sequence[Point]
) -> tuple[Point | None, dict[str, tuple[Any, Any]]]:
    """Return the point that is most like the run in `path`, and the keys in which they differ."""

    def keys(config: Config, budget: Budget | None) -> dict[str, Any]:
        known = config.model_dump(mode="json", exclude=NOT_IN_IDENTITY)
        return known | {"compare.budget": budget and budget.model_dump()}

    try:
        config, (budget, _) = _read_stored_point(path, points)
    except UserError:
        return None, {}
    stored = keys(config, budget)
    same_method = [point for point in points if point.method == config.name]
    compared = [(p, changed_keys(stored, keys(p.config, p.budget))) for p in same_method or points]
    return min(compared, key=lambda pair: len(pair[1]))


def _match_changed_files(
    points: Sequence[Point], unmatched: dict[str, Path], matched: dict[str, Path]
) -> list[Job]:
    """Match existing run directories to planned runs whose input files have moved or changed.

    Args:
        points: The planned runs of the sweep.
        unmatched: The unassigned directories by config hash. The entries of reused and outdated
            runs are popped. An entry stays if the run's own input files are unchanged, because the
            user has then chosen different files.
        matched: The assigned directories by config hash. A directory is added for reuse if there is
            no way to tell whether the content of its input files has changed.

    Returns:
        The existing runs that are outdated because the content of an input file has changed.
    """
    outdated = []
    by_names = defaultdict(list)
    content = cache(data_files.content)
    for point in points if unmatched else ():
        by_names[point.identify(os.path.basename)].append(point)
    for identity, path in list(unmatched.items()):
        try:
            config, rest = _read_stored_point(path, points)
        except UserError:
            if summary_of(path).get("status") != "done":
                del unmatched[identity]  # the run was interrupted before it wrote its config
            continue
        by_paths = identify(config, str, *rest)
        if by_paths != identity == identify(config, content, *rest):
            continue
        similar = by_names[identify(config, os.path.basename, *rest)]
        free = [point for point in similar if point.identity not in matched]
        if similar and identity != by_paths and _has_content_identity((free or similar)[0]):
            outdated.append(Job((free or similar)[0], path))
        elif len(free) == 1:
            matched[free[0].identity] = path
        else:
            continue
        del unmatched[identity]
    return outdated


def _match_unused_topology(
    points: Sequence[Point], unmatched: dict[str, Path], matched: dict[str, Path]
) -> list[Job]:
    """Match existing run directories to planned runs that differ only in an unused topology.

    This applies to methods without gossip. Their configs keep a graph file only if it gives the
    simulated clock its link speeds, which may have changed since the run.

    Args:
        points: The planned runs of the sweep.
        unmatched: The unassigned directories by config hash. Reused and outdated runs are popped.
        matched: The assigned directories by config hash. Reused ones are added.

    Returns:
        The existing runs that are outdated because the graph file has changed.
    """
    outdated = []
    similar = defaultdict(list)
    content = cache(data_files.content)
    needs_file = cache(describes_network)

    def identity_without_topology(
        config: Config, budget: Budget | None, length: float | None
    ) -> str:
        return identify(config.model_copy(update={"topology": None}), content, budget, length)

    for point in points if unmatched else ():
        if not uses_topology(point.config) and not point.repeat:
            similar[identity_without_topology(point.config, point.budget, point.length)].append(
                point
            )
    for identity, path in list(unmatched.items()):
        try:
            config, rest = _read_stored_point(path, points)
        except UserError:
            continue
        candidates = (
            [] if uses_topology(config) else similar[identity_without_topology(config, *rest)]
        )
        if not candidates:
            continue
        if config.topology is None:
            is_same = not _has_content_identity(candidates[0])
        else:
            is_same = identity in (identify(config, str, *rest), identify(config, content, *rest))
            if is_same and without_unused_topology(config, needs_file) is config:
                continue  # the user has chosen another topology
        if is_same:
            for point in candidates:
                matched.setdefault(point.identity, path)
        else:
            outdated.append(Job(candidates[0], path))
        del unmatched[identity]
    return outdated


def _read_stored_point(
    path: Path, points: Sequence[Point]
) -> tuple[Config, tuple[Budget | None, float | None]]:
    """Read the settings with which the run in `path` was planned.

    `points` are the runs of the current sweep, which show whether it has one-machine references.

    Returns:
        `(config, (budget, length))`. `length` is the relative training length of a one-machine
        reference run, and None for other runs.
    """
    config = load(path / "config.yaml")
    record = read_budget(path)
    # Without `compare.one_machine`, a user-defined method may have a name like One-machine.
    has_one_machine = any(point.length is not None for point in points)
    length = one_machine.length_of(config.name) if has_one_machine else None
    if record is None:
        return config, (None, length)
    return record.planned_config(config), (record.budget, length)


def _has_content_identity(point: Point) -> bool:
    """Return whether a run's config hash covers the content of at least one input file.

    This is false if the run has no input files, or if none of them can be read.
    """
    return point.identity != point.identify(str)


def update(points: Sequence[Point], places: dict[str, Path], notify: Callable[[str], None]) -> None:
    """Update existing run directories after input files have moved or decentral was upgraded.

    A directory is renamed if its name does not end with the run's current config hash. Its
    config.yaml is rewritten with the current paths of the input files.

    Args:
        points: The runs of the sweep.
        places: The run directories by config hash. It is updated in place.
        notify: Receives a warning if runs of an earlier release are reused.
    """
    renamed = 0
    for point in points:
        place = places[point.identity]
        paths = data_files.paths(point.config)
        is_new = not place.name.endswith(point.identity)
        is_missing = bool(paths) and not _has_content_identity(point)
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
            f"warning: {renamed} runs of an earlier release did not record the content of their"
            " files, which may have changed since; to run them again, delete their folders in"
            " points/"
        )


def remove_outdated(outdated: Sequence[Job], places: dict[str, Path]) -> None:
    """Delete the directory of each outdated run whose replacement has finished.

    `places` maps `Point.identity` to the directory of the replacement.
    """
    for job in outdated:
        if summary_of(places[job.point.identity]).get("status") == "done":
            remove(job.directory)
