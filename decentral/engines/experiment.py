"""Builds the components of a run from its config.

The driver builds and validates them before anything starts. On Ray, each worker then builds its own
copy.
"""

import copy
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from typing import Any

import torch
from torch import Tensor

from decentral.algorithms import Algorithm
from decentral.algorithms.independence import require_independent_workers
from decentral.algorithms.selection import (
    choose_algorithm,
    choose_topology,
    outer_defaults,
    participation_of,
    topology_of_members,
)
from decentral.algorithms.through_bucket import through_bucket
from decentral.algorithms.validation import (
    check_learning_rates,
    check_method,
    check_optimizers,
    config_errors,
    engine_errors,
    hook_errors,
    refuse,
    simulated_site_errors,
    task_errors,
)
from decentral.config.defaults import with_options
from decentral.config.epochs import lacks_epoch, period_of, steps_for_samples, with_samples
from decentral.config.scaling import rescale_of, scaled_for
from decentral.config.schema import Config
from decentral.config.types import EPOCH
from decentral.config.user_code import check_flags
from decentral.core.comm import Comm, accumulation_dtype
from decentral.core.keys import Keys
from decentral.core.layout import Layout
from decentral.core.mixing import Mixing
from decentral.core.synchronous import SynchronousReplica
from decentral.core.weighting import Participation, Weighting
from decentral.engines.clock.options import clock_options
from decentral.engines.data.batch_size import processes_of, with_batch_size
from decentral.engines.data.evaluation_data import EvaluationData
from decentral.engines.data.training_data import Split, TrainingData
from decentral.engines.trial import EvaluationPlan, Trial
from decentral.inspection.data_edits import DataEdits
from decentral.inspection.snapshot import DataSnapshot
from decentral.network.faults import Faults
from decentral.network.matchings import Matchings
from decentral.records.run_directory import EMA
from decentral.tasks import (
    Reader,
    Sampler,
    Task,
    narrowed,
)
from decentral.tasks.build import build_task, split_data
from decentral.tasks.checks.fingerprint import Fingerprint, data_fingerprint, model_fingerprint
from decentral.tasks.checks.settings import attributes_fingerprint, variables_fingerprint
from decentral.tasks.compiled import is_compiled, original, unwrap_
from decentral.tasks.data import in_memory
from decentral.tasks.task import OWN_FUNCTIONS, functions_of, loaders_of, model_and_loss, order_of
from decentral.topology import Topology
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.clipping import Clipping
from decentral.training.ema import Ema
from decentral.training.interfaces import EditableGradient
from decentral.training.model.changed_tensors import WorkerTensors, load_attributes
from decentral.training.model.flat_model import FlatModel, float_buffers, trained_parts, with_queues
from decentral.training.model.loss_parameters import check_loss_layers, with_trained_loss
from decentral.training.model.loss_scaling import LossScaling
from decentral.training.model.module_copies import (
    cast_module,
    copy_module,
    copy_with_memo,
    frozen_base,
)
from decentral.training.model.own_functions import with_own_functions
from decentral.training.model.shared_memory import check_shared_memory
from decentral.training.optim.elastic_schedule import with_fitted_schedule
from decentral.training.optim.lr_schedules import MakeScheduler, lr_schedule, schedule_defaults
from decentral.training.optim.optimizers import MakeOptimizer, factories
from decentral.training.optim.output_layers import output_layer_warnings
from decentral.training.optim.parameter_groups import for_model
from decentral.training.recovery import Repair
from decentral.training.step_hooks import StepHooks, with_hooks
from decentral.training.step_sender import StepSender
from decentral.training.worker_optimizer import WorkerOptimizer

DTYPES = {"float32": torch.float32, "float64": torch.float64, "bfloat16": torch.bfloat16}
MIN_LARGE_PARAMETERS = 10**7
MIN_SKETCHED_PARAMETERS = 2**16
MAX_READER_WAIT_S = 20.0  # in the simulator, for a reader that makes no progress


