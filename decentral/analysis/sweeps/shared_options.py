"""Let the methods of a sweep skip the shared options that they lack, such as `period`.

An option is shared if the base config or the grid sets it. An option that a method sets itself is
never skipped, and neither is an option that no method has, because it is probably misspelt.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from decentral.algorithms import PRESETS
from decentral.algorithms.selection import choose_algorithm
from decentral.config.options import UnknownOption
from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.utils.signatures import signature


class SharedOptions:
    """Finds the options that each run must skip, and remembers them.

    Args:
        base: The raw config from which all runs of the sweep start.
    """

    def __init__(self, base: Mapping[str, Any]):
        section = base.get("algorithm")
        name = section.get("name") if isinstance(section, Mapping) else section
        preset = PRESETS.get(name) if isinstance(name, str) else None
        self._valid = {*signature(preset).parameters} if preset else set[str]()
        self._skipped_by: dict[str, dict[str, None]] = {}  # the methods, by option
        self._errors: dict[str, UserError] = {}
        self._warmup_error: UserError | None = None  # of a method without `ddp_recipe`
        self._uses_warmup = False

    def lacking(self, config: Config, method: str, own_keys: Collection[str]) -> list[str]:
        """Return the dotted keys of the shared options that the algorithm of `config` lacks.

        `method` is the run's method in the sweep, and `own_keys` are the keys that it sets itself.
        """
        options = config.algorithm.options
        shared = [] if "algorithm" in own_keys else [*options]
        shared = [option for option in shared if f"algorithm.{option}" not in own_keys]
        lacking = []
        while (option := self._first_lacking(config, shared)) is not None:
            lacking.append(f"algorithm.{option}")
            self._skipped_by.setdefault(option, {})[method] = None
            config = load(config, {lacking[-1]: None})
        self._valid |= {*config.algorithm.options}
        self._uses_warmup |= "ddp_warmup" in config.algorithm.options
        return lacking

    def _first_lacking(self, config: Config, shared: Collection[str]) -> str | None:
        """Return one of the `shared` options that the algorithm of `config` lacks, or None."""
        try:
            gossips = choose_algorithm(config).needs_topology
        except UnknownOption as error:
            if error.key != f"algorithm.{error.option}" or error.option not in shared:
                raise
            self._errors.setdefault(error.option, error)
            return error.option
        except UserError as error:
            has_recipe = config.algorithm.options.get("ddp_recipe") is not None
            if error.key != "algorithm.ddp_warmup" or "ddp_warmup" not in shared or has_recipe:
                raise
            self._warmup_error = error
            return "ddp_warmup"
        has_period = "gossip_period" in shared and "gossip_period" in config.algorithm.options
        return "gossip_period" if has_period and not gossips else None

    def check(self) -> None:
        """Raise UserError for a skipped option that no method of the sweep has."""
        for option, error in self._errors.items():
            if option not in self._valid:
                raise error
        if self._warmup_error is not None and not self._uses_warmup:
            raise self._warmup_error

    def messages(self) -> Iterator[str]:
        """Yield a line for each option that some methods have skipped."""
        for option, methods in self._skipped_by.items():
            yield f"algorithm.{option} is skipped for {', '.join(methods)}: no such option"
