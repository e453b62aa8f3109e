"""Recommends DiLoCo's outer learning rate and momentum for a number of rounds and workers.

The defaults of `diloco` are those of its paper. They move the model up to lr / (1 - momentum) = 7
times as far as the workers did. That overshoots in a short run with the inner learning rate of
DDP. `decentral plan`, `decentral profile` and the warning about the defaults take better values
from here. benchmarks/methods/outer_settings.py has the measurements, which cover only `diloco`.
"""

import inspect
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from decentral.algorithms.algorithm import Algorithm
from decentral.algorithms.outer import GASLoC
from decentral.algorithms.rules.outer_steps import OuterSteps
from decentral.algorithms.with_everyone import diloco

MAX_ROUNDS = 300  # the longest run that was measured
# A user who sets one of these options gets no warning.
OUTER_OPTIONS = ("lr", "momentum", "outer", "schedule")


class OuterSettings(NamedTuple):
    """The learning rate and the Nesterov momentum of DiLoCo's outer optimizer."""

    lr: float
    momentum: float


def outer_settings(rounds: float | None, workers: int) -> OuterSettings:
    """Return the recommended outer learning rate and momentum for a DiLoCo run.

    `rounds` is None if unknown. With many workers and rounds the momentum is higher, because
    averaging over more workers shrinks the mean update. The thresholds lie between the measured
    cases: 2 and 8 workers, and 10, 30, 100 and 300 rounds.
    """
    if workers <= 4 or (rounds is not None and rounds < 20):
        return OuterSettings(0.7, 0.5)
    return OuterSettings(0.7, 0.7 if rounds is None or rounds < 60 else 0.8)


class Objection(NamedTuple):
    """The reason why the default outer settings do not suit a run, and the recommended settings."""

    reason: str
    better: OuterSettings

    @property
    def arguments(self) -> str:
        """The recommended settings as arguments of `decentral.wrap`: `lr=0.7, momentum=0.5`."""
        return f"lr={self.better.lr}, momentum={self.better.momentum}"

    @property
    def keys(self) -> str:
        """The recommended settings as command-line overrides, such as `algorithm.lr=0.7`."""
        return f"algorithm.lr={self.better.lr} algorithm.momentum={self.better.momentum}"


def against_defaults(method: Mapping[str, Any], steps: float, workers: int) -> Objection | None:
    """Return an objection if a DiLoCo run uses default outer settings that do not suit its length.

    `method` holds the `name` and the options that the user has set. `steps` is per worker, and is
    zero, negative or infinite if unknown.
    """
    if method["name"] != "diloco" or any(method.get(name) is not None for name in OUTER_OPTIONS):
        return None
    if workers < 2 or not 0 < steps < math.inf:
        return None
    period = method.get("period") or inspect.signature(diloco).parameters["period"].default
    rounds = int(steps // period)
    if not 0 < rounds <= MAX_ROUNDS:
        return None
    averages = "1 round" if rounds == 1 else f"{rounds} rounds"
    reason = f"diloco has {averages}, for which its default outer momentum is too high"
    return Objection(reason, outer_settings(rounds, workers))


def discarded_steps(algorithm: Algorithm) -> str | None:
    """Return a warning if a delayed outer step overwrites the steps taken meanwhile, or None."""
    rule = algorithm.rule
    if not isinstance(rule, OuterSteps) or not rule.delay or rule.keep:
        return None
    remedy = "use noloco with keep=0.5" if isinstance(rule.outer, GASLoC) else "set keep=0.5"
    return (
        f"with delay={rule.delay} and keep=0, {algorithm.name} discards the steps that workers take"
        f" during an exchange, {rule.delay} of every {rule.period}; {remedy}, or set delay=0"
    )
