"""Gives the runs of a sweep one evaluation batch if their loss depends on it.

Such a loss, for example a contrastive one, is otherwise evaluated in each run's training batches.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from decentral.config.reading import read
from decentral.config.schema import Config
from decentral.engines.evaluation.batch_size import loss_depends_on_batch
from decentral.engines.experiment import build
from decentral.engines.preflight import with_evaluation
from decentral.errors import UserError
from decentral.utils.generators import forked_generators
from decentral.utils.messages import muted

KEY = "record.batch_size"


def batch_size_of(config: Config) -> int:
    """Return the size of the batches in which a run evaluates a loss that depends on them."""
    return config.record.batch_size or config.task.batch_size


def batches_matter(configs: Sequence[Config]) -> bool | None:
    """Return whether `configs` differ in their evaluation batches, and a loss depends on these.

    Return None if that is unknown, because a task cannot be built.
    """
    if not _differ_in_batches(configs):
        return False
    largest = max(map(batch_size_of, configs))
    smallest: dict[str, Config] = {}
    for config in sorted(configs, key=batch_size_of):
        if config.task.is_own:
            smallest.setdefault(repr((config.task.name, config.task.options)), config)
    result = False
    for config in smallest.values():
        size = batch_size_of(config)
        other = min(largest, 2 * size) if size < largest else max(1, size // 2)
        try:
            with forked_generators(), muted():
                if loss_depends_on_batch(with_evaluation(build(config, check=False)), size, other):
                    return True
        except UserError, OSError:  # the data are gone; a new sweep's check reports any error
            result = None
    return result


def shared_batch_size(
    configs: Sequence[Config], directory: Path, matters: bool | None
) -> int | None:
    """Return the `record.batch_size` for all `configs` of a sweep, or None to leave them unchanged.

    `matters` is the result of `batches_matter`. A sweep that has runs in `directory` keeps the
    value with which it began, and so its runs.
    """
    if not _differ_in_batches(configs) or any(config.record.batch_size for config in configs):
        return None
    if matters is not False and any(directory.glob("points/*")):
        with suppress(UserError, KeyError, TypeError):
            return read(directory / "compare.yaml")["record"]["batch_size"]
        return None
    return max(map(batch_size_of, configs)) if matters else None


def _differ_in_batches(configs: Sequence[Config]) -> bool:
    """Return whether a user's task has several batch sizes. No built-in loss depends on them."""
    return len({batch_size_of(config) for config in configs if config.task.is_own}) > 1
