"""Gives a config the batch size of its task's DataLoader."""

from decentral.config.defaults import with_options
from decentral.config.scaling import has_scaled_lr
from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.tasks.task import Task, loaders_of


def processes_of(config: Config) -> int:
    """Return the number of processes of one worker."""
    return config.ray.processes_per_worker if config.engine == "ray" else 1


def default_batch_size(config: Config, task: Task) -> int | None:
    """Return the `task.batch_size` that the task's loader implies, or None without a loader.

    With a batch sampler, that is the mean size of the batches that a worker takes in one pass.
    """
    if (loader := loaders_of(task).get("train")) is None or config.task.sampling == "full":
        return None
    if loader.order is None or loader.batch_size is not None:
        return loader.batch_size
    first = loader.order.first
    return round(len(first.samples) / first.batches) * processes_of(config)


def with_batch_size(config: Config, task: Task) -> Config:
    """Return `config` with the `default_batch_size`, unless it sets its own.

    Raises:
        UserError: If the loader cannot make batches of the config's size, or `scale_lr` has
            assumed another size.
    """
    size = default_batch_size(config, task)
    if size is None:
        return config
    is_different = config.task.batch_size != size
    if not config.task.has_batch_size:
        if is_different and has_scaled_lr(config):
            raise UserError(
                f"needs the batch size before the loader is built; set task.batch_size={size}",
                "scale_lr",
            )
        return with_options(config, "task", {"batch_size": size})
    loader = loaders_of(task)["train"]
    if is_different and loader.has_several_sizes:
        message = "the workers' loaders differ in their batch sizes; remove this key"
        raise UserError(message, "task.batch_size")
    if is_different and (loader.batch_size is None or loader.has_ready_batches):
        source = "data set" if loader.has_ready_batches else "batch_sampler"
        raise UserError(
            f"the loader's {source} makes the batches, so their size cannot be set; got"
            f" {config.task.batch_size}. Remove this key, and change the {source} instead",
            "task.batch_size",
        )
    return config
