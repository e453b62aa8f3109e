"""Finds the finished runs of a sweep whose task now loads other data, weights or modules.

A config does not show what a user's function loads. So tasks.json in the sweep's directory stores
a fingerprint of each task, and which runs were trained on it.
"""

import hashlib
import inspect
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import BaseModel, TypeAdapter

from decentral.analysis.sweeps.same_task import fingerprint_of, task_key
from decentral.analysis.sweeps.spec import Point
from decentral.compat import code_copies
from decentral.config import own_code
from decentral.config.schema import Config
from decentral.engines.experiment import build
from decentral.errors import UserError
from decentral.records.run_directory import (
    open_file,
    read_config,
    write_atomically,
)
from decentral.tasks import Stream, Task
from decentral.tasks.checks.fingerprint import differences, differing, stream_fingerprint
from decentral.tasks.task import loaders_of
from decentral.training.model import trials
from decentral.utils.generators import forked_generators
from decentral.utils.messages import muted

NAME = "tasks.json"
REMEDY = "To run them again, delete their folders in points/"


class Version(BaseModel, ser_json_inf_nan="constants"):
    """What a task has loaded.

    Attributes:
        seed: The seed for which the task was built.
        fingerprint: The summary of its data and of its initial model.
        hashes: Those of the user's classes and functions that the task uses, and that the
            code.json of a run does not cover.
        definitions: Up to 0.15, their names.
        code: Up to 0.15, their source files.
        loader_size: The `batch_size` of the training DataLoader. None if it has a batch sampler.
        runs: The identities of the points that have this version.
    """

    seed: int
    fingerprint: dict[str, Any]
    hashes: dict[str, str] = {}
    definitions: list[str] = []
    code: dict[str, str] = {}
    loader_size: int | None = None
    runs: list[str] = []


_VERSIONS = TypeAdapter(list[Version])


@dataclass
class Review:
    """The result of comparing the finished runs of a sweep with its tasks.

    Attributes:
        versions: The new content of tasks.json.
        outdated: The finished runs that must start again.
        loaded: The `StoredPoint.loaded` of each run that has a version, by identity.
        notes: Messages about the `outdated` runs.
        warnings: Messages about runs that could not be verified.
    """

    versions: list[Version] = field(default_factory=list)
    outdated: list[Point] = field(default_factory=list)
    loaded: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def write(self, directory: Path) -> None:
        """Store the versions. The `outdated` runs must have been set aside."""
        if self.versions:
            write_atomically(directory / NAME, _VERSIONS.dump_json(self.versions))


def review(
    points: Sequence[Point],
    finished: Mapping[str, Path],
    starting: Collection[str],
    directory: Path,
) -> Review:
    """Build each of the user's tasks, and compare it with what the finished runs have loaded.

    Args:
        points: The runs of the sweep in `directory`.
        finished: The directories of the runs that have a result or can be resumed, and whose
            copied code is unchanged, by identity.
        starting: The identities of the runs that start in any case, unlike those of finalists.
        directory: The directory of the sweep. Nothing is written to it.
    """
    stored = []
    with suppress(OSError, ValueError), open_file(directory / NAME) as file:
        stored = _VERSIONS.validate_json(file.read())
    by_task = defaultdict(list)
    for point in points:
        if ":" in point.config.task.name:
            by_task[task_key(point.config)].append(point)
    result = Review()
    for members in by_task.values():
        done = {p.identity: finished[p.identity] for p in members if p.identity in finished}
        before = [v.model_copy(update={"runs": sorted(done.keys() & v.runs)}) for v in stored]
        before = [version for version in before if version.runs]
        try:
            _review_task(members, done, starting, before, result)
        except UserError, OSError:  # the data are gone; the sweep's check reports any other error
            result.versions += before
    return result


