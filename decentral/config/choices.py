"""Validates the arguments that `decentral.wrap` shares with a config, by the same rules."""

from pathlib import Path
from typing import Any, Literal

from pydantic import ValidationError

from decentral.config.keys import check_keys, written_out
from decentral.config.options import validation_error
from decentral.config.reading import find_files, override
from decentral.config.schema import MethodConfig, OptimizerConfig, Seed, TopologyConfig
from decentral.config.types import Keys
from decentral.utils.numbers import PositiveInt


class Choices(Keys):
    """The settings of `decentral.wrap` that have the same meaning as the keys of a `Config`."""

    workers: PositiveInt
    seed: Seed = 0
    pace: Literal["equal", "by_speed"] = "equal"
    optimizer: OptimizerConfig
    algorithm: MethodConfig
    topology: TopologyConfig | None = None


def choices_of(**arguments: Any) -> Choices:
    """Validate the arguments of `decentral.wrap`, and return them as `Choices`.

    Raises:
        UserError: naming each invalid argument, its value, and what is allowed.
    """
    raw = override(arguments, {})
    find_files(raw, Path())
    keys = written_out(raw, Choices)
    check_keys(keys, Choices)
    try:
        return Choices(**keys)
    except ValidationError as error:
        raise validation_error(error) from None