@dataclass(frozen=True)
class Experiment:
    """The components of a run. Use `dataclasses.replace` to derive another experiment.

    Attributes:
        matchings: The pairs of workers that meet in an asynchronous method.
        given: The task with the user's own model and loss. `task` may have copies of them.
        paused: The names of the parameters that are frozen at the start, and train later.
        split: The workers' shards and the validation samples. `data` adapts it to the members.
        clock: The keyword arguments of the run's `Clock`. Empty on workers.
        unread_data: The state of the data sets before any trial read. Training starts from it.
        was_compiled: Whether the user has compiled the model. `task` has the plain model.
        has_common_data: Whether an index names the same sample here and in the driver.
        variables: The numbers in the global variables of the task's code, before any training.
        settings: The `variables`, and the floats that the layers and the loss hold.
        fingerprints: Returns summaries of the task's `model` and `data`. The first call computes
            them, and must precede training.
        initial_workers: The number of workers with which the run begins, or has begun if it is
            resumed. An elastic run is planned like a fixed run of this size.
        trial: The result of trying the task, or None before that.
        is_resumed: Whether the run continues from a checkpoint.
        stored_directions: The directions of the metrics with which a resumed run has begun.
        restored_tensors: The frozen tensors that a resume has replaced in `task`, by name.
    """

    config: Config
    algorithm: Algorithm
    topology: Topology | None
    faults: Faults
    matchings: Matchings | None
    task: Task
    given: Task
    paused: frozenset[str]
    split: Split
    make_optimizer: MakeOptimizer
    make_scheduler: MakeScheduler | None
    clock: dict[str, Any]
    unread_data: DataSnapshot
    was_compiled: bool
    has_common_data: bool
    fingerprints: Callable[[], dict[str, Fingerprint]]
    variables: Fingerprint
    settings: Fingerprint
    initial_workers: int
    trial: Trial | None = None
    is_resumed: bool = False
    stored_directions: Mapping[str, bool] = field(default_factory=dict)
    restored_tensors: Mapping[str, Tensor] = field(default_factory=dict)

    @property
    def evaluation(self) -> EvaluationPlan:
        """How the task is evaluated."""
        assert self.trial is not None, "the task must be tried first; see engines/preflight.py"
        return self.trial.evaluation

    @property
    def readers(self) -> int:
        """The number of processes that prefetch batches: of a worker on Ray, or of the simulator.

        Simulated workers of an asynchronous method are at different steps, so they have none.
        """
        config, loader = self.config, loaders_of(self.task).get("train")
        if config.engine == "ray" and config.ray.readers != "auto":
            return config.ray.readers
        if config.engine == "sim" and self.algorithm.rule.asynchronous:
            return 0
        # Indexing tensors is faster than receiving them from another process.
        return 0 if loader is None or in_memory(self.task.train) else loader.num_workers

    @cached_property
    def data_edits(self) -> DataEdits:
        """Notices changes of the training data that the readers of this process would miss."""
        return DataEdits(self.task.train, self.readers > 0, self.given.hooks.values())

    def reader(self, sampler: Sampler, device: str) -> Reader:
        """Build the reader of the batches that `sampler` draws for a model on `device`."""
        # A worker on Ray needs time to read in place of its readers, before its peers time out.
        is_ray = self.config.engine == "ray"
        return Reader(
            self.task.train,
            sampler,
            self.readers,
            pin=device != "cpu",
            before_fork=self.unread_data.restore,
            max_wait_s=self.config.ray.timeout_s / 5 if is_ray else MAX_READER_WAIT_S,
            is_edited=lambda: self.data_edits.found,
        )

    @property
    def metric_names(self) -> list[str]:
        """The names that an evaluation records for each held-out set, with those of the EMA."""
        names = self.evaluation.names
        return names if self.config.ema is None else [*names, *(name + EMA for name in names)]

    def is_of_ema(self, name: str) -> bool:
        """Return whether the metric `name` is measured on the moving average."""
        has_suffix = name.endswith(EMA) and name not in self.evaluation.names
        return has_suffix and self.config.ema is not None

    @property
    def held_out_columns(self) -> dict[str, str]:
        """The metric in each column of the held-out sets, with the validation set first."""
        sets = [each for each in ("validation", "eval") if each in self.evaluation_data.held_out]
        return {f"{prefix}_{name}": name for prefix in sets for name in self.metric_names}

    @cached_property
    def topology_of(self) -> Callable[[Sequence[int]], Topology | None]:
        """A function that returns the topology for a subset of the workers."""
        return topology_of_members(self.config, self.topology, self.algorithm)

    @cached_property
    def data(self) -> TrainingData:
        """The workers' shards and samplers."""
        has_fixed_shards = self.algorithm.rule.asynchronous
        return TrainingData(
            self.config, self.task, self.split, self.initial_workers, has_fixed_shards
        )

    @cached_property
    def evaluation_data(self) -> EvaluationData:
        """The samples on which models are evaluated."""
        return EvaluationData(self.data, self.is_large)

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
        return _epoch_steps(self.config, self.split, self.initial_workers)

    @property
    def queues(self) -> tuple[str, ...]:
        """The names of the float buffers that stay with their worker. The `trial` finds them."""
        return () if self.trial is None else self.trial.evaluation.queues

    def flat_model(self, device: str = "cpu") -> FlatModel:
        """Return a copy of the task's model, in the run's precision."""
        module = with_queues(copy_module(self.task.model), self.queues)
        return FlatModel(module, self.dtype, device, self.config.gradient.autocast)

    def trial_model(self) -> FlatModel:
        """Return a `flat_model` on the CPU. It lacks `x` if it is large: no trial needs it then."""
        module = copy_module(self.task.model)
        autocast = self.config.gradient.autocast
        return FlatModel(module, self.dtype, autocast=autocast, with_x=not self.is_large)

    def module_for_user(self, attributes: Mapping[str, Any] | None = None) -> torch.nn.Module:
        """Return a copy of the task's model, in the precision in which the user gets it.

        `attributes` are changed values to load, which the model's state_dict lacks.
        """
        without_functions = {id(functions_of(self.task.model)): None}
        model = copy_with_memo(self.task.model, without_functions)
        vars(model_and_loss(model)[0]).pop(OWN_FUNCTIONS, None)
        base = frozen_base(model, self.config.gradient.autocast, with_norms=True)
        cast_module(model, self.dtype, base)
        if attributes:
            load_attributes(model, attributes)
        return model

    @property
    def message_size(self) -> int:
        """The size of a model in bytes, including the buffers that are averaged."""
        model = self.task.model
        tensors = [p for p in model.parameters() if p.requires_grad]
        if self.config.buffers == "average":
            tensors += [b for name, b in float_buffers(model).items() if name not in self.queues]
        return sum(tensor.numel() for tensor in tensors) * self.dtype.itemsize

    @property
    def initial_lr(self) -> float:
        """The learning rate of the first step, after the schedule is applied."""
        optimizer = self.make_optimizer([torch.zeros(1)])
        if self.make_scheduler is not None:
            self.make_scheduler(optimizer)
        return float(optimizer.param_groups[0]["lr"])

    @cached_property
    def parameters(self) -> int:
        """The number of parameters that the model trains."""
        return sum(p.numel() for p in self.task.model.parameters() if p.requires_grad)

    @cached_property
    def is_large(self) -> bool:
        """Whether the model is so large that evaluations use small batches and fewer extras."""
        return sum(p.numel() for p in self.task.model.parameters()) >= MIN_LARGE_PARAMETERS

    @property
    def watches_drift(self) -> bool:
        """Whether the run measures how far each worker moves from the last global average."""
        return self.config.diagnostics is not None and self.config.diagnostics.drift

    @property
    def estimates_consensus(self) -> bool:
        """Whether records estimate the consensus distance if the mean model is not known."""
        if (exact := self.config.record.exact_consensus) is not None:
            return not exact
        is_small = self.parameters < MIN_SKETCHED_PARAMETERS
        return not is_small or self.algorithm.bits is not None or bool(self.algorithm.overlap)

    def replica(
        self,
        gradient: EditableGradient,
        comm: Comm,
        workers: Tensor,
        members: Sequence[int] | None = None,
        scaling: LossScaling | None = None,
        sender: StepSender | None = None,
        tensors: WorkerTensors | None = None,
    ) -> SynchronousReplica:
        """Build the replica that holds the optimizer of `workers` and runs a synchronous method.

        `workers` is int64 [n] for the simulator's batch of workers, or int64 [] for a single
        worker. `members` are the present workers, by default all. On a cluster, `sender` starts the
        average of each step. `tensors` lets a new or repaired worker copy the others' tensors.
        """
        algorithm = self.algorithm
        assert not isinstance(algorithm.rule, AsynchronousRule)
        layout = Layout(trained_parts(self.task.model))
        limit = algorithm.clip_changes
        options = algorithm.averaging_options(
            outer=algorithm.outer and algorithm.outer.for_model(self.task.model),
            average_buffers=self.config.buffers == "average",
            watches_drift=self.watches_drift,
            estimates_consensus=self.estimates_consensus,
            clips=None if limit is None else Clipping(limit, layout),
            weighting=self.weighting(workers, members),
            loss_scale=self.loss_scale(workers, members),
            sender=sender,
        )
        optimizer = WorkerOptimizer(
            gradient,
            self.make_optimizer,
            self.make_scheduler,
            scaling=scaling,
            rescale=rescale_of(self.scaled_config),
        )
        ema = None
        if (chosen := self.config.ema) is not None:
            ema = Ema(gradient.parameters, gradient.buffers, chosen.decay, chosen.warmup)
        hooks = None
        if names := self.task.hooks.keys():
            config = self.config
            watching = nullcontext if tensors is None else tensors.in_step_hook
            hooks = StepHooks(
                names,
                gradient.edit,
                watching,
                config.steps,
                self.epoch_steps,
                config.seed,
                self.paused,
                self.data_edits,
            )
        return algorithm.replica(
            optimizer,
            comm,
            Keys.from_seed(self.config.seed, workers),
            options,
            Repair(workers.reshape(-1).tolist(), gradient.layout.name_at),
            algorithm.recipe(self.config.steps, optimizer.optimizer),
            [*filter(None, (hooks, ema, tensors))],
        )

    @cached_property
    def participation(self) -> Participation | None:
        """Draws the workers that train in each round. None if all workers always train."""
        return participation_of(self.config, self.algorithm)

    def weighting(self, workers: Tensor, members: Sequence[int] | None = None) -> Weighting | None:
        """Return the weights that `workers` have in global averages, or None for equal weights.

        The weights come from sample counts or partial participation. `members` lists all workers
        that are currently present, and defaults to all workers.
        """
        by_samples = self.config.weighting == "samples" and self.algorithm.takes_weights
        participation = self.participation
        if not by_samples and participation is None:
            return None
        shards = self.data.shards_of(members)
        samples = [len(shard) for shard in shards.values()] if by_samples else None
        return Weighting([*shards], workers, samples, participation)

    def loss_scale(self, workers: Tensor, members: Sequence[int] | None = None) -> Tensor | None:
        """Return the factor that scales each worker's loss by its number of samples.

        The shape is [*workers.shape, 1]. The factors have mean 1 over `members`, the workers that
        are present. Returns None without `weighting=samples`, or if the method applies the weights
        in its averages instead.
        """
        if self.config.weighting != "samples" or self.algorithm.takes_weights:
            return None
        shards = self.data.shards_of(members)
        weighting = Weighting([*shards], workers, [*map(len, shards.values())], None)
        return weighting.sample_weights.to(accumulation_dtype(self.dtype)).unsqueeze(-1)

    def mixing(
        self, topology: Topology | None = None, members: Sequence[int] | None = None
    ) -> Mixing | None:
        """Return the mixing weights for each step, or None if there is no topology.

        `topology` connects the present `members`. They default to the run's topology and workers.
        """
        return self.algorithm.mixing(topology or self.topology, self.faults, members)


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
    return config, task, Split(shards, validation, samples)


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


