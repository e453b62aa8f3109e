"""Which outer learning rate and momentum suit a run of DiLoCo, by its rounds and workers.

The defaults of `diloco` are those of its paper. They move the model up to lr / (1 - momentum) = 7
times as far as the workers did. That overshoots in a short run with the inner learning rate of
DDP. `decentral plan`, `decentral profile` and the warning about the defaults take better values
from here. benchmarks/outer_settings.py has the measurements, which are of `diloco` alone.
"""

import inspect
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from decentral.algorithms.with_everyone import diloco

MAX_ROUNDS = 300  # that were measured
OWN_CHOICES = ("lr", "momentum", "outer", "schedule")  # with one of these, a user gets no warning


class OuterSettings(NamedTuple):
    """The learning rate and the Nesterov momentum of DiLoCo's outer optimizer."""

    lr: float
    momentum: float


def outer_settings(rounds: float | None, workers: int) -> OuterSettings:
    """The settings for a run with so many global averages. None: their number is not known.

    The mean of many workers' changes is shorter than each of them, and momentum makes up for that
    if it has the rounds. The limits lie between what was measured: 2 and 8 workers, and 10, 30, 100
    and 300 rounds.
    """
    if workers <= 4 or (rounds is not None and rounds < 20):
        return OuterSettings(0.7, 0.5)
    return OuterSettings(0.7, 0.7 if rounds is None or rounds < 60 else 0.8)


class Objection(NamedTuple):
    """Why the default outer settings suit a run badly, and better ones."""

    reason: str
    better: OuterSettings

    @property
    def arguments(self) -> str:
        """The better settings as arguments of `decentral.wrap`."""
        return f"lr={self.better.lr}, momentum={self.better.momentum}"

    @property
    def keys(self) -> str:
        """The better settings as keys on a command line."""
        return f"algorithm.lr={self.better.lr} algorithm.momentum={self.better.momentum}"


def against_defaults(method: Mapping[str, Any], steps: float, workers: int) -> Objection | None:
    """What speaks against the outer settings of a run, if the user has left them at their defaults.

    method: its name, and the options that the user has given.
    steps: of each worker. Not above 0, or infinite: they are not known.
    """
    if method["name"] != "diloco" or any(method.get(option) is not None for option in OWN_CHOICES):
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
