"""Verifies that a sweep's process builds the task that the driver has built and checked."""

from functools import partial
from typing import NamedTuple

from decentral.config.schema import Config
from decentral.config.user_code import named_object
from decentral.engines.build_lock import build_in_turn, lock_name
from decentral.engines.experiment import Experiment, build
from decentral.errors import RunError
from decentral.tasks.checks.fingerprint import LAYOUT, Fingerprint, differences, differing
from decentral.tasks.checks.settings import REMEDY, numbers_read_by
from decentral.utils.messages import muted

SUBJECT = "the sweep's process"  # begins each message

# The fingerprint of each task that this process has built. Ray may reuse it for a later sweep.
_found: dict[str, Fingerprint] = {}


class DriverTask(NamedTuple):
    """What the driver has built from `config`, the `variables` it read, and its `lock_name`."""

    config: Config
    expected: Fingerprint
    variables: Fingerprint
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
    if not config.task.is_own or experiment.task.check_data is False:
        return None
    fingerprint = fingerprint_of(experiment)
    # A second build shows which parts are random, and so cannot be compared.
    with muted():
        again = fingerprint_of(build(config, experiment.topology, check=False))
    fingerprint |= dict.fromkeys(differing(fingerprint, again))
    return DriverTask(config, fingerprint, _variables_of_function(config), lock_name())


def verify(task: DriverTask) -> list[str]:
    """Raise RunError if this process has lost a setting. Return warnings of other differences."""
    config, expected, variables, lock = task
    key = repr((task_key(config), expected))
    if key not in _found:
        build_again = partial(build_in_turn, lock, partial(build, config, check=False))
        with muted():
            _found[key] = fingerprint_of(build_again())
            # A task that caches its data may draw other weights in its first call, and the driver
            # has described a later one.
            if differences(expected, _found[key]):
                _found[key] = fingerprint_of(build_again())
    found = _found[key]
    if not (names := differences(expected, found)):
        return []
    # A right task may get other values in each process, from the order of a set or from a model
    # that is built at import. So other values stop the run only if a setting may explain them.
    exact = {n: v for n, v in expected.items() if n == LAYOUT or isinstance(v, int | float)}
    if lost := differences(exact | variables, found | _variables_of_function(config)):
        raise RunError(f"{SUBJECT} differs from the driver in {lost}. {REMEDY}")
    return [f"{SUBJECT} differs from the driver in {names}. {REMEDY}. Also sort sets"]


def _variables_of_function(config: Config) -> Fingerprint:
    """Return the numbers that the task's function reads from global variables."""
    return numbers_read_by([named_object(config.task.name, "task.name")])