def _epoch_steps(config: Config, split: Split, workers: int) -> int | None:
    return config.steps_per_epoch or steps_for_samples(config, split.samples, workers)


def _task_to_train(
    given: Task, split: Split, config: Config, workers: int
) -> tuple[Task, frozenset[str]]:
    """Return the task that `workers` train, and the names of the parameters that start frozen.

    Its model is uncompiled, and includes the loss's trained parameters.
    """
    task, shard = given, split.shards[0]
    if config.task.is_own:
        task = with_own_functions(task, shard, config)
    if is_compiled(task.model):
        task = copy.copy(task)
        tensors = [*task.model.parameters(), *task.model.buffers()]
        # A copy also loses the effect of `Module.compile`.
        task.model = unwrap_(copy_module(original(task.model), tensors))
    paused: set[str] = set()
    if task.hooks:
        epoch_steps = _epoch_steps(config, split, workers)
        task, paused = with_hooks(task, given, config.steps, epoch_steps, DTYPES[config.dtype])
    if config.optimizer.train_loss_module is not False:
        task = with_trained_loss(task, shard, config)
    prefix = "" if model_and_loss(task.model)[1] is not None else "model."
    return task, frozenset(name for name in trained_parts(task.model) if prefix + name in paused)


def _scheduler_of(config: Config) -> MakeScheduler | None:
    if (schedule := config.lr_schedule) is None:
        return None
    return lr_schedule(
        schedule.name, schedule.options, config.steps, config.steps_per_epoch, config.optimizer.lrs
    )


