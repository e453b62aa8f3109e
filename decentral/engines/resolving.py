"""Turns the user's config and task into the final values of a run.

A config may leave values open that depend on the task or on the number of workers: the length of an
epoch, the batch size, the dtype and some defaults. `resolve` determines them. experiment.py calls
it once, and everything after that reads only the result.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from decentral.algorithms import Algorithm
from decentral.algorithms.independence import require_independent_workers
from decentral.algorithms.selection import choose_algorithm, choose_topology, outer_defaults
from decentral.algorithms.through_bucket import through_bucket
from decentral.algorithms.validation import (
    check_learning_rates,
    check_method,
    check_optimizers,
    config_errors,
    engine_errors,
    refuse,
    simulated_site_errors,
)
from decentral.config.defaults import with_options
from decentral.config.epochs import lacks_epoch, period_of, steps_for_samples, with_samples
from decentral.config.scaling import scaled_for
from decentral.config.schema import Config
from decentral.config.types import EPOCH
from decentral.config.user_code import check_flags
from decentral.core.comm import accumulation_dtype
from decentral.engines.clock.options import clock_options
from decentral.engines.data.batch_size import processes_of, with_batch_size
from decentral.engines.data.own_batches import Passes, passes_of
from decentral.engines.data.training_data import Split
from decentral.errors import UserError
from decentral.network.faults import Faults
from decentral.network.matchings import Matchings
from decentral.tasks import Stream, Task, narrowed
from decentral.tasks.build import build_task, split_data
from decentral.tasks.task import loaders_of, order_of
from decentral.topology import Topology
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.optim.elastic_schedule import with_fitted_schedule
from decentral.training.optim.lr_schedules import MakeScheduler, lr_schedule, schedule_defaults
from decentral.training.optim.optimizers import MakeOptimizer, factories

DTYPES = {"float32": torch.float32, "float64": torch.float64, "bfloat16": torch.bfloat16}


@dataclass(frozen=True)
class Resolved:
    """The final config of a run, and the components that it selects.

    Attributes:
        matchings: The pairs of workers that meet in an asynchronous method.
        given: The task with the user's own model and loss.
        split: The workers' shards and the validation samples, with all workers present.
        optimizers: The factories of the configured optimizers, not yet adapted to the model.
        clock: The keyword arguments of the run's `Clock`. Empty on workers.
        initial_workers: The number of workers with which the run begins, or has begun if it is
            resumed. An elastic run is planned like a fixed run of this size.
    """

    config: Config
    algorithm: Algorithm
    topology: Topology | None
    faults: Faults
    matchings: Matchings | None
    given: Task
    split: Split
    optimizers: Sequence[MakeOptimizer]
    make_scheduler: MakeScheduler | None
    clock: dict[str, Any]
    initial_workers: int

    @property
    def scaled_config(self) -> Config:
        """The config with the options that the optimizer has for the `initial_workers`."""
        return scaled_for(self.config, self.initial_workers)

    @property
    def dtype(self) -> torch.dtype:
        return DTYPES[self.config.dtype]

    @property
    def epoch_steps(self) -> int | None:
        """The number of steps of an epoch, or None if it is unknown."""
        config, samples = self.config, self.split.samples
        return config.steps_per_epoch or steps_for_samples(config, samples, self.initial_workers)


def resolve(
    config: Config,
    topology: Topology | None,
    count_workers: Callable[[Config], int] | None,
    check: bool,
    resumes: bool,
) -> Resolved:
    """Determine the values that `config` leaves open. `experiment.build` describes the arguments.

    Building the task may take long, so it happens once, and as late as possible: a mistake in the
    config is refused before that, unless its check needs the size of the task.
    """
    refuse(engine_errors(config))
    workers = config.workers if count_workers is None else count_workers(config)
    task_and_split = None

    # The names and options of the method, the topology and the optimizers.
    if period_of(config) == EPOCH:
        config, task_and_split = _with_task(config, workers)
    algorithm = _algorithm_of(config, check, resumes)
    topology = topology or choose_topology(config, algorithm)
    optimizers = factories(config.optimizer)

    # The values that depend on the number of steps, the batch size and the initial workers.
    if task_and_split is None and _lacks_sizes(config):
        config, task_and_split = _with_task(config, workers)
    has_open_options = bool(outer_defaults(config, workers))
    config = with_defaults(config, workers)
    if has_open_options and config.over is None:
        algorithm = choose_algorithm(config)
    scaled = scaled_for(config, workers)
    if scaled.optimizer != config.optimizer:
        optimizers = factories(scaled.optimizer)
    make_scheduler = _scheduler_of(scaled)

    clock = {}
    if check:
        refuse(config_errors(config, algorithm, topology))
        check_optimizers(config, algorithm, optimizers)
        clock = clock_options(config, topology, algorithm, resumes)
        if make_scheduler is not None and not has_own_schedule(config):
            check_learning_rates(make_scheduler, optimizers[0], config.steps, algorithm)

    if task_and_split is None:
        config, task_and_split = _with_task(config, workers)
    task, split = task_and_split
    matchings = None
    if isinstance(algorithm.rule, AsynchronousRule) and config.over is None:
        assert topology is not None, "asynchronous methods require a topology"
        matchings = Matchings(topology.graphs[0], config.seed)
        algorithm = replace(algorithm, rule=algorithm.rule.prepared(matchings))
    return Resolved(
        config,
        algorithm,
        topology,
        Faults(config.faults, config.seed, config.workers),
        matchings,
        task,
        split,
        optimizers,
        make_scheduler,
        clock,
        workers,
    )


def _algorithm_of(config: Config, check: bool, resumes: bool) -> Algorithm:
    """Build and verify the method, in its form for sites if the config has a bucket (`over`)."""
    algorithm = choose_algorithm(config)
    if check:
        check_method(config, algorithm)
    if check and not resumes:
        check_flags(config)
        is_stacked = config.engine == "sim" and config.workers > 1
        if is_stacked and config.algorithm.is_own and not algorithm.rule.asynchronous:
            require_independent_workers(algorithm)
    if config.over is None:
        return algorithm
    refuse(simulated_site_errors(config, algorithm))
    return through_bucket(algorithm)


def _lacks_sizes(config: Config) -> bool:
    """Return whether the checks of `config` need an epoch's length or a loader's batch size."""
    may_have_loader = config.task.is_own and not config.task.has_batch_size
    return lacks_epoch(config) or (may_have_loader and processes_of(config) > 1)


def _with_task(config: Config, workers: int) -> tuple[Config, tuple[Task, Split]]:
    """Build the task. Return `config` with its batch size, and in steps for `workers` workers."""
    config, task, split = split_task(config)
    if lacks_epoch(config):
        config = with_fitted_schedule(with_samples(config, split.samples, workers), workers)
    return config, (task, split)


def split_task(config: Config) -> tuple[Config, Task, Split]:
    """Build the task. Return the config with its loader's batch size, the task and its split."""
    task = build_task(config.task, config.workers, config.seed)
    config = _with_dtype_of(task, config)
    task = narrowed(task, accumulation_dtype(DTYPES[config.dtype]))
    config = with_batch_size(config, task)
    shards, validation = split_data(task, config.task, config.workers, config.seed)
    samples = sum(map(len, shards))
    if (order := order_of(task)) is not None:
        processes = processes_of(config) if loaders_of(task)["train"].batch_size is None else 1
        samples = int(order.mean_batches(config.epochs or 1) * config.task.batch_size) // processes
    passes = _own_passes(config, task, shards)
    if passes:
        shards, counts = [each.shard for each in passes], [each.count for each in passes]
        batches = max(counts) * len(counts) if config.local_epochs else sum(counts)
        samples = batches * config.task.batch_size
    return (
        config,
        task,
        Split(shards, validation, samples, passes if config.task.sampling == "shuffle" else ()),
    )


