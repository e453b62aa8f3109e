"""The options whose defaults depend on the run, or have changed since release 0.14.

engines/resolving.py writes their values into the config, so each run stores them. A stored config
that omits one was therefore written by an earlier release, and has that release's default, which
compat/defaults.py lists.
"""

from collections.abc import Mapping
from typing import Any

from decentral.compat import defaults as earlier
from decentral.config.reading import REMOVE, load
from decentral.config.schema import Config
from decentral.config.storing import options_of
from decentral.utils.messages import warn_once

type Options = Mapping[str, Any]

NESTEROV = "diloco", "isoloco"  # as methods, and as outer optimizers


def with_options(config: Config, section: str, options: Options) -> Config:
    """Return `config` with further `options` in its `section`, without validating them."""
    if not options:
        return config
    return config.model_copy(update={section: getattr(config, section).model_copy(update=options)})


def outer_options(name: str, options: Options, momentum: Any, keep: Any) -> dict[str, Any]:
    """Return the options that give the method `name` a `momentum` or a `keep` that it omits."""
    if name in ("noloco", "gasloc", "sparseloco"):
        return {"keep": keep} if options.get("delay") and "keep" not in options else {}
    outer = options.get("outer", {"name": "diloco"} if name == "streaming_diloco" else None)
    if isinstance(outer, dict) and outer.get("name") in NESTEROV and "momentum" not in outer:
        return {"outer": outer | {"momentum": momentum}}
    if name in NESTEROV and outer is None and "momentum" not in options:
        return {"momentum": momentum}
    return {}


def stored_method_defaults(name: str, options: Options, stored: Options) -> dict[str, Any]:
    """Return the `outer_options` with the values that the `stored` options of a run have."""
    outer = stored["outer"] if isinstance(stored.get("outer"), dict) else stored
    return outer_options(name, options, outer.get("momentum"), stored.get("keep"))


def _with_omitted(config: Config, section: str, defaults: Options) -> Config:
    """Return `config` with those of the `defaults` that its `section` does not set."""
    omitted = {
        name: value
        for name, value in defaults.items()
        if name not in getattr(config, section).model_fields_set
    }
    return with_options(config, section, omitted)


def earlier_method_defaults(
    name: str, options: Options, release: earlier.Release = earlier.UNSTORED
) -> dict[str, Any]:
    """Return the `outer_options` of a `release`, as far as it did not derive them from the run."""
    values = earlier.momentum_and_keep(name, options, release)
    return {} if values is None else outer_options(name, options, *values)


def with_earlier_defaults(config: Config, release: earlier.Release = earlier.UNSTORED) -> Config:
    """Return `config` with the defaults of a `release` for the options that it omits."""
    if config.engine == "launch":  # its config only describes the user's function
        return config
    method = config.algorithm
    options = earlier_method_defaults(method.name, method.options, release)
    config = with_options(config, "algorithm", options)
    for section, defaults in earlier.of_sections(config, release).items():
        config = _with_omitted(config, section, defaults)
    if release > earlier.UNSTORED:
        return config
    return config.model_copy(update={"dtype": config.dtype})


def with_implied_options(config: Config) -> Config:
    """Return `config` with the options of its schedule that a new run may have to state.

    Without them, a stored run has these same values.
    """
    if (schedule := config.lr_schedule) is None:
        return config
    implied: dict[str, Any] = {"interval": "step"}
    if schedule.name == "linear":
        implied["total_iters"] = 5
    if schedule.name == "plateau" and config.record.metric_for_best_model is None:
        implied["monitor"] = "loss"
    return with_options(config, "lr_schedule", implied | schedule.options)


def with_stored_defaults(config: Config, stored: Config) -> Config:
    """Return `config` with the values of a `stored` run for the options that it omits."""
    before = options_of(stored)
    if dropped := null_options(config).keys() - before:  # as earlier releases did
        warn_once(f"the run keeps the default of {', '.join(sorted(dropped))} instead of None")
        config = load(config, dict.fromkeys(dropped, REMOVE))
    method = config.algorithm
    options = stored_method_defaults(method.name, method.options, stored.algorithm.options)
    config = with_options(config, "algorithm", options)
    omitted = {f"lr_schedule.{name}" for name in earlier.of_schedule(config)} & before.keys()
    for key in omitted | (null_options(stored).keys() - options_of(config)):
        section, _, name = key.partition(".")
        if getattr(config, section) is not None:
            config = with_options(config, section, {name: before[key]})
    if stored.network.codec_ms == 0:
        config = _with_omitted(config, "network", {"codec_ms": 0.0})
    if stored.gradient.clip_before_average:
        config = _with_omitted(config, "gradient", {"clip_before_average": True})
    if "dtype" in config.model_fields_set:
        return config
    return config.model_copy(update={"dtype": stored.dtype})


def null_options(config: Config) -> dict[str, Any]:
    """Return the overrides that remove the options for which a user's function gets None."""
    return {key: REMOVE for key, value in options_of(config).items() if value is None}
