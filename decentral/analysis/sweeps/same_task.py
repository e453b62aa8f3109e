"""Verifies that a sweep's process builds the task that the driver has built and checked."""

from functools import partial
from typing import NamedTuple

from decentral.config.schema import Config
from decentral.engines.build_lock import build_in_turn, lock_name
from decentral.engines.experiment import Experiment, build
from decentral.errors import RunError
from decentral.tasks.checks.fingerprint import (
    CAUSES,
    FROZEN,
    INITIAL,
    Fingerprint,
    differences,
    differing,
)
from decentral.tasks.checks.settings import REMEDY
from decentral.utils.messages import muted

SUBJECT = "the sweep's process"  # begins each message

# The fingerprint of each task that this process has built. Ray may reuse it for a later sweep.
_found: dict[str, Fingerprint] = {}


class DriverTask(NamedTuple):
    """The `config` of a run, the fingerprint of the driver's task, and the driver's `lock_name`."""

    config: Config
    expected: Fingerprint
    lock: str


def task_key(config: Config) -> str:
    """Return a text that is equal for runs whose tasks differ only in their seed."""
    return repr((config.task, config.workers))


def fingerprint_of(experiment: Experiment) -> Fingerprint:
    """Return the fingerprint of the model, the data and the settings."""
    fingerprints = experiment.fingerprints()
    return fingerprints["model"] | fingerprints["data"] | experiment.settings


def driver_task(experiment: Experiment) -> DriverTask | None:
    """Describe a user's task for `verify`. Return None if there is nothing to compare."""
    config = experiment.config
    if ":" not in config.task.name or experiment.task.check_data is False:
        return None
    fingerprint = fingerprint_of(experiment)
    # A second build shows which parts are random, and so cannot be compared.
    with muted():
        again = fingerprint_of(build(config, experiment.topology, check=False))
    fingerprint |= dict.fromkeys(differing(fingerprint, again))
    return DriverTask(config, fingerprint, lock_name())


def verify(task: DriverTask) -> list[str]:
    """Raise RunError if this process builds another task. Return warnings about its weights."""
    config, expected, lock = task
    key = repr((task_key(config), expected))
    if key not in _found:
        build_again = partial(build_in_turn, lock, partial(build, config, check=False))
        with muted():
            _found[key] = fingerprint_of(build_again())
            # A task that caches its data may draw other weights in its first call, and the driver
            # has described a later one.
            if differences(expected, _found[key]):
                _found[key] = fingerprint_of(build_again())
    # A model that is built at import has other random weights in each process.
    weights = [name for name in expected if name.startswith((INITIAL, FROZEN))]
    if names := differences(expected | dict.fromkeys(weights), _found[key]):
        raise RunError(f"{SUBJECT} differs from the driver in {names}. {REMEDY}. {CAUSES}")
    if names := differences(expected, _found[key]):
        return [
            f"{SUBJECT} differs from the driver in {names}. Build the model and load its weights"
            " inside the task's function"
        ]
    return []
