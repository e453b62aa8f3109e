"""Builds the task that a config names, and splits its data over the workers."""

import copy
from collections.abc import Mapping, Set
from contextlib import suppress
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from decentral.config.objects import ObjectName
from decentral.config.options import bind, choose
from decentral.config.schema import TaskConfig
from decentral.config.user_code import call_named, error_with_frames, import_function
from decentral.errors import UserError
from decentral.tasks import PARTITIONS, TASKS
from decentral.tasks.checks.fingerprint import data_fingerprint, differing
from decentral.tasks.checks.mistakes import check_class_labels
from decentral.tasks.data import is_integer, labels, length, scalar_targets
from decentral.tasks.partition import hold_out, hold_out_of_each
from decentral.tasks.sampling.prepared import begin_epoch, sets_with_epochs, unwrapped
from decentral.tasks.sampling.sampler_order import SamplerOrder
from decentral.tasks.stream import Stream
from decentral.tasks.task import Task, order_of, with_order
from decentral.utils.generators import forked_generators, seed_generators


def build_task(chosen: TaskConfig, workers: int, seed: int) -> Task:
    """Build the task that a config names: a built-in task, a user's function, or a Task object.

    `seed` is passed to the task function. During the call, it also seeds the generators of torch,
    Python and NumPy.

    Raises:
        UserError: if the function fails, or does not return a trainable task.
    """
    name = chosen.name
    beside = tuple(TaskConfig.model_fields)
    try:
        if ":" in name and not isinstance(name, ObjectName):
            import_function(name, "task.name")  # first, because an import may seed or draw too
        with forked_generators():
            seed_generators(seed)
            task = call_named(
                TASKS, name, chosen.options, "task", beside, workers=workers, seed=seed
            )
    except Exception as error:
        if isinstance(error, MemoryError) or "allocate memory" in str(error):
            raise UserError(
                f"{name} does not fit into memory; use less data or a smaller model",
                "task",
            ) from None
        raise
    if not isinstance(task, Task):
        raise UserError(f"{name} must be or return a decentral.Task; got {task!r:.80}", "task.name")
    if not any(p.requires_grad for p in task.model.parameters()):
        raise UserError(f"the model of {name} has no parameter that trains", "task.name")
    for key, parameter in task.model.named_parameters():
        if is_lazy(parameter):
            raise UserError(
                f"the parameter {key} of {name} has no shape yet; call the model once on a batch"
                " before you make the Task",
                "task.name",
            )
        if parameter.requires_grad and parameter.is_complex():
            raise UserError(
                f"parameters must be real, and {key} of {name} is complex; store it as real,"
                " and use torch.view_as_complex in forward",
                "task.name",
            )
    if task.shards is not None or task.test_shards is not None:
        task = copy.copy(task)  # the user's object names the run, so it must not change
        task.shards = _as_shards(task.shards, "shards")
        task.test_shards = _as_shards(task.test_shards, "test_shards")
    try:
        task = with_order(task, seed, chosen.batch_size if chosen.has_batch_size else None)
    except UserError as error:
        raise UserError(error.message, "task.name") from error
    except Exception as error:
        reason = error_with_frames(error)
        raise UserError(f"the sampler of {name} fails: {reason}", "task.name") from error
    check_class_labels(task)
    if sets_with_epochs(task.train):
        _begin_first_epoch(task, seed)
    return task


def _begin_first_epoch(task: Task, seed: int) -> None:
    """Set the training data to epoch 0. Raise UserError if epoch 1 changes more than these data."""
    before = task.data_snapshot()
    trained = {*map(id, sets_with_epochs(task.train))}
    shared = [
        n for n, data in task.held_out.items() if trained & {*map(id, sets_with_epochs(data))}
    ]
    fingerprints = []
    try:
        with suppress(LookupError, OSError):  # the data set may know only one epoch
            for epoch in 0, 1:
                begin_epoch(task.train, epoch, seed)
                fingerprints.append(data_fingerprint(task) if shared else {})
    finally:
        before.restore()
    begin_epoch(task.train, 0, seed)
    for name in shared if fingerprints else ():
        if any(f" {name}" in entry for entry in differing(fingerprints[0], fingerprints[-1])):
            raise UserError(
                f"held-out samples must stay the same, but set_epoch changes those of `{name}`,"
                " which shares its data set with `train`. Split the samples first, and build one"
                " data set from each part",
                "task.name",
            )


def _as_shards(shards: Any, name: str) -> list[Tensor] | None:
    """Convert the Task's argument `name` to a tensor of sample indices for each worker."""
    if shards is None:
        return None
    if isinstance(shards, Mapping):
        if {*shards} != {*range(len(shards))}:
            raise UserError(
                f"the keys of `{name}` must be the workers 0 to {len(shards) - 1}; got"
                f" {[*shards]!r:.80}. To number them in order, pass list({name}.values())",
                "task.name",
            )
        shards = [shards[worker] for worker in range(len(shards))]
    return [_as_indices(shard, name) for shard in shards]


