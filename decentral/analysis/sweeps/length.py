"""Change the number of steps of a config, together with the schedules that depend on it."""

from typing import Any

from decentral.config.epochs import lacks_epoch, with_samples
from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.engines.resolving import split_task
from decentral.training.optim.lr_schedules import stretch_options

# The batch size and the samples of each task, because a sweep has many runs of each.
_samples: dict[str, tuple[int, int]] = {}
forget_samples = _samples.clear


def counted_in_steps(config: Config) -> Config:
    """Return `config` with its epochs converted to steps. This may build the task."""
    if not lacks_epoch(config):
        return config
    batch_size, samples = _sizes(config)
    if batch_size != config.task.batch_size:  # that of a DataLoader
        config = load(config, {"task.batch_size": batch_size})
    return with_samples(config, samples)


def loader_batch_size(config: Config) -> int | None:
    """Return the batch size of a user's task if `config` sets none. This may build the task."""
    task = config.task
    if task.has_batch_size or not task.is_own or task.sampling == "full":
        return None
    return _sizes(config)[0]


def _sizes(config: Config) -> tuple[int, int]:
    """Return the batch size and the number of samples of the task."""
    task = config.task
    key = repr(
        (task, task.has_batch_size, config.workers, config.seed, config.epochs, config.local_epochs)
    )
    if key not in _samples:
        built, _, split = split_task(config)
        _samples[key] = built.task.batch_size, split.samples
    return _samples[key]


def with_steps(config: Config, steps: int) -> Config:
    """Return a copy of `config` with `steps` steps, and its schedules stretched to match."""
    return load(config, length_keys(config, steps))


def length_keys(config: Config, steps: int) -> dict[str, Any]:
    """Return the overrides that change `config` to `steps` steps and stretch its schedules."""
    keys: dict[str, Any] = {"steps": steps}
    if (schedule := config.lr_schedule) is not None:
        options = stretch_options(
            schedule.name, schedule.options, config.steps, steps, config.steps_per_epoch
        )
        keys |= {f"lr_schedule.{name}": value for name, value in options.items()}
    if config.algorithm.name in ("dpa", "dpa_1g"):
        for name in ("steps", "b_steps"):
            if isinstance(value := config.algorithm.options.get(name), int) and value > 0:
                keys[f"algorithm.{name}"] = max(1, round(value * steps / config.steps))
    return keys
