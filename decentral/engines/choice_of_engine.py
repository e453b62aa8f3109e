"""Chooses the engine of a run whose config does not name one, and says where a run executes."""

import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from decentral.config.paths import expand_home
from decentral.config.reading import Source, is_config_of_run, load, overridden_address
from decentral.config.schema import Config
from decentral.errors import UserError


def load_run(
    source: Source, overrides: Mapping[str, Any], resumed: Path | None = None
) -> tuple[Config, list[str]]:
    """Load the config of a run. Without `engine`, the override `ray.address` selects Ray.

    An address in a file does not, because a stranger's config must not choose a cluster unasked.
    The result includes the warnings to give at the start. `resumed` is the directory of a run that
    may be continued, which keeps its engine.
    """
    source = _as_stored(source)
    config = load(source, overrides)
    if "engine" in config.model_fields_set:
        return config, []
    if overridden_address(overrides) is not None and not _is_simulated(resumed):
        return load(source, {**overrides, "engine": "ray"}), []
    keys = [f"ray.{key}" for key in config.ray.model_dump(exclude_defaults=True)]
    if not keys:
        return config, []
    return config, [
        f"this run is simulated in one process, and does not use {' and '.join(keys)}. Set"
        " engine=ray to run on a cluster, or engine=sim to avoid this warning"
    ]


def _as_stored(source: Source) -> Source:
    """Give the config of a run, or of a sweep's winner, the defaults with which it has trained."""
    if not isinstance(source, str | Path):
        return source
    path = expand_home(source)
    is_winner = path.match("winner*.yaml")
    if not (is_winner or is_config_of_run(path)):
        return source
    from decentral.engines.checkpoints.resuming import with_first_defaults  # slow to import
    from decentral.records.run_directory import first_release, load_stored, read_version

    if is_winner:
        return with_first_defaults(load(path), first_release(path.parent))
    return with_first_defaults(load_stored(path), read_version(path.parent))


def describe_place(config: Config) -> str:
    """Return a line with the engine, the machines and the devices of a run."""
    workers = f"{config.workers} worker{'s' if config.workers > 1 else ''}"
    if config.engine == "sim":
        device = "GPU" if config.sim.device == "cuda" else "CPU"
        return f"simulating {workers} in one process, on the {device} of this machine"
    ray = config.ray
    if config.min_workers is not None:
        workers = f"up to {workers}"
    gpus = ray.gpus_per_worker * (config.workers - ray.cpu_workers)
    devices = f"{gpus:g} GPU{'' if gpus == 1 else 's'}" if gpus else "the CPUs"
    if "ray" in sys.modules and sys.modules["ray"].is_initialized():
        machines = "the cluster that this process has joined"
    elif ray.address is None:
        machines = "this machine"
    else:
        machines = f"the cluster at {ray.address}"
    return f"running {workers} with Ray, on {devices} of {machines}"


def _is_simulated(directory: Path | None) -> bool:
    if directory is None:
        return False
    from decentral.records import run_directory  # slow to import

    if run_directory.is_run(directory):
        with suppress(UserError):  # the resume reports a damaged config
            return run_directory.read_config(directory).engine == "sim"
    return False
