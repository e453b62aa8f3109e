"""Which outer learning rate and momentum suit a run of DiLoCo, by its rounds and workers.

The defaults of `diloco` are those of its paper, whose runs have many rounds. `decentral plan` and
the warning about these defaults take better values from here.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

DEFAULT_PERIODS = {"diloco": 500, "streaming_diloco": 100}


class OuterSettings(NamedTuple):
    """The learning rate and the Nesterov momentum of DiLoCo's outer optimizer."""

    lr: float
    momentum: float

    def options(self, method: str) -> dict[str, Any]:
        """These settings as options of `diloco` or `streaming_diloco`."""
        if method == "diloco":
            return self._asdict()
        return {"outer": {"name": "diloco", **self._asdict()}}


def outer_settings(rounds: float | None, workers: int) -> OuterSettings:
    """The settings for a run with so many global averages. None: their number is not known."""
    if rounds is None or rounds < 50:
        return OuterSettings(1.0, 0.5)
    return OuterSettings(1.0, 0.8) if rounds < 200 else OuterSettings(0.7, 0.9)


def better_options(
    algorithm: Mapping[str, Any], steps: float, workers: int
) -> tuple[int, dict[str, Any]] | None:
    """The rounds of a run and better options, if it has the paper's outer settings by default and
    they suit it badly. `algorithm`: the method's name and the options that the user has given."""
    name = algorithm["name"]
    given = {key for key, value in algorithm.items() if value is not None}
    if name not in DEFAULT_PERIODS or given & {"lr", "momentum", "outer"}:
        return None
    rounds = int(steps // (algorithm.get("period") or DEFAULT_PERIODS[name]))
    if not 0 < rounds < 200:
        return None
    return rounds, outer_settings(rounds, workers).options(name)
