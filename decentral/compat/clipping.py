"""Gives the runs of releases up to 0.7 the key `gradient.clip_before_average`.

Their workers always clipped before the average, and their configs had no key for that.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from decentral.config.schema import Config

KEY = "gradient.clip_before_average"


def may_matter(config: Config) -> bool:
    """Return whether the rule may change the run. A user's own method may average gradients."""
    name = config.algorithm.name
    clips = config.gradient.clip_norm is not None and config.workers > 1
    return clips and (name == "parallel_sgd" or ":" in name)


def lacks_key(stored: Mapping[str, Any]) -> bool:
    """Return whether a release without the key wrote the `stored` config of a run."""
    gradient = stored.get("gradient")
    return not isinstance(gradient, Mapping) or "clip_before_average" not in gradient


def inherited(config: Config, clips_before_average: bool) -> dict[str, bool]:
    """Return the override that continues a stored rule, unless `config` sets the key itself."""
    is_set = "clip_before_average" in config.gradient.model_fields_set
    return {KEY: True} if clips_before_average and not is_set else {}
