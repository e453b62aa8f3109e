"""The defaults of earlier releases, which their runs, sweeps and buckets keep.

config/defaults.py gives these values to the options that a stored config omits.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from decentral.compat import clipping

if TYPE_CHECKING:
    from decentral.config.schema import Config

type Options = Mapping[str, Any]
type Release = tuple[int, int]

# The last release whose runs did not store the defaults of their method and schedule.
UNSTORED: Release = 0, 14
# The keys that an upgrade step may ask users to set, in order to keep an earlier release's value.
UPGRADE_KEYS = (
    "algorithm.keep",
    "algorithm.momentum",
    "algorithm.outer.momentum",
    "lr_schedule.factor",
    "lr_schedule.interval",
    "lr_schedule.monitor",
    "lr_schedule.total_iters",
    "network.codec_ms",
    "optimizer.train_loss_module",
    "topology.both_ways",
)


def release_of_omitted(stored: Config) -> Release:
    """Return the release whose defaults apply to the options that a run's `stored` config omits."""
    return UNSTORED if "clip_before_average" in stored.gradient.model_fields_set else (0, 7)


def momentum_and_keep(name: str, options: Options, release: Release) -> tuple[float, float] | None:
    """Return these defaults of the method `name`, unless the `release` derived them from a run."""
    if release <= UNSTORED:
        return 0.9, 0.0
    if release == (0, 15) and (name != "diloco" or "outer" in options):
        return 0.9, 0.5
    return None


def of_schedule(config: Config) -> dict[str, float]:
    """Return the changed defaults that the schedule of `config` omits, as they were up to 0.14."""
    if (schedule := config.lr_schedule) is None:
        return {}
    if schedule.name == "polynomial" and "total_iters" not in schedule.options:
        return {"total_iters": 5}
    if schedule.name == "constant" and not schedule.options.keys() & {"factor", "total_iters"}:
        return {"factor": 1 / 3}
    return {}


def of_sections(config: Config, release: Release) -> dict[str, Options]:
    """Return the defaults of a `release` up to 0.16 by section, except those of the method."""
    sections: dict[str, Options] = {"network": {"codec_ms": 0.0}}
    if release <= UNSTORED:
        sections["lr_schedule"] = of_schedule(config)
    if release <= (0, 7) and clipping.may_matter(config):
        sections["gradient"] = {"clip_before_average": True}
    return sections
