"""Match the points of a sweep with existing run directories, even after files have moved.

The name of a run directory ends with the identity of its point. The identity hashes the content of
the files that the point uses; an earlier release hashed their paths instead.
"""

import os
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any

import yaml

from decentral.analysis.sweeps import one_machine
from decentral.analysis.sweeps.job import Job
from decentral.analysis.sweeps.length import with_steps
from decentral.analysis.sweeps.spec import (
    NOT_IN_IDENTITY,
    Point,
    Sweep,
    identify,
    uses_topology,
    without_unused_topology,
)
from decentral.config.defaults import with_earlier_defaults, with_options, with_stored_defaults
from decentral.config.keys import changed_keys
from decentral.config.reading import dump, load, open_config
from decentral.config.schema import Config
from decentral.config.storing import options_of, to_json
from decentral.engines.checkpoints.checkpoints import DEFAULT_FOLDER, Checkpoints
from decentral.engines.clock.options import describes_network
from decentral.engines.resolving import with_defaults
from decentral.errors import UserError
from decentral.records import data_files
from decentral.records.budget import Budget, read_budget
from decentral.records.run_directory import (
    OUTDATED,
    has_finished,
    load_stored,
    open_file,
    remove,
    write_atomically,
)
from decentral.records.storage import Storage
from decentral.utils.messages import warn
from decentral.utils.quoting import shell_words


class OtherSweepError(UserError):
    """The directory of a sweep holds runs that are not part of that sweep."""


class ChangedSweepError(UserError):
    """The code or the data of a sweep's runs have changed, so that the sweep cannot keep them."""

    def __init__(self, what: str, runs: Sequence[Path], *remedies: str):
        problem = (
            f"{what} has changed since the sweep made {len(runs)} of its runs, such as {runs[0]}."
            " Restore it, or use a new directory"
        )
        repeating = "To repeat only these runs, move them out of points/ and resume the sweep:"
        super().__init__(". ".join([problem, *remedies, f"{repeating}\n  {_moving_aside(runs)}"]))


def _moving_aside(runs: Sequence[Path]) -> str:
    """Return a shell command that moves `runs` from points/ to a new folder in OUTDATED."""
    points = runs[0].parent
    prefixes = sorted({run.name.partition("=")[0] + "=" for run in runs})  # one for each method
    sources = " ".join(f"{shell_words(points / prefix)}*" for prefix in prefixes)
    if {*runs} != {path for path in points.iterdir() if path.name.startswith((*prefixes,))}:
        sources = shell_words(*runs)
    target = shell_words(points.with_name(OUTDATED) / f"{datetime.now():%Y%m%d-%H%M%S}")
    return f"mkdir -p {target} && mv {sources} {target}"


def find(sweep: Sweep) -> tuple[dict[str, Path], list[Job], list[Job]]:
    """Assign a directory to each run of a sweep, reusing the existing ones in its directory.

    Returns:
        The run directories by `Point.identity` (the hash of a run's config); the existing runs
        that are outdated because an input file has changed; and those that are outdated because
        an earlier release derived another config from the same sweep.

    Raises:
        UserError: If that directory cannot be used for this sweep, for example because it holds
            runs of a different sweep.
    """
    directory = sweep.directory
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
    earlier = _match_as_written(sweep, unmatched)
    for path in unmatched.values():
        changes = differences(path, sweep.points)
        raise OtherSweepError(
            f"{directory} holds {len(unmatched)} runs that are not part of this sweep, such as"
            f" {'; '.join([path.name, *changes[:3]])}. A sweep may grow, but a different sweep"
            " needs another directory.",
            "--out",
        )
    places = {p.identity: matched.get(p.identity, folder / p.name) for p in sweep.points}
    return places, outdated, earlier


def _match_as_written(sweep: Sweep, unmatched: dict[str, Path]) -> list[Job]:
    """Pop the `unmatched` runs that the user has described as now, according to compare.yaml."""

    def settings(raw: Any, method: str) -> Any:
        base = {key: raw[key] for key in raw.keys() - NOT_IN_IDENTITY - {"compare"}}
        return base, raw["compare"].get("budget"), raw["compare"].get("methods", {}).get(method)

    if not unmatched:
        return []
    jobs, now = [], yaml.safe_load(sweep.dump())
    for identity, path in list(unmatched.items()):
        with suppress(UserError, LookupError, TypeError, AttributeError):  # a file is damaged
            before, _ = open_config(sweep.directory / "compare.yaml")
            config, rest = _read_stored_point(path, sweep.points)
            if data_files.paths(config) and identity != identify(config, data_files.content, *rest):
                continue
            grid = {*sweep.compare.grid, *before["compare"].get("grid", ())}
            points = [point for point in sweep.points if point.is_written_as(config, grid)]
            if points and settings(before, config.name) == settings(now, config.name):
                jobs.append(Job(points[0], unmatched.pop(identity)))
    return jobs


