"""task.json in a run directory: the fingerprint of a user's task, which a resume must match.

A built-in task follows from its config and its files, which a resumed run compares too.
"""

import json
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch.utils.data import Subset

from decentral.engines.checkpoints import frozen_file
from decentral.engines.data.batch_size import default_batch_size
from decentral.engines.experiment import Experiment
from decentral.errors import UserError
from decentral.records.run_directory import open_file
from decentral.tasks.checks.fingerprint import (
    CAUSES,
    FROZEN,
    IN_BATCHES,
    INITIAL,
    LAYOUT,
    data_fingerprint,
    differences,
    gaps,
)
from decentral.tasks.compiled import with_plain_names
from decentral.tasks.task import Task, loaders_of
from decentral.utils.messages import warn

NAME = "task.json"
LOADER_BATCH_SIZE = "loader_batch_size"
# Marks a fingerprint in which a held-out sample counts as often as its loader's sampler yields it.
# Files up to version 0.14 lack this key, and count each sample once.
COUNTS_REPEATS = "counts_repeated_samples"


def content(experiment: Experiment) -> bytes | None:
    """Return the content of the file, or None for a built-in task."""
    config = experiment.config
    if ":" not in config.task.name:
        return None
    model, data = experiment.fingerprints()["model"], experiment.fingerprints()["data"]
    # A checkpoint replaces the trained parameters.
    model = {name: value for name, value in model.items() if not name.startswith(INITIAL)}
    known = {"workers": config.workers, "model": model, "data": data, "plain_names": True}
    known["batch_size"] = config.task.batch_size
    known[COUNTS_REPEATS] = True
    if (size := default_batch_size(config, experiment.task)) is not None:
        known[LOADER_BATCH_SIZE] = size
    return json.dumps(known).encode()


def loader_batch_size(directory: Path) -> int | None:
    """Return the `default_batch_size` of the run in `directory`, without building its task."""
    # `restore` reports a file that is missing or damaged.
    damage = OSError, ValueError, RecursionError, KeyError, TypeError
    with suppress(*damage), open_file(directory / NAME) as file:
        return int(json.loads(file.read())[LOADER_BATCH_SIZE])
    return None


def unchecked(experiment: Experiment) -> str:
    """Return what the fingerprint of a user's task cannot cover, or "" if it covers everything."""
    is_own = ":" in experiment.config.task.name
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


def _without_repeating_sets(data: dict[str, Any], task: Task) -> dict[str, Any]:
    """Return the fingerprint `data` without the held-out sets whose samplers repeat samples."""
    for name, loader in loaders_of(task).items():
        indices = loader.data.indices if isinstance(loader.data, Subset) else ()
        if name != "train" and len({*map(int, indices)}) < len(indices):
            data = {key: value for key, value in data.items() if f" {name}" not in key}
    return data


def _check_unchanged(
    directory: Path, experiment: Experiment, batch_size: int, ignored: Collection[str]
) -> None:
    """Raise UserError if the task's fingerprint has changed, except in the `ignored` entries."""
    try:
        with open_file(directory / NAME) as file:
            stored = json.loads(file.read())
        # A task may generate its data for the number of workers.
        data = stored["data"] if stored["workers"] == experiment.config.workers else {}
        found = experiment.fingerprints()
        batch_size = stored.get("batch_size", batch_size)
        if batch_size and batch_size != experiment.config.task.batch_size:  # it affects `collate`
            found = found | {"data": data_fingerprint(experiment.task, batch_size)}
        if experiment.was_compiled and "plain_names" not in stored:  # as version 0.7 wrote it
            stored["model"] = with_plain_names(stored["model"]) | {LAYOUT: None}
        if IN_BATCHES in "".join(found["data"]) and IN_BATCHES not in "".join(stored["data"]):
            found = found | {"data": data_fingerprint(experiment.task)}  # as version 0.5 read them
        if COUNTS_REPEATS not in stored:
            data = _without_repeating_sets(data, experiment.task)
        model = stored["model"] | dict.fromkeys(ignored)
        frozen = {name: value for name, value in model.items() if name.startswith(FROZEN)}
        other_weights = differences(frozen, found["model"])
        names = differences(model | data, found["model"] | found["data"])
        if not data and (other := differences(stored["data"], found["data"])):
            warn(
                f"the task has changed in {other:.300}, which is right only if its data"
                " depend on the number of workers"
            )
    except FileNotFoundError:
        if ":" in experiment.config.task.name:
            warn(f"cannot verify that the task is unchanged, because the run has no {NAME}")
        return
    except (OSError, ValueError, RecursionError, KeyError, TypeError, ZeroDivisionError):
        raise UserError(f"{directory / NAME} is damaged; delete it", "--resume") from None
    if other_weights is not None:
        raise UserError(
            f"the task differs from that of the checkpoint in {other_weights:.300}, which the run"
            " has not stored. The trained parameters work only with the original values. Load the"
            " same pretrained weights, or build the model with the same seed",
            "--resume",
        )
    if names is not None:
        raise UserError(
            f"the task differs from that of the checkpoint in {names:.300}. {CAUSES}. To continue"
            f" anyway, delete {directory / NAME}",
            "--resume",
        )
