"""Finds the finished runs of a sweep whose task now loads other data, weights or modules.

A config does not show what a user's function loads. So tasks.json in the sweep's directory stores
a fingerprint of each task, and which runs were trained on it.
"""

import hashlib
import re
import sys
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import BaseModel, TypeAdapter

from decentral.analysis.sweeps.same_task import task_key
from decentral.analysis.sweeps.spec import Point
from decentral.config import own_code
from decentral.config.schema import Config
from decentral.engines.checks.lost_settings import fingerprint_of
from decentral.engines.experiment import build
from decentral.errors import UserError
from decentral.records.run_directory import open_file, write_atomically
from decentral.tasks import Task
from decentral.tasks.checks.fingerprint import differences, differing
from decentral.utils.generators import forked_generators
from decentral.utils.messages import muted

NAME = "tasks.json"
MAX_REPEATS = 2  # commands in a row that repeat runs because their fingerprint has changed
REMEDY = "To run them again, delete their folders in points/"


class Version(BaseModel, ser_json_inf_nan="constants"):
    """What a task has loaded.

    Attributes:
        seed: The seed for which the task was built.
        fingerprint: The summary of its data and of its initial model.
        definitions: The user's classes and functions in the task whose files a run does not copy.
        code: The source files of the `definitions`.
        repeats: The number of commands in a row that have found another fingerprint.
        runs: The identities of the points that have this version.
    """

    seed: int
    fingerprint: dict[str, Any]
    definitions: list[str]
    code: dict[str, str]
    repeats: int = 0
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
    points: Sequence[Point], finished: Collection[str], starting: Collection[str], directory: Path
) -> Review:
    """Build each of the user's tasks, and compare it with what the finished runs have loaded.

    Args:
        points: The runs of the sweep in `directory`.
        finished: The identities of the runs that have a result, and whose code is unchanged.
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
        done = {point.identity for point in members if point.identity in finished}
        before = [v.model_copy(update={"runs": sorted(done.intersection(v.runs))}) for v in stored]
        before = [version for version in before if version.runs]
        try:
            _review_task(members, done, starting, before, result)
        except (UserError, OSError):  # the data are gone; the sweep's check reports any other error
            result.versions += before
    return result


def _review_task(
    points: Sequence[Point],
    finished: set[str],
    starting: Collection[str],
    before: Sequence[Version],
    result: Review,
) -> None:
    """Add to `result` the `points` of one task, whose `finished` runs had the versions `before`."""
    config = points[0].config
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
    unverified = finished - recorded
    if unverified and (recorded or any(point.identity in starting for point in points)):
        result.warnings.append(
            f"finished runs have no record of the data that {name} has loaded, so the sweep assumes"
            f" that these data are unchanged. {REMEDY}"
        )
    kept = set(unverified)
    for version in before:
        data = differences(version.fingerprint | dict.fromkeys(random), now.fingerprint)
        code = own_code.changed(version.definitions, version.code, now.code)
        if data and not code and version.repeats >= MAX_REPEATS:
            result.warnings.append(
                f"{name} has changed in {data} again, as in the last {MAX_REPEATS} commands, so its"
                " finished runs are kept. If the change is not intended, sort the task's files and"
                " sets, and seed its random generators."
                f" {REMEDY}"
            )
            result.loaded |= dict.fromkeys(version.runs, _label(config, version))
            result.versions.append(version)
            kept.update(version.runs)
            now.repeats = version.repeats
        elif data or code:
            change = f"the code of {', '.join(code)}" if code else data
            result.notes.append(
                f"{name} has changed in {change}: {len(version.runs)} finished runs start again"
            )
            result.outdated += [point for point in points if point.identity in version.runs]
            if not code:
                now.repeats = max(now.repeats, version.repeats + 1)
    now.runs = [point.identity for point in points if point.identity not in kept]
    result.loaded |= dict.fromkeys(now.runs, _label(config, now))
    result.versions.append(now)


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
    copied = own_code.read(own_code.functions(config))
    definitions = [name for name in _own_definitions(task) if own_code.read([name]).keys() - copied]
    return Version(
        seed=config.seed,
        fingerprint=fingerprint,
        definitions=definitions,
        code=own_code.read(definitions),
    )


def _own_definitions(task: Task) -> list[str]:
    """Return `module:name` for the task's layers, loss, metrics and data sets, except libraries."""
    parts = [*task.model.modules(), task.loss, *task.all_metrics.values(), task.train]
    parts += task.held_out.values()
    names = set()
    for part in parts:
        definition = part if hasattr(part, "__qualname__") else type(part)
        module = str(getattr(definition, "__module__", None))
        file = getattr(sys.modules.get(module), "__file__", None)
        if file and module != own_code.MAIN and not {*Path(file).parts} & {*own_code.INSTALLED}:
            names.add(f"{module}:{definition.__qualname__.partition('.')[0]}")
    return sorted(names)