def differences(path: Path, points: Sequence[Point]) -> list[str]:
    """Describe the keys in which the run in `path` differs from the most similar of `points`."""

    def keys(config: Config, budget: Budget | None) -> dict[str, Any]:
        known = to_json(config, exclude=NOT_IN_IDENTITY)
        return known | {"compare.budget": budget and budget.model_dump()}

    try:
        config, (budget, _) = _read_stored_point(path, points)
    except UserError:
        return []
    stored = keys(config, budget)
    same_method = [point for point in points if point.method == config.name]
    compared = [changed_keys(stored, keys(p.config, p.budget)) for p in same_method or points]
    differing = min(compared, key=len)
    return [f"{k} is {a!r:.40} there and {b!r:.40} now" for k, (a, b) in differing.items()]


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
            if not has_finished(path):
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
    config = _planned_config(path, points)
    record = read_budget(path)
    # Without `compare.one_machine`, a user-defined method may have a name like One-machine.
    has_one_machine = any(point.length is not None for point in points)
    length = one_machine.length_of(config.name) if has_one_machine else None
    if record is None:
        return config, (None, length)
    return record.planned_config(config), (record.budget, length)


def _planned_config(path: Path, points: Sequence[Point]) -> Config:
    """Read the config of the run in `path`, without the defaults that the run has added."""
    stored = load_stored(path / "config.yaml")
    planned = next((p.config for p in points if p.method == stored.name), stored)
    if (stored.on_not_finite, planned.on_not_finite) == ("continue", "warn"):
        stored = stored.model_copy(update={"on_not_finite": "warn"})
    if "dtype" not in planned.model_fields_set:  # the run takes that of a float64 model
        stored = stored.model_copy(update={"dtype": planned.dtype})
    if (stored.network.codec_ms, planned.network.codec_ms) == (0, "auto"):  # up to release 0.16
        stored = with_options(stored, "network", {"codec_ms": "auto"})
    added = changed_keys(options_of(planned), options_of(with_defaults(planned, planned.workers)))
    if not added:
        return stored
    bare = load(stored, dict.fromkeys(added))
    # New runs of a sweep that an earlier release has begun have that release's defaults too.
    completed = with_defaults(bare, bare.workers), with_earlier_defaults(bare)
    return bare if options_of(stored) in map(options_of, completed) else stored


def _has_content_identity(point: Point) -> bool:
    """Return whether a run's config hash covers the content of at least one input file.

    This is false if the run has no input files, or if none of them can be read.
    """
    return point.identity != point.identify(str)


def update(points: Sequence[Point], places: dict[str, Path]) -> None:
    """Update existing run directories after input files have moved or decentral was upgraded.

    A directory is renamed if its name does not end with the run's current config hash. Its
    config.yaml is rewritten with the current paths of the input files.

    Args:
        points: The runs of the sweep.
        places: The run directories by config hash. It is updated in place.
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
            renamed += place.name.endswith(identify(load_stored(place / "config.yaml"), str))
            place = places[point.identity] = place.rename(place.with_name(point.name))
        with open_file(place / "config.yaml") as file:
            text = file.read().decode(errors="replace")
        if is_new or any(path not in text for path in paths):
            stored = load_stored(place / "config.yaml")
            config = with_stored_defaults(point.config, stored)
            if stored.task.batch_size != config.task.batch_size:  # that of a DataLoader
                config = load(config, {"task.batch_size": stored.task.batch_size})
            if point.budget is not None:
                config = with_steps(config, stored.steps)
            write_atomically(place / "config.yaml", dump(config).encode())
    if renamed:
        warn(
            f"{renamed} runs of an earlier release did not record the content of their"
            " files, which may have changed since; to run them again, delete their folders in"
            " points/"
        )


def set_aside(path: Path) -> None:
    """Move a run from points/ to the folder OUTDATED, or remove it if it has saved no work."""
    if not (has_finished(path) or Checkpoints(Storage(path / DEFAULT_FOLDER)).has_any()):
        remove(path)
        return
    folder = path.parent.with_name(OUTDATED)
    if folder.is_symlink():  # in an untrusted directory, it may lead anywhere
        folder.unlink()
    folder.mkdir(exist_ok=True)
    names = (folder / f"{path.name}.{number}" for number in count(1))
    path.rename(next(name for name in names if not os.path.lexists(name)))
