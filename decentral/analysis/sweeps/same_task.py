"""Verifies that a sweep's process builds the task that the driver has built and checked."""

from functools import partial
from typing import NamedTuple

from decentral.config.schema import Config
from decentral.engines.build_lock import build_in_turn, lock_name
from decentral.engines.checks.lost_settings import (
    Expected,
    Finding,
    expected_of,
    find_lost_setting,
    fingerprint_of,
)
from decentral.engines.experiment import Experiment, build
from decentral.errors import RunError
from decentral.tasks.checks.fingerprint import differing
from decentral.utils.messages import muted

SUBJECT = "the sweep's process"  # begins each message

# The finding for each task that this process has verified. Ray may reuse it for a later sweep.
_findings: dict[str, Finding | None] = {}


class DriverTask(NamedTuple):
    """The `config` of a run, what the driver has built from it, and the driver's `lock_name`."""

    config: Config
    expected: Expected
    lock: str


def task_key(config: Config) -> str:
    """Return a text that is equal for runs whose tasks differ only in their seed."""
    return repr((config.task, config.workers))


def driver_task(experiment: Experiment) -> DriverTask | None:
    """Describe a user's task for `verify`. Return None for a built-in task."""
    config = experiment.config
    if ":" not in config.task.name:
        return None
    fingerprint = {}
    if experiment.task.check_data is not False:
        fingerprint = fingerprint_of(experiment)
        # A second build shows which parts are random, and so cannot be compared.
        with muted():
            again = fingerprint_of(build(config, experiment.topology, check=False))
        fingerprint |= dict.fromkeys(differing(fingerprint, again))
    return DriverTask(config, expected_of(experiment, fingerprint), lock_name())


def verify(task: DriverTask) -> list[str]:
    """Raise RunError if this process has lost a setting, or else return warnings for the run."""
    config, expected, lock = task
    key = repr((task_key(config), expected.fingerprint, expected.trial and expected.trial.values))
    if key not in _findings:
        build_again = partial(build, config, check=False)
        find = partial(find_lost_setting, build=build_again, is_worker=False)
        quick = expected._replace(witnesses=0)
        with muted():
            experiment = build_in_turn(lock, build_again)
            # A task that caches its data may draw other weights in its first call, and the driver
            # has described a later one.
            is_same = not find(quick, experiment) or not find(
                quick, build_in_turn(lock, build_again)
            )
        _findings[key] = None if is_same else find(expected, experiment)
    if (finding := _findings[key]) is None:
        return []
    message = f"{SUBJECT} {finding.message}"
    if finding.is_shown:
        raise RunError(message)
    return [message]
