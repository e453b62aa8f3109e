"""task.json in a run directory: the fingerprint of a user's task, which a resume must match.

A built-in task follows from its config and its files, which a resumed run compares too.
"""

import json
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from torch.utils.data import Subset

from decentral.compat import task_files
from decentral.config import own_code
from decentral.config.schema import Config
from decentral.engines.checkpoints import frozen_file
from decentral.engines.data.batch_size import default_batch_size
from decentral.engines.experiment import Experiment
from decentral.errors import UserError
from decentral.records.run_directory import open_file
from decentral.tasks.batches.own_generators import generators_of
from decentral.tasks.build import build_task
from decentral.tasks.checks.fingerprint import (
    CAUSES,
    FROZEN,
    IN_BATCHES,
    INITIAL,
    LAYOUT,
    SHARDS,
    data_fingerprint,
    differences,
    gaps,
)
from decentral.tasks.task import Task, loaders_of
from decentral.utils.messages import warn

NAME = "task.json"
LOADER_BATCH_SIZE = "loader_batch_size"


def content(experiment: Experiment) -> bytes | None:
    """Return the content of the file, or None for a built-in task."""
    config = experiment.config
    if not config.task.is_own:
        return None
    model, data = experiment.fingerprints()["model"], experiment.fingerprints()["data"]
    # A checkpoint replaces the trained parameters.
    model = {name: value for name, value in model.items() if not name.startswith(INITIAL)}
    known = {"workers": config.workers, "model": model, "data": data, **task_files.MARKS}
    known["variables"] = {_version_of(config): experiment.variables}
    known["batch_size"] = config.task.batch_size
    if (size := default_batch_size(config, experiment.task)) is not None:
        known[LOADER_BATCH_SIZE] = size
    return json.dumps(known).encode()


def _version_of(config: Config) -> str:
    """Return a text that is equal for runs whose global variables must be equal.

    Edited code may have other constants, and a task may set variables from the number of workers.
    """
    names = own_code.functions(config)
    hashes = own_code.hashes(names, own_code.read(names, as_imported=True))
    return repr((config.workers, *hashes.values()))


def loader_batch_size(directory: Path) -> int | None:
    """Return the `default_batch_size` of the run in `directory`, without building its task."""
    # `restore` reports a file that is missing or damaged.
    damage = OSError, ValueError, RecursionError, KeyError, TypeError
    with suppress(*damage), open_file(directory / NAME) as file:
        return int(json.loads(file.read())[LOADER_BATCH_SIZE])
    return None


def unchecked(experiment: Experiment) -> str:
    """Return what the fingerprint of a user's task cannot cover, or "" if it covers everything."""
    is_own = experiment.config.task.is_own
    return "; ".join(gaps(experiment.fingerprints()["data"])) if is_own else ""


def restore(directory: Path, experiment: Experiment, batch_size: int) -> Experiment:
    """Return `experiment` with the frozen tensors of the run in `directory`.

    `batch_size` is that of the checkpoint, for files of releases that did not store it.

    Raises:
        UserError: If the task differs in anything else.
    """
    differing = frozen_file.read_differing(directory, experiment)
    _check_unchanged(directory, experiment, batch_size, differing)
    return frozen_file.restore(experiment, differing)


def _with_repeats(task: Task) -> list[str]:
    """List the held-out sets whose sampler yields a sample more than once."""
    sets = {name: loader.data for name, loader in loaders_of(task).items() if name != "train"}
    return [
        name
        for name, data in sets.items()
        if isinstance(data, Subset) and len({*map(int, data.indices)}) < len(data.indices)
    ]


def _check_unchanged(
    directory: Path, experiment: Experiment, batch_size: int, ignored: Collection[str]
) -> None:
    """Raise UserError if the task's fingerprint has changed, except in the `ignored` entries."""
    try:
        with open_file(directory / NAME) as file:
            stored = json.loads(file.read())
        config, task = experiment.config, experiment.task
        sets = {"train": task.train, **task.held_out}
        random = [name for name, samples in sets.items() if generators_of(samples)]
        data = task_files.comparable_data(stored, _with_repeats(task), random)
        found = experiment.fingerprints()
        batch_size = stored.get("batch_size", batch_size) or config.task.batch_size
        if stored["workers"] != config.workers:
            data = data | {SHARDS: None}
            if differences(data, found["data"]):  # a task may make its data for its workers
                with suppress(UserError):
                    task = build_task(config.task, stored["workers"], config.seed)
        # The batch size affects `collate`.
        if task is not experiment.task or batch_size != config.task.batch_size:
            found = found | {"data": data_fingerprint(task, batch_size)}
        if IN_BATCHES in "".join(found["data"]) and IN_BATCHES not in "".join(stored["data"]):
            found = found | {"data": data_fingerprint(task)}  # the file has them one by one
        if task is not experiment.task:  # the function may have set global variables
            build_task(config.task, config.workers, config.seed)
        model = task_files.comparable_model(stored, experiment.was_compiled, LAYOUT)
        model = model | dict.fromkeys(ignored)
        frozen = {name: value for name, value in model.items() if name.startswith(FROZEN)}
        other_weights = differences(frozen, found["model"])
        variables = stored.get("variables", {}).get(_version_of(config), {})
        other_numbers = differences(variables, experiment.variables)
        names = differences(model | data, found["model"] | found["data"])
    except FileNotFoundError:
        if experiment.config.task.is_own:
            warn(f"cannot verify that the task is unchanged, because the run has no {NAME}")
        return
    except OSError, ValueError, RecursionError, KeyError, TypeError, ZeroDivisionError:
        raise UserError(f"{directory / NAME} is damaged; delete it", "--resume") from None
    if other_weights is not None:
        raise UserError(
            f"the task differs from that of the checkpoint in {other_weights:.300}, which the run"
            " has not stored. The trained parameters work only with the original values. Load the"
            " same pretrained weights, or build the model with the same seed",
            "--resume",
        )
    if other_numbers is not None:
        raise UserError(
            f"the task differs from that of the checkpoint in {other_numbers:.300}. Set the same"
            f" values before you resume. To continue with the new ones, delete {directory / NAME}",
            "--resume",
        )
    if names is not None:
        raise UserError(
            f"the task differs from that of the checkpoint in {names:.300}. {CAUSES}. To continue"
            f" anyway, delete {directory / NAME}",
            "--resume",
        )
