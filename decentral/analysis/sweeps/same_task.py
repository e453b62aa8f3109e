"""Verifies that a sweep's process builds the task that the driver has built and checked.

A run has only one process, so a task may vary between processes, as with `list(set(words))`. A
setting of the main program is lost only if fresh processes agree, and differ from the driver.
"""

import time
from functools import partial
from typing import NamedTuple

from decentral.analysis.sweeps.fresh_process import in_fresh_process
from decentral.config.schema import Config
from decentral.engines.build_lock import build_in_turn, lock_name
from decentral.engines.checks.trial_loss import (
    HOW_TO_PASS,
    TrialLoss,
    Values,
    differing_values,
    has_gpu,
    trial_loss,
)
from decentral.engines.experiment import Experiment, build
from decentral.errors import RunError
from decentral.tasks.checks.fingerprint import FROZEN, INITIAL, Fingerprint, differences
from decentral.utils.messages import muted, warn

# Every second process orders a set of two classes as this one does, so one witness is too few.
MAX_WITNESSES = 8
MAX_WITNESSES_S = 600.0  # for all of them

# The error of each task that this process has verified. Ray may reuse it for a later sweep.
_errors: dict[str, str | None] = {}


class DriverTask(NamedTuple):
    """What the driver has built from `config`.

    Attributes:
        config: The config of one of the runs with this task.
        fingerprint: The repeatable parts of the model's and the data's fingerprints.
        trial: The driver's trial pass, if there is one.
        has_gpu: Whether the driver has a GPU.
        lock: The driver's `lock_name`.
    """

    config: Config
    fingerprint: Fingerprint
    trial: TrialLoss | None
    has_gpu: bool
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
        fingerprint = _fingerprint(experiment)
        # A second build shows which parts are random, and so cannot be compared.
        with muted():
            again = _fingerprint(build(config, experiment.topology, check=False))
        fingerprint |= dict.fromkeys(_differing(fingerprint, again))
    return DriverTask(config, fingerprint, trial_loss(experiment), has_gpu(), lock_name())


def verify(expected: DriverTask) -> None:
    """Raise RunError if this process has lost a setting. Each task is verified only once."""
    key = repr(
        (task_key(expected.config), expected.fingerprint, expected.trial and expected.trial.values)
    )
    if key not in _errors:
        _errors[key] = _lost_setting(expected)
    if error := _errors[key]:
        raise RunError(error)


def _lost_setting(expected: DriverTask) -> str | None:
    """Return an error message if a setting is shown to be lost. Warn if it is only suspected."""
    observe = partial(_observe, expected)
    found, values = build_in_turn(expected.lock, observe)
    trial = expected.trial
    suspects = _differing(expected.fingerprint, found)
    varying: set[str] = set()
    witnesses = 0
    deadline = time.monotonic() + MAX_WITNESSES_S
    while (suspects - varying and witnesses < MAX_WITNESSES) or (values and not witnesses):
        if (answer := in_fresh_process(observe, max(0, deadline - time.monotonic()))) is None:
            break
        witnesses += 1
        other, other_values = answer
        varying |= suspects & _differing(found, other)
        if trial is None or not other_values or trial.difference(values, other_values):
            values = {}
    names = differences(expected.fingerprint, {name: found[name] for name in suspects - varying})
    if names is None and trial is not None:
        names = trial.difference(values, trial.values)
    if names is None:
        return None
    message = f"the sweep's process differs from the driver in {names}. {HOW_TO_PASS}"
    # Varying data may explain other weights or another loss, as through a padding index.
    of_data = {name for name in suspects if not name.startswith((INITIAL, FROZEN))}
    is_explained = bool(of_data) and of_data <= varying
    if witnesses and not is_explained and has_gpu() == expected.has_gpu:
        return message
    warn(message)
    return None


def _observe(expected: DriverTask) -> tuple[Fingerprint, Values]:
    """Build the task, and return its fingerprint and its `differing_values`."""
    with muted():
        experiment = build(expected.config, check=False)
    return _fingerprint(experiment), differing_values(expected.trial, experiment)


def _differing(first: Fingerprint, second: Fingerprint) -> set[str]:
    return {name for name, value in first.items() if differences({name: value}, second)}


def _fingerprint(experiment: Experiment) -> Fingerprint:
    fingerprints = experiment.fingerprints()
    return fingerprints["model"] | fingerprints["data"]
