"""Handles the runs of releases up to 0.7, which lack `gradient.clip_before_average`.

Their workers always clipped before the average, and their configs had no key for that.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from decentral.config.schema import Config


def may_matter(config: Config) -> bool:
    """Return whether the rule may change the run. A user's own method may average gradients."""
    name = config.algorithm.name
    clips = config.gradient.clip_norm is not None and config.workers > 1
    return clips and (name == "parallel_sgd" or ":" in name)


def hashed_keys(config: Config, exclude: set[str]) -> dict[str, Any]:
    """Return the keys that differ from their defaults, as the hash of a sweep's run covers them.

    Runs that clip before the average keep the hash that they had before that was a key.
    """
    gradient = config.gradient.model_copy(update={"clip_before_average": False})
    plain = config.model_copy(update={"gradient": gradient})
    keys = plain.model_dump(exclude_defaults=True, exclude=exclude)
    if may_matter(config) and not config.gradient.clip_before_average:
        keys["clips_mean"] = True
    return keys
