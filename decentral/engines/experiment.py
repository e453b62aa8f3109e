"""Builds the components of a run from its config.

The driver builds and validates them before anything starts. On Ray, each worker then builds its own
copy. resolving.py determines the final config, and this module prepares the task for training.
"""

import copy
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import cache, cached_property
from typing import Any

import torch
from torch import Tensor

from decentral.algorithms.selection import topology_of_members
from decentral.algorithms.validation import check_learning_rates, hook_errors, refuse, task_errors
from decentral.config.scaling import rescale_of
from decentral.config.schema import Config
from decentral.core.comm import Comm, accumulation_dtype
from decentral.core.keys import Keys
from decentral.core.layout import Layout
from decentral.core.mixing import Mixing
from decentral.core.synchronous import SynchronousReplica
from decentral.core.weighting import Participation, Weighting
from decentral.engines.data.evaluation_data import EvaluationData
from decentral.engines.data.training_data import TrainingData
from decentral.engines.resolving import Resolved, has_own_schedule, resolve
from decentral.engines.trial import EvaluationPlan, Trial
from decentral.errors import UserError
from decentral.inspection.data_edits import DataEdits
from decentral.inspection.snapshot import DataSnapshot
from decentral.records.run_directory import EMA
from decentral.tasks import Reader, Sampler, Task
from decentral.tasks.checks.fingerprint import Fingerprint, data_fingerprint, model_fingerprint
from decentral.tasks.checks.settings import attributes_fingerprint, variables_fingerprint
from decentral.tasks.compiled import is_compiled, original, unwrap_
from decentral.tasks.data import in_memory
from decentral.tasks.task import OWN_FUNCTIONS, functions_of, loaders_of, model_and_loss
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
from decentral.training.optim.optimizers import MakeOptimizer
from decentral.training.optim.output_layers import output_layer_warnings
from decentral.training.optim.parameter_groups import for_model
from decentral.training.recovery import Repair
from decentral.training.step_hooks import StepHooks, with_hooks
from decentral.training.step_sender import StepSender
from decentral.training.worker_optimizer import WorkerOptimizer

MIN_LARGE_PARAMETERS = 10**7
MIN_SKETCHED_PARAMETERS = 2**16
MAX_READER_WAIT_S = 20.0  # in the simulator, for a reader that makes no progress


@dataclass(frozen=True)
class Experiment(Resolved):
    """The components of a run. Use `dataclasses.replace` to derive another experiment.

    Attributes:
        task: The task that the workers train. It may have copies of the `given` model and loss.
        paused: The names of the parameters that are frozen at the start, and train later.
        unread_data: The state of the data sets before any trial read. Training starts from it.
        was_compiled: Whether the user has compiled the model. `task` has the plain model.
        has_common_data: Whether an index names the same sample here and in the driver.
        variables: The numbers in the global variables of the task's code, before any training.
        settings: The `variables`, and the floats that the layers and the loss hold.
        fingerprints: Returns summaries of the task's `model` and `data`. The first call computes
            them, and must precede training.
        trial: The result of trying the task, or None before that.
        is_resumed: Whether the run continues from a checkpoint.
        stored_directions: The directions of the metrics with which a resumed run has begun.
        restored_tensors: The frozen tensors that a resume has replaced in `task`, by name.
    """

    task: Task
    paused: frozenset[str]
    make_optimizer: MakeOptimizer
    unread_data: DataSnapshot
    was_compiled: bool
    has_common_data: bool
    fingerprints: Callable[[], dict[str, Fingerprint]]
    variables: Fingerprint
    settings: Fingerprint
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
        config, period, steps = (
            self.config,
            self.algorithm.schedule.period,
            self.data.steps_in_round,
        )
        if not config.has_rounds:
            return None
        assert period is not None, "checked by weighting_errors"
        if steps is not None and max(steps) > period:
            raise UserError(
                f"the largest worker needs {max(steps)} steps for its local epochs, but a round has"
                f" {period}; remove this key, or keep the workers and the batch size",
                "steps_per_epoch",
            )
        return Participation(config.participation, period, config.seed, steps)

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


def _task_to_train(resolved: Resolved) -> tuple[Task, frozenset[str]]:
    """Return the task that workers train, and the names of the parameters that start frozen.

    Its model is uncompiled, and includes the loss's trained parameters.
    """
    config, shard = resolved.config, resolved.split.shards[0]
    task = given = resolved.given
    if config.task.is_own:
        task = with_own_functions(task, shard, config)
    if is_compiled(task.model):
        task = copy.copy(task)
        tensors = [*task.model.parameters(), *task.model.buffers()]
        # A copy also loses the effect of `Module.compile`.
        task.model = unwrap_(copy_module(original(task.model), tensors))
    paused: set[str] = set()
    if task.hooks:
        task, paused = with_hooks(task, given, config.steps, resolved.epoch_steps, resolved.dtype)
    if config.optimizer.train_loss_module is not False:
        task = with_trained_loss(task, shard, config)
    prefix = "" if model_and_loss(task.model)[1] is not None else "model."
    return task, frozenset(name for name in trained_parts(task.model) if prefix + name in paused)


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
    resolved = resolve(config, topology, count_workers, check, resumes)
    config, given, algorithm = resolved.config, resolved.given, resolved.algorithm
    shard = resolved.split.shards[0]

    unread_data = given.data_snapshot()
    was_compiled = is_compiled(given.model)
    if check:
        check_shared_memory(given, shard, config)
    task, paused = _task_to_train(resolved)
    if check:
        refuse(task_errors(config, task))
        refuse(hook_errors(task, algorithm))
    if check and not resumes:
        check_loss_layers(task, config)

    make_optimizer = for_model(resolved.optimizers, resolved.scaled_config.optimizer, task.model)
    if check and resolved.make_scheduler is not None and has_own_schedule(config):
        check_learning_rates(resolved.make_scheduler, make_optimizer, config.steps, algorithm)
    if check and (found := output_layer_warnings(task, shard, config)):
        task = copy.copy(task)
        task.warnings = [*task.warnings, *found]

    @cache
    def fingerprints() -> dict[str, Fingerprint]:
        data = data_fingerprint(task, config.task.batch_size)
        return {"model": model_fingerprint(task), "data": data}

    variables, settings = {}, {}
    if config.task.is_own and task.check_data is not False:
        variables = variables_fingerprint(task)
        settings = variables | attributes_fingerprint(task)
    return Experiment(
        **vars(resolved),
        task=task,
        paused=paused,
        make_optimizer=make_optimizer,
        unread_data=unread_data,
        was_compiled=was_compiled,
        has_common_data=task.check_data is not False,
        fingerprints=fingerprints,
        variables=variables,
        settings=settings,
    )
