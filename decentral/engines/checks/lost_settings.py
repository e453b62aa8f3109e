"""Decides whether a Ray worker or a sweep's process lacks a setting of the main program.

A correct task may vary between processes, as with `list(set(words))`. So a setting is lost only if
fresh processes, the witnesses, agree with this one, and it has the driver's kind of device.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from decentral.engines.checks import trial_loss
from decentral.engines.checks.fresh_process import in_fresh_process
from decentral.engines.checks.trial_loss import TrialLoss, Values
from decentral.engines.experiment import Experiment
from decentral.tasks.checks.fingerprint import FROZEN, INITIAL, Fingerprint, differences, differing

WITNESSES = 12  # each orders a set of two classes as this process does with a probability of 1/2
MAX_WITNESSES_S = 240.0  # for all of them; a worker's other processes may wait only 300 s
REMEDY = (
    "It imports your modules afresh, so it lacks the settings that the main program has made. Pass"
    ' them as options of the task, as in task={"name": make_task, "dropout": 0.1}, or make them'
    " inside the task's function. Also sort sets, and seed random constants"
)


class Expected(NamedTuple):
    """The driver's `fingerprint`, `trial` and kind of device, and how many `witnesses` to ask."""

    fingerprint: Fingerprint
    trial: TrialLoss | None
    has_gpu: bool
    witnesses: int


class Finding(NamedTuple):
    """A difference from the driver. It stops a run if it `is_shown`, and otherwise is a warning."""

    message: str
    is_shown: bool


def expected_of(experiment: Experiment, fingerprint: Fingerprint) -> Expected:
    """Describe the driver's task. Only the entries in `fingerprint` are compared."""
    return Expected(fingerprint, trial_loss.trial_loss(experiment), trial_loss.has_gpu(), WITNESSES)


def find_lost_setting(
    expected: Expected, experiment: Experiment, build: Callable[[], Experiment], is_worker: bool
) -> Finding | None:
    """Compare `experiment` with the driver's. If it differs, let witnesses `build` it too.

    A loss that varies between processes matters only if this one `is_worker`, and so shares a run.
    """
    trial = expected.trial
    found, values = _observe(expected, lambda: experiment)
    suspects = differing(expected.fingerprint, found)
    of_data = {name for name in suspects if not name.startswith((INITIAL, FROZEN))}
    has_same_device = trial_loss.has_gpu() == expected.has_gpu
    is_loss_suspect = bool(values)
    has_witness = False
    observe = partial(_observe, expected, build)
    deadline = time.monotonic() + MAX_WITNESSES_S
    for hash_seed in range(expected.witnesses):
        if not suspects and not (is_loss_suspect and has_same_device):
            break
        if (answer := in_fresh_process(observe, hash_seed, deadline - time.monotonic())) is None:
            break
        has_witness = True
        other, other_values = answer
        suspects -= differing(found, other)
        if trial is None or not other_values or trial.difference(values, other_values):
            is_loss_suspect = False

    names = differences(expected.fingerprint, {name: found[name] for name in suspects})
    if names is None and trial is not None and (is_loss_suspect or is_worker):
        names = trial.difference(values, trial.values)
    if names is None:
        return None
    if not has_same_device:
        names += ", perhaps because only one of them has a GPU"
    # Varying data may explain other weights or another loss, as through a padding index.
    is_explained = bool(of_data) and not of_data & suspects
    all_agree = has_witness and (bool(suspects) or is_loss_suspect)
    is_shown = all_agree and has_same_device and not is_explained
    return Finding(f"differs from the driver in {names}. {REMEDY}", is_shown)


def fingerprint_of(experiment: Experiment) -> Fingerprint:
    """Return the fingerprint of the model and of the data."""
    fingerprints = experiment.fingerprints()
    return fingerprints["model"] | fingerprints["data"]


def _observe(expected: Expected, build: Callable[[], Experiment]) -> tuple[Fingerprint, Values]:
    experiment = build()
    found = fingerprint_of(experiment) if expected.fingerprint else {}
    return found, trial_loss.differing_values(expected.trial, experiment)