def _with_sizes(config: Config, workers: int) -> tuple[Config, tuple[Task, Split]]:
    """Build the task. Return `config` with its batch size, and in steps for `workers` workers."""
    config, task, split = split_task(config)
    if lacks_epoch(config):
        config = with_fitted_schedule(with_samples(config, split.samples, workers), workers)
    return config, (task, split)


def _check_own_rule(config: Config, algorithm: Algorithm) -> None:
    is_stacked = config.engine == "sim" and config.workers > 1
    if is_stacked and config.algorithm.is_own and not algorithm.rule.asynchronous:
        require_independent_workers(algorithm)


def build(
    config: Config,
    topology: Topology | None = None,
    *,
    check: bool = True,
    resumes: bool = False,
    count_workers: Callable[[Config], int] | None = None,
) -> Experiment:
    """Build the components of the run that `config` describes.

    Args:
        config: The config of the run.
        topology: The run's topology, if it has already been built.
        check: Whether to verify that the components are compatible. Ray workers skip this, because
            the driver has done it.
        resumes: Whether the run continues from a checkpoint.
        count_workers: Returns the run's `initial_workers`. By default, all workers begin.

    Raises:
        UserError: If a component is invalid, or components are incompatible. It names the key.
    """
    refuse(engine_errors(config))
    initial_workers = config.workers if count_workers is None else count_workers(config)
    task_and_split = None
    if period_of(config) == EPOCH:
        config, task_and_split = _with_sizes(config, initial_workers)
    algorithm = choose_algorithm(config)
    if check:
        check_method(config, algorithm)
    if check and not resumes:
        check_flags(config)
        _check_own_rule(config, algorithm)
    if config.over is not None:
        refuse(simulated_site_errors(config, algorithm))
        algorithm = through_bucket(algorithm)
    topology = topology or choose_topology(config, algorithm)
    faults = Faults(config.faults, config.seed, config.workers)
    optimizers = factories(config.optimizer)
    # Building the task may take long, so it follows the checks, unless they need its size.
    may_have_loader = config.task.is_own and not config.task.has_batch_size
    needs_sizes = lacks_epoch(config) or (may_have_loader and processes_of(config) > 1)
    if needs_sizes and task_and_split is None:
        config, task_and_split = _with_sizes(config, initial_workers)
    has_open_options = bool(outer_defaults(config, initial_workers))
    config = with_defaults(config, initial_workers)
    if has_open_options and config.over is None:  # only now are the steps and workers known
        algorithm = choose_algorithm(config)
    scaled = scaled_for(config, initial_workers)
    if scaled.optimizer != config.optimizer:
        optimizers = factories(scaled.optimizer)
    make_scheduler = _scheduler_of(scaled)
    # A user's schedule may depend on the parameter groups, and so on the model.
    has_own_schedule = config.lr_schedule is not None and config.lr_schedule.is_own
    clock = {}
    if check:
        refuse(config_errors(config, algorithm, topology))
        check_optimizers(config, algorithm, optimizers)
        clock = clock_options(config, topology, algorithm, resumes)
        if make_scheduler is not None and not has_own_schedule:
            check_learning_rates(make_scheduler, optimizers[0], config.steps, algorithm)

    if task_and_split is None:
        config, task, split = split_task(config)
    else:
        task, split = task_and_split
    unread_data = task.data_snapshot()
    was_compiled = is_compiled(task.model)
    if check:
        check_shared_memory(task, split.shards[0], config)
    given = task
    task, paused = _task_to_train(given, split, config, initial_workers)
    if check:
        refuse(task_errors(config, task))
        refuse(hook_errors(task, algorithm))
    if check and not resumes:
        check_loss_layers(task, config)
    make_optimizer = for_model(optimizers, scaled.optimizer, task.model)
    if check:
        if make_scheduler is not None and has_own_schedule:
            check_learning_rates(make_scheduler, make_optimizer, config.steps, algorithm)
        if found := output_layer_warnings(task, split.shards[0], config):
            task = copy.copy(task)
            task.warnings = [*task.warnings, *found]

    matchings = None
    if isinstance(algorithm.rule, AsynchronousRule) and config.over is None:
        assert topology is not None, "asynchronous methods require a topology"
        matchings = Matchings(topology.graphs[0], config.seed)
        algorithm = replace(algorithm, rule=algorithm.rule.prepared(matchings))

    @cache
    def fingerprints() -> dict[str, Fingerprint]:
        data = data_fingerprint(task, config.task.batch_size)
        return {"model": model_fingerprint(task), "data": data}

    variables, settings = {}, {}
    if config.task.is_own and task.check_data is not False:
        variables = variables_fingerprint(task)
        settings = variables | attributes_fingerprint(task)
    return Experiment(
        config,
        algorithm,
        topology,
        faults,
        matchings,
        task,
        given,
        paused,
        split,
        make_optimizer,
        make_scheduler,
        clock,
        unread_data,
        was_compiled,
        has_common_data=task.check_data is not False,
        fingerprints=fingerprints,
        variables=variables,
        settings=settings,
        initial_workers=initial_workers,
    )
