"""Which outer learning rate and momentum suit a run of DiLoCo, by its rounds and workers.

The defaults of `diloco` are those of its paper, whose runs have many rounds. A momentum of 0.9
remembers about ten of them, and overshoots in a short run. `decentral plan`, `decentral profile`
and the warning about the defaults take better values from here. benchmarks/outer_settings.py has
the measurements.
"""

import inspect
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from decentral.algorithms import PRESETS

METHODS = ("diloco", "streaming_diloco")
OWN_CHOICES = ("lr", "momentum", "outer", "schedule")  # with one of these, a user gets no warning


class OuterSettings(NamedTuple):
    """The learning rate and the Nesterov momentum of DiLoCo's outer optimizer."""

    lr: float
    momentum: float

    def options(self, method: str) -> dict[str, Any]:
        """These settings as options of one of `METHODS`."""
        if method == "diloco":
            return self._asdict()
        return {"outer": {"name": "diloco", **self._asdict()}}


def outer_settings(rounds: float | None, workers: int) -> OuterSettings:
    """The settings for a run with so many global averages. None: their number is not known."""
    if rounds is None or rounds < 50:
        return OuterSettings(1.0, 0.5)
    return OuterSettings(1.0, 0.8) if rounds < 200 else OuterSettings(0.7, 0.9)


class Objection(NamedTuple):
    """Why the default outer settings suit a run badly, and better ones as options of its method."""

    reason: str
    options: dict[str, Any]

    @property
    def arguments(self) -> str:
        """The options as arguments of `decentral.wrap`."""
        return ", ".join(f"{key}={value}" for key, value in self.options.items()).replace("'", '"')

    @property
    def keys(self) -> str:
        """The options as keys on a command line."""
        words = []
        for key, value in self.options.items():
            word = f"algorithm.{key}={value}".replace("'", "")
            words.append(f"'{word}'" if " " in word else word)
        return " ".join(words)


def against_defaults(method: Mapping[str, Any], steps: float, workers: int) -> Objection | None:
    """What speaks against the outer settings of a run, if the user has left them at their defaults.

    method: its name, and the options that the user has given.
    steps: of each worker. Not above 0, or infinite: they are not known.
    """
    name = method["name"]
    if name not in METHODS or any(method.get(option) is not None for option in OWN_CHOICES):
        return None
    if workers < 2 or not 0 < steps < math.inf:
        return None
    period = method.get("period") or inspect.signature(PRESETS[name]).parameters["period"].default
    rounds = int(steps // period)
    if not 0 < rounds < 200:
        return None
    reason = (
        f"the default outer momentum of {name} suits hundreds of rounds, but this run has {rounds}"
    )
    return Objection(reason, outer_settings(rounds, workers).options(name))