def _as_indices(shard: Any, name: str) -> Tensor:
    """Convert one entry of the Task's argument `name` to an integer tensor, [samples]."""
    if isinstance(shard, Tensor) and shard.ndim == 1 and is_integer(shard):
        return shard
    with suppress(TypeError, ValueError):
        values = np.asarray(sorted(shard) if isinstance(shard, Set) else shard)
        if values.ndim == 1 and values.dtype.kind in "iuf" and not (values % 1).any():
            return torch.from_numpy(values.astype(np.int64))
    raise UserError(
        f"`{name}` must have a list of sample indices for each worker; got the entry {shard!r:.80}."
        " numpy.flatnonzero converts a mask to indices",
        "task.name",
    )


def split_data(
    task: Task, chosen: TaskConfig, workers: int, seed: int
) -> tuple[list[Tensor], Tensor | None]:
    """Split the training data into the workers' shards and a validation set.

    Returns:
        Each worker's indices into `task.train`, and the indices held out for validation or None.
        The shards of a Stream are empty, because its samples cannot be indexed freely.
    """
    partition, fraction = chosen.partition, chosen.validation
    if fraction is not None and task.validation is not None:
        raise UserError(f"{chosen.name} has its own validation set; remove it", "task.validation")
    if isinstance(task.train, Stream):
        task.train.begin(seed)
        reason = f"the stream of {chosen.name} says itself what each worker reads"
        for option in ("validation", "partition"):
            if getattr(chosen, option) is not None:
                raise UserError(f"{reason}; remove task.{option}", f"task.{option}")
        if task.shards is not None:
            raise UserError(f"{chosen.name} has a stream, which takes no shards", "task.name")
        return [torch.empty(0, dtype=torch.int64)] * workers, None
    samples = unwrapped(task.train)
    if (
        isinstance(samples, list)
        and len(samples) == workers
        and min(workers, chosen.batch_size) > 1
    ):
        raise UserError(
            f"`train` is a list of {workers} samples, so each batch would repeat one. If each entry"
            " has the data of a worker, wrap it in a TensorDataset. Otherwise, set"
            " task.batch_size=1",
            "task.name",
        )
    if (order := order_of(task)) is not None:
        return _shards_of_order(task, order, chosen, workers), None
    if task.shards is not None:
        if partition is not None:
            message = f"{chosen.name} gives each worker its own data; remove task.partition"
            raise UserError(message, "task.partition")
        if len(task.shards) != workers:
            raise UserError(
                f"{chosen.name} has {len(task.shards)} shards for {workers} workers; set"
                f" workers={len(task.shards)}, or give `train` or `shards` one entry for each",
                "task.name",
            )
        if fraction is None:
            return list(task.shards), None
        rows = torch.cat([*task.shards])
        if len(rows.unique()) < len(rows):
            raise UserError(
                f"requires shards without common samples, but those of {chosen.name} overlap, so"
                " workers would train on held-out samples; remove it",
                "task.validation",
            )
        held_out, shards = hold_out_of_each(task.shards, fraction, seed, "task.validation")
        return shards, held_out
    kind = partition.kind if partition is not None else "iid"
    split = choose(PARTITIONS, kind, "task.partition.kind", "partition")
    given = ("labels", "workers", "seed")
    options = partition.options if partition is not None else {}
    bound = bind(split, options, "task.partition", given, kind, ("kind",), PARTITIONS)
    if kind == "iid":  # it needs no classes, and some data sets have none
        classes = torch.zeros(length(task.train))
    else:
        classes = scalar_targets(task.train) if kind == "by_target" else labels(task.train)
    if fraction is None:
        return split(classes, workers, seed, **bound), None
    held_out, rest = hold_out(len(classes), fraction, seed)
    shards = split(classes[rest], workers, seed, **bound)
    return [rest[shard] for shard in shards], held_out


def _shards_of_order(
    task: Task, order: SamplerOrder, chosen: TaskConfig, workers: int
) -> list[Tensor]:
    """Divide the first epoch of a sampler into whole batches, for trials and evaluations."""
    reason = f"the sampler of {chosen.name} gives one order for all workers"
    remedy = "or use a loader with shuffle=True"
    if task.shards is not None:
        raise UserError(
            f"{reason}, so the Task takes no shards; remove them, {remedy}", "task.name"
        )
    if chosen.partition is not None and chosen.partition.kind != "iid":
        raise UserError(f"{reason}; remove task.partition, {remedy}", "task.partition")
    if chosen.validation is not None:
        message = f"{reason}; pass held-out samples as Task(..., validation=data), {remedy}"
        raise UserError(message, "task.validation")
    samples, bounds = order.first
    count = order.first.batches
    firsts = [worker * count // workers for worker in range(workers + 1)]
    # With fewer batches than workers, shards overlap.
    return [samples[bounds[a] : bounds[max(b, a + 1)]] for a, b in pairwise(firsts)]