def _own_passes(config: Config, task: Task, shards: Sequence[Tensor]) -> list[Passes]:
    """Return the passes of each worker, if its loader or local epochs require them."""
    loader = loaders_of(task).get("train")
    if config.local_epochs and (
        isinstance(task.train, Stream) or order_of(task) or config.task.sampling == "replacement"
    ):
        raise UserError(
            "needs passes over each worker's own samples, which a stream, a sampler for all"
            " workers and sampling=replacement do not have; set algorithm.period instead",
            "algorithm.local_epochs",
        )
    if not (config.local_epochs or (loader and loader.has_own_orders)):
        return []
    return passes_of(shards, loader, config.task.batch_size, config.seed)


def _with_dtype_of(task: Task, config: Config) -> Config:
    """Return `config` with the dtype float64 if it sets none, and the user's model has that one.

    Built-in tasks follow the config. A model of 16 bits trains in float32, which is more accurate.
    """
    is_open = "dtype" not in config.model_fields_set and config.gradient.autocast is None
    dtypes = {p.dtype for p in task.model.parameters() if p.requires_grad}
    if is_open and config.task.is_own and dtypes == {torch.float64}:
        return config.model_copy(update={"dtype": "float64"})
    return config


def with_defaults(config: Config, workers: int) -> Config:
    """Add the defaults of config/defaults.py to `config`, for a run that begins with `workers`."""
    config = with_options(config, "algorithm", outer_defaults(config, workers))
    if (schedule := config.lr_schedule) is None:
        return config
    return with_options(config, "lr_schedule", schedule_defaults(schedule.name, schedule.options))


def has_own_schedule(config: Config) -> bool:
    """Return whether the schedule is the user's, which can be verified only with the model.

    Such a schedule may depend on the parameter groups.
    """
    return config.lr_schedule is not None and config.lr_schedule.is_own


def _scheduler_of(config: Config) -> MakeScheduler | None:
    if (schedule := config.lr_schedule) is None:
        return None
    return lr_schedule(
        schedule.name, schedule.options, config.steps, config.steps_per_epoch, config.optimizer.lrs
    )
