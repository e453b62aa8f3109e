"""The options whose defaults depend on the run, or have changed since release 0.14.

engines/experiment.py writes their values into the config, so each run stores them. A stored config
that omits one was therefore written by an earlier release, and has that release's default.
"""

from collections.abc import Mapping
from typing import Any

from decentral.compat.runs import earlier_method_defaults, earlier_schedule_defaults
from decentral.config.schema import Config


def with_options(config: Config, section: str, options: Mapping[str, Any]) -> Config:
    """Return `config` with further `options` in its `section`, without validating them."""
    if not options:
        return config
    return config.model_copy(update={section: getattr(config, section).model_copy(update=options)})


def with_earlier_defaults(config: Config) -> Config:
    """Return `config` with the defaults of release 0.14 for the options that it omits."""
    if config.engine == "launch":  # its config only describes the user's function
        return config
    for section, options in _omitted(config).items():
        config = with_options(config, section, options)
    return config.model_copy(update={"dtype": config.dtype})


def with_stored_defaults(config: Config, stored: Config) -> Config:
    """Return `config` with the values of a `stored` run for the options that it omits."""
    for section, options in _omitted(config).items():
        before = getattr(stored, section)
        if before is not None and before.name == getattr(config, section).name:
            kept = {name: before.options[name] for name in options if name in before.options}
            config = with_options(config, section, kept)
    if "dtype" in config.model_fields_set:
        return config
    return config.model_copy(update={"dtype": stored.dtype})


def _omitted(config: Config) -> dict[str, dict[str, Any]]:
    """Return the options that `config` omits, with their earlier defaults, by section."""
    method = config.algorithm
    omitted = {"algorithm": earlier_method_defaults(method.name, method.options)}
    if (schedule := config.lr_schedule) is not None:
        omitted["lr_schedule"] = earlier_schedule_defaults(schedule.name, schedule.options)
    return omitted
