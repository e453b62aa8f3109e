"""Determines whether a stored run clips each worker's gradient or the mean gradient.

Up to 0.7.0, workers always clipped before the average, and configs had no key for that. Resumes,
sweeps and reports give such runs the key, so that they keep their rule.
"""

from collections.abc import Mapping
from typing import Any

from decentral.config.defaults import with_earlier_defaults
from decentral.config.reading import Source, load, open_config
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


def load_stored(source: Source) -> Config:
    """Load the config that a run has stored, with its rule of clipping and its defaults."""
    config = with_earlier_defaults(load(source))
    is_old = may_matter(config) and lacks_key(open_config(source)[0])
    return load(config, {KEY: True}) if is_old else config


def inherited(config: Config, clips_before_average: bool) -> dict[str, bool]:
    """Return the override that continues a stored rule, unless `config` sets the key itself."""
    is_set = "clip_before_average" in config.gradient.model_fields_set
    return {KEY: True} if clips_before_average and not is_set else {}
