"""Verifies that a sweep's process builds the task that the driver has built and checked."""

from typing import NamedTuple

from decentral.config.schema import Config
from decentral.engines.checks.trial_loss import HOW_TO_PASS, TrialLoss, difference_from, trial_loss
from decentral.engines.experiment import Experiment, build
from decentral.errors import RunError
from decentral.tasks.checks.fingerprint import Fingerprint, differences
from decentral.utils.messages import muted

# The tasks that this process has verified. Ray may reuse the process for a later sweep.
_verified: set[str] = set()


class DriverTask(NamedTuple):
    """What the driver has built from `config`.

    Attributes:
        config: The config of one of the runs with this task.
        fingerprint: The repeatable parts of the model's and the data's fingerprints.
        trial: The driver's trial pass, if there is one.
    """

    config: Config
    fingerprint: Fingerprint
    trial: TrialLoss | None


def task_key(config: Config) -> str:
    """Return a text that is equal for runs whose tasks differ only in their seed."""
    return repr((config.task, config.workers))


def driver_task(experiment: Experiment) -> DriverTask | None:
    """Describe a user's task for `verify`. Return None for a built-in task."""
    config = experiment.config
    if ":" not in config.task.name or experiment.task.check_data is False:
        return None
    fingerprint = _fingerprint(experiment)
    # A second build shows which parts are random, and so cannot be compared.
    with muted():
        again = _fingerprint(build(config, experiment.topology, check=False))
    repeatable = {
        n: value for n, value in fingerprint.items() if not differences({n: value}, again)
    }
    has_fixed_weights = experiment.fingerprints()["model"].keys() <= repeatable.keys()
    return DriverTask(config, repeatable, trial_loss(experiment) if has_fixed_weights else None)


def verify(expected: DriverTask) -> None:
    """Raise RunError if this process builds another task. Each task is verified only once."""
    key = repr(
        (task_key(expected.config), expected.fingerprint, expected.trial and expected.trial.values)
    )
    if key in _verified:
        return
    with muted():
        experiment = build(expected.config, check=False)
    found = _fingerprint(experiment)
    if names := differences(expected.fingerprint, found):
        raise RunError(
            f"the sweep's process has built another task than the driver. They differ in {names}."
            f" {HOW_TO_PASS}"
        )
    if difference := difference_from(expected.trial, experiment):
        raise RunError(f"the sweep's process {difference}")
    _verified.add(key)


def _fingerprint(experiment: Experiment) -> Fingerprint:
    fingerprints = experiment.fingerprints()
    return fingerprints["model"] | fingerprints["data"]
