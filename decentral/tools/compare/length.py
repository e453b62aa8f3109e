"""Change the number of steps of a config, together with the schedules that depend on it."""

from typing import Any

from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.optim.lr_schedules import stretch_options


def with_steps(config: Config, steps: int) -> Config:
    """Return a copy of `config` with `steps` steps, and its schedules stretched to match."""
    return load(config, length_keys(config, steps))


def length_keys(config: Config, steps: int) -> dict[str, Any]:
    """Return the overrides that change `config` to `steps` steps and stretch its schedules."""
    keys: dict[str, Any] = {"steps": steps}
    if (schedule := config.lr_schedule) is not None:
        options = stretch_options(schedule.name, schedule.options, config.steps, steps)
        keys |= {f"lr_schedule.{name}": value for name, value in options.items()}
    if config.algorithm.name in ("dpa", "dpa_1g"):
        for name in ("steps", "b_steps"):
            if isinstance(value := config.algorithm.options.get(name), int) and value > 0:
                keys[f"algorithm.{name}"] = max(1, round(value * steps / config.steps))
    return keys
