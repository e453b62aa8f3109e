"""Verifies that the tasks of a resumed sweep load the same data and weights.

A config does not show what a user's function loads. So tasks.json in the sweep's directory stores
a fingerprint of each task, and which runs were trained on it.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import BaseModel, TypeAdapter

from decentral.analysis.sweeps.places import ChangedSweepError
from decentral.analysis.sweeps.same_task import fingerprint_of, task_key
from decentral.analysis.sweeps.spec import Point
from decentral.config.schema import Config
from decentral.engines.experiment import build
from decentral.errors import UserError
from decentral.records.run_directory import (
    open_file,
    read_config,
    write_atomically,
)
from decentral.tasks import Stream
from decentral.tasks.checks.fingerprint import differences, differing, stream_fingerprint
from decentral.tasks.task import loaders_of
from decentral.training.model import trials
from decentral.utils.generators import forked_generators
from decentral.utils.messages import muted, warn

NAME = "tasks.json"


class Version(BaseModel, ser_json_inf_nan="constants"):
    """What a task has loaded.

    Attributes:
        seed: The seed for which the task was built.
        fingerprint: The summary of its data and of its initial model.
        loader_size: The `batch_size` of the training DataLoader. None if it has a batch sampler.
        runs: The identities of the points that have this version.
    """

    seed: int
    fingerprint: dict[str, Any]
    loader_size: int | None = None
    runs: list[str] = []


_VERSIONS = TypeAdapter(list[Version])


def verify(points: Sequence[Point], kept: Mapping[str, Path], directory: Path) -> list[Version]:
    """Build each of the user's tasks, and compare it with what the `kept` runs have loaded.

    Args:
        points: The runs of the sweep.
        kept: The directories of the runs that have a result or can be resumed, by identity.
        directory: The directory of the sweep. Nothing is written to it.

    Returns:
        The new content of tasks.json.

    Raises:
        ChangedSweepError: If a task differs.
    """
    stored = []
    with suppress(OSError, ValueError), open_file(directory / NAME) as file:
        stored = _VERSIONS.validate_json(file.read())
    by_task = defaultdict(list)
    for point in points:
        if point.config.task.is_own:
            by_task[task_key(point.config)].append(point)
    versions = []
    for members in by_task.values():
        runs = {p.identity: kept[p.identity] for p in members if p.identity in kept}
        before = next((version for version in stored if runs.keys() & version.runs), None)
        try:
            versions.append(_verify_task(members, runs, before))
        except ChangedSweepError:
            raise
        except UserError, OSError:  # the data are gone; a run that needs them reports the error
            versions += [before] if before else []
    return versions


def write(directory: Path, versions: list[Version]) -> None:
    """Store the result of `verify` in the `directory` of the sweep."""
    if versions:
        write_atomically(directory / NAME, _VERSIONS.dump_json(versions, exclude_defaults=True))


def _verify_task(
    points: Sequence[Point], kept: Mapping[str, Path], before: Version | None
) -> Version:
    """Return the version of the task of `points`, whose `kept` runs had the version `before`."""
    # Only a config without a batch size shows the one of the task's DataLoader.
    config = min((point.config for point in points), key=lambda each: each.task.has_batch_size)
    if before:
        config = config.model_copy(update={"seed": before.seed})
    name = config.task.name
    now = _version_of(config)
    if not before or differing(before.fingerprint, now.fingerprint):
        now = _version_of(config)  # runs never get the first call, which may fill a cache
    for point in points:
        run = kept.get(point.identity)
        if run and _has_other_batch_size(run, point.config, now.loader_size):
            raise ChangedSweepError(f"the batch size of {name}", [run])
    if before and differing(before.fingerprint, now.fingerprint):
        random = differing(now.fingerprint, _version_of(config).fingerprint)
        if data := differences(before.fingerprint | dict.fromkeys(random), now.fingerprint):
            remedy = f"To keep them anyway, delete the sweep's {NAME}"
            raise ChangedSweepError(f"what {name} loads ({data})", [*kept.values()], remedy)
        warn(
            f"each call of {name} changes {min(random)}, so the sweep cannot verify that its"
            " finished runs had the same data; seed the task's random generators"
        )
    unverified = kept.keys() - (before.runs if before else ())
    if 0 < len(unverified) < len(points):
        warn(
            f"finished runs have no record of the data that {name} has loaded, so the sweep assumes"
            " that these data are unchanged. To run them again, delete their folders in points/"
        )
    now.runs = [point.identity for point in points if point.identity not in unverified]
    return now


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


def _version_of(config: Config) -> Version:
    """Build the task of `config`, and describe what it has loaded."""
    with forked_generators(), muted():
        experiment = build(config, check=False)
        task = experiment.task
        fingerprint = {} if task.check_data is False else fingerprint_of(experiment)
        if fingerprint and isinstance(task.train, Stream):
            with trials.optional(task, experiment.unread_data):
                fingerprint |= stream_fingerprint(task.train)
    loader = loaders_of(task).get("train")
    size = experiment.config.task.batch_size
    return Version(
        seed=config.seed,
        fingerprint=fingerprint,
        loader_size=None if loader is None or loader.batch_size is None else size,
    )