def _review_task(
    points: Sequence[Point],
    finished: Mapping[str, Path],
    starting: Collection[str],
    before: Sequence[Version],
    result: Review,
) -> None:
    """Add to `result` the `points` of one task, whose `finished` runs had the versions `before`."""
    # Only a config without a batch size shows the one of the task's DataLoader.
    config = min((point.config for point in points), key=lambda each: each.task.has_batch_size)
    if before:
        config = config.model_copy(update={"seed": before[0].seed})
    name = config.task.name
    now = _version_of(config)

    def has_changed() -> bool:
        return any(differing(version.fingerprint, now.fingerprint) for version in before)

    if not before or has_changed():  # runs never get the first call, which may fill a cache
        now = _version_of(config)
    random = set()
    if has_changed():
        random = differing(now.fingerprint, _version_of(config).fingerprint)
    if random:
        result.warnings.append(
            f"each call of {name} changes {min(random)}, so the sweep cannot verify that its"
            f" finished runs had the same data; seed the task's random generators. {REMEDY}"
        )
    recorded = {identity for version in before for identity in version.runs}
    unverified = finished.keys() - recorded
    if unverified and (recorded or any(point.identity in starting for point in points)):
        result.warnings.append(
            f"finished runs have no record of the data that {name} has loaded, so the sweep assumes"
            f" that these data are unchanged. {REMEDY}"
        )
    changes = {}  # by the identity of each outdated run
    for point in points:
        run = finished.get(point.identity)
        if run is not None and _has_other_batch_size(run, point.config, now.loader_size):
            changes[point.identity] = "its batch size"
    for version in before:
        data = differences(version.fingerprint | dict.fromkeys(random), now.fingerprint)
        code = _changed_definitions(version)
        if data or code:
            names = ", ".join(each.removesuffix(":*") for each in code)
            changes |= dict.fromkeys(version.runs, f"the code of {names}" if code else data)
    for change, count in Counter(changes.values()).items():
        result.notes.append(f"{name} has changed in {change}: {count} finished runs start again")
    result.outdated += [point for point in points if point.identity in changes]
    kept = unverified - changes.keys()
    now.runs = [point.identity for point in points if point.identity not in kept]
    result.loaded |= dict.fromkeys(now.runs, _label(config, now))
    result.versions.append(now)


def _changed_definitions(version: Version) -> list[str]:
    """Return the classes and functions of a `version` whose source files now have other code."""
    names = [*version.hashes, *version.definitions]
    texts = own_code.read(names)
    copied = own_code.hashes(version.definitions, code_copies.unmasked(version.code, texts))
    return own_code.changed(version.hashes | copied, own_code.hashes(names, texts))


def _has_other_batch_size(run: Path, config: Config, loader_size: int | None) -> bool:
    """Return whether `run` has trained with another batch size than `config` would now.

    A config that sets the default size has the identity of one that leaves it to a DataLoader.
    """
    try:
        trained = read_config(run).task.batch_size
    except UserError:  # the results leave out a damaged run
        return False
    if config.task.has_batch_size:
        return trained != config.task.batch_size
    return loader_size not in (None, trained)


def _label(config: Config, version: Version) -> str:
    """Return the `StoredPoint.loaded` of the runs of a `version`."""
    # Another processor may round the projections differently.
    content = re.sub(
        r"-?\d+\.\d+(e-?\d+)?", lambda n: f"{float(n[0]):.3g}", repr(version.fingerprint)
    )
    texts = repr((task_key(config), version.seed)), content
    return ":".join(hashlib.sha256(text.encode()).hexdigest()[:12] for text in texts)


def _version_of(config: Config) -> Version:
    """Build the task of `config`, and describe what it has loaded."""
    with forked_generators(), muted():
        experiment = build(config, check=False)
        task = experiment.task
        fingerprint = {} if task.check_data is False else fingerprint_of(experiment)
        if fingerprint and isinstance(task.train, Stream):
            with trials.optional(task, experiment.unread_data):
                fingerprint |= stream_fingerprint(task.train)
    copied = own_code.read(own_code.functions(config))
    definitions = [name for name in _own_definitions(task) if own_code.read([name]).keys() - copied]
    loader = loaders_of(task).get("train")
    size = experiment.config.task.batch_size
    return Version(
        seed=config.seed,
        fingerprint=fingerprint,
        hashes=own_code.hashes(definitions, own_code.read(definitions)),
        loader_size=None if loader is None or loader.batch_size is None else size,
    )


def _own_definitions(task: Task) -> list[str]:
    """Return `module:name` for the task's layers, loss, metrics and data sets, except libraries."""
    parts = [*task.model.modules(), task.loss, *task.all_metrics.values(), task.train]
    parts += task.held_out.values()
    names = set()
    for part in parts:
        definition = part if hasattr(part, "__qualname__") else type(part)
        module = str(getattr(definition, "__module__", None))
        if _is_own_module(module):
            names.add(f"{module}:{definition.__qualname__.partition('.')[0]}")
    return sorted(names)


def _is_own_module(name: str) -> bool:
    """Return whether the loaded module `name` is a file of the user, other than the script."""
    if name.partition(".")[0] in (own_code.MAIN, "decentral", "torch"):
        return False
    # Lazy modules import more of their package if they are asked for a missing attribute.
    file = inspect.getattr_static(sys.modules.get(name), "__file__", None)
    return isinstance(file, str) and not {*Path(file).parts} & {*own_code.INSTALLED}
