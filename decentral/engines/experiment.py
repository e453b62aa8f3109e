"""Builds the components of a run from its config.

The driver builds and validates them before anything starts. On Ray, each worker then builds its own
copy.
"""

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property, lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from decentral.algorithms import Algorithm
from decentral.algorithms.selection import (
    choose_algorithm,
    choose_topology,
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
    refuse,
    simulated_site_errors,
    task_errors,
)
from decentral.config.epochs import lacks_epoch, with_samples
from decentral.config.scaling import rescale_of, scaled_for
from decentral.config.schema import Config
from decentral.engines.clock.options import clock_options
from decentral.network.comm import Comm, accumulation_dtype
from decentral.network.faults import Faults
from decentral.network.matchings import Matchings
from decentral.network.mixing import Mixing
from decentral.tasks import (
    Data,
    FullSampler,
    Sampler,
    Stream,
    StreamSampler,
    Task,
    known_labels,
    label_counts,
    length,
    narrowed,
)
from decentral.tasks.build import build_task, split_data
from decentral.tasks.checks.fingerprint import Fingerprint, data_fingerprint, model_fingerprint
from decentral.tasks.compiled import is_compiled, original, unwrap_
from decentral.tasks.data import as_labels
from decentral.tasks.images import Augmented
from decentral.tasks.own_test import extra_samples, select_worker_test_samples
from decentral.tasks.sampling.data_order import DataOrder, Queue, QueueSampler, SampleQueue
from decentral.tasks.sampling.earlier_queue import SortedQueue
from decentral.tasks.snapshot import DataSnapshot
from decentral.topology import Topology
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.clipping import Clipping
from decentral.training.interfaces import Gradient
from decentral.training.keys import Keys
from decentral.training.local_optimizer import LocalOptimizer
from decentral.training.model.flat_model import FlatModel, Layout, dense_buffers, trained_parts
from decentral.training.model.loss_parameters import with_trained_loss
from decentral.training.model.loss_scaling import LossScaling
from decentral.training.model.module_copies import cast_module, copy_module, frozen_base
from decentral.training.optim.elastic_schedule import with_fitted_schedule
from decentral.training.optim.lr_schedules import MakeScheduler, lr_schedule
from decentral.training.optim.optimizers import MakeOptimizer, factories
from decentral.training.optim.output_layers import output_layer_warnings
from decentral.training.optim.parameter_groups import for_model
from decentral.training.recovery import Repair
from decentral.training.step_sender import StepSender
from decentral.training.synchronous import Periods, SynchronousReplica
from decentral.training.weighting import Participation, Weighting

if TYPE_CHECKING:
    from decentral.engines.evaluation.scoring import EvaluationPlan

DTYPES = {"float32": torch.float32, "float64": torch.float64, "bfloat16": torch.bfloat16}
MIN_LARGE_PARAMETERS = 10**7
MIN_SKETCHED_PARAMETERS = 2**16
_TRAIN_SAMPLES = int.from_bytes(b"train", "little")  # separates this random stream from others


class Trial(NamedTuple):
    """What engines/preflight.py has found by trying a task.

    Attributes:
        evaluation: How the task is evaluated.
        batch_s: The seconds of the first batch's forward and backward pass, or 0 if it has not run.
    """

    evaluation: "EvaluationPlan"
    batch_s: float = 0.0


@dataclass(frozen=True)
class Experiment:
    """The components of a run. Use `dataclasses.replace` to derive another experiment.

    Attributes:
        matchings: The pairs of workers that meet in an asynchronous method.
        shards: Each worker's samples while all are present, as indices into `task.train`.
        validation: The indices of the samples that are held out of the shards.
        clock: The keyword arguments of the run's `Clock`. Empty on workers.
        unread_data: The state of the data sets before any trial read. Training starts from it.
        was_compiled: Whether the user has compiled the model. `task` has the plain model.
        has_common_data: Whether an index names the same sample here and in the driver.
        fingerprints: Returns summaries of the task's `model` and `data`. The first call computes
            them, and must precede training.
        initial_workers: The number of workers with which the run begins, or has begun if it is
            resumed. An elastic run is planned like a fixed run of this size.
        trial: The result of trying the task, or None before that.
        keeps_shards: Whether the run was begun by a release in which workers always kept their
            shards. Such a run has no `DataOrder`.
    """

    config: Config
    algorithm: Algorithm
    topology: Topology | None
    faults: Faults
    matchings: Matchings | None
    task: Task
    shards: list[Tensor]
    validation: Tensor | None
    make_optimizer: MakeOptimizer
    make_scheduler: MakeScheduler | None
    clock: dict[str, Any]
    unread_data: DataSnapshot
    was_compiled: bool
    has_common_data: bool
    fingerprints: Callable[[], dict[str, Fingerprint]]
    initial_workers: int
    trial: Trial | None = None
    keeps_shards: bool = False

    @property
    def evaluation(self) -> "EvaluationPlan":
        """How the task is evaluated."""
        assert self.trial is not None, "the task must be tried first; see engines/preflight.py"
        return self.trial.evaluation

    @cached_property
    def topology_of(self) -> Callable[[Sequence[int]], Topology | None]:
        """A function that returns the topology for a subset of the workers."""
        return topology_of_members(self.config, self.topology, self.algorithm)

    @cached_property
    def initial_shards(self) -> list[Tensor]:
        """The shards of the initial workers of an elastic run, and otherwise `shards`.

        A task's own shards cannot be split again, so `shards_of` divides them among the members.
        """
        config = self.config
        begins_small = config.min_workers is not None and self.initial_workers < config.workers
        task = self.task
        has_own_split = task.shards is not None or isinstance(task.train, Stream)
        if not begins_small or has_own_split:
            return self.shards
        return split_data(task, config.task, self.initial_workers, config.seed)[0]

    @property
    def scaled_config(self) -> Config:
        """The config with the options that the optimizer has for the `initial_workers`."""
        return scaled_for(self.config, self.initial_workers)

    @property
    def dtype(self) -> torch.dtype:
        return DTYPES[self.config.dtype]

    def flat_model(self, device: str = "cpu") -> FlatModel:
        """Return a copy of the task's model, in the run's precision."""
        return FlatModel(
            copy_module(self.task.model), self.dtype, device, self.config.gradient.autocast
        )

    def trial_model(self) -> FlatModel:
        """Return a `flat_model` on the CPU. It lacks `x` if it is large: no trial needs it then."""
        module = copy_module(self.task.model)
        autocast = self.config.gradient.autocast
        return FlatModel(module, self.dtype, autocast=autocast, with_x=not self.is_large)

    def module_for_user(self) -> torch.nn.Module:
        """Return a copy of the task's model, in the precision in which the user gets it."""
        model = copy_module(self.task.model)
        base = frozen_base(model, self.config.gradient.autocast, with_norms=True)
        cast_module(model, self.dtype, base)
        return model

    def module_with(self, state: Mapping[str, Any]) -> torch.nn.Module:
        """Return a `module_for_user` with the values of `state`."""
        model = self.module_for_user()
        model.load_state_dict(state)
        return model

    @property
    def message_size(self) -> int:
        """The size of a model in bytes, including the buffers that are averaged."""
        model = self.task.model
        tensors = [p for p in model.parameters() if p.requires_grad]
        if self.config.buffers == "average":
            tensors += [b for b in dense_buffers(model).values() if b.is_floating_point()]
        return sum(tensor.numel() for tensor in tensors) * self.dtype.itemsize

    @property
    def initial_lr(self) -> float:
        """The learning rate of the first step, after the schedule is applied."""
        optimizer = self.make_optimizer([torch.zeros(1)])
        if self.make_scheduler is not None:
            self.make_scheduler(optimizer)
        return float(optimizer.param_groups[0]["lr"])

    def _labels_of(self, data: Data) -> Tensor | None:
        """Return the class of each sample, int64 [samples], or None if the classes are unknown."""
        partition = self.config.task.partition
        if partition is None or partition.kind in ("iid", "by_target"):
            return known_labels(data)
        return as_labels(data)

    @property
    def label_counts(self) -> tuple[Tensor, Tensor] | None:
        """The class labels, and the number of training samples per worker and class.

        The shapes are [classes] and [workers, classes]. None if the classes are unknown or the
        table would be too large.
        """
        classes = self._labels_of(self.task.train)
        return None if classes is None else label_counts(classes, self.shards)

    @cached_property
    def parameters(self) -> int:
        """The number of parameters that the model trains."""
        return sum(p.numel() for p in self.task.model.parameters() if p.requires_grad)

    @cached_property
    def is_large(self) -> bool:
        """Whether the model is so large that evaluations use small batches and fewer extras."""
        return sum(p.numel() for p in self.task.model.parameters()) >= MIN_LARGE_PARAMETERS

    def extra_samples(self, is_large: bool) -> tuple[int, int]:
        """Return `record.train_samples` and `record.worker_test_samples`, or their defaults."""
        record, test = self.config.record, self.task.test
        size = None if test is None else length(test)
        train, own = extra_samples(len(self.initial_shards), size, is_large)
        return record.train_samples or train, record.worker_test_samples or own

    @property
    def held_out(self) -> dict[str, tuple[Data, Tensor]]:
        """The data and indices of the test and validation sets, by the prefix of their columns."""
        sets = {
            "eval" if name == "test" else name: (data, torch.arange(length(data)))
            for name, data in self.task.held_out.items()
        }
        if self.validation is not None:
            train = self.task.evaluated_train
            data = train.originals if isinstance(train, Augmented) else train
            sets["validation"] = data, self.validation
        return sets

    @property
    def worker_test_size(self) -> int:
        """The number of test samples on which each worker's local model is evaluated."""
        return self.extra_samples(self.is_large)[1]

    def split_of(self, members: Sequence[int] | None) -> list[Tensor]:
        """Return `initial_shards` if `members` are the initial workers, and otherwise `shards`."""
        are_initial = members is not None and [*members] == [*range(len(self.initial_shards))]
        return self.initial_shards if are_initial else self.shards

    @cached_property
    def own_test(self) -> Sequence[Tensor] | None:
        """The indices of each worker's test samples.

        None if the workers' data is identically distributed, or if the classes are unknown.
        """
        return self._own_test_for(self.shards)

    def own_test_of(self, members: Sequence[int] | None) -> Sequence[Tensor] | None:
        """Return `own_test` for the split that the present `members` read."""
        shards = self.split_of(members)
        return self.own_test if shards is self.shards else self._own_test_for(shards)

    def _own_test_for(self, shards: Sequence[Tensor]) -> Sequence[Tensor] | None:
        task = self.task
        if task.test_shards is not None:
            return task.test_shards
        if task.test is None or self._has_default_split:
            return None
        labels = self._labels_of(task.test)
        classes = self._labels_of(task.train)
        counts = None if classes is None else label_counts(classes, shards)
        if labels is None or counts is None:
            return None
        return select_worker_test_samples(
            labels, counts[1], counts[0], self.config.seed, self.worker_test_size
        )

    @property
    def _has_default_split(self) -> bool:
        """Whether the task and the config leave it to chance which worker has which sample."""
        partition = self.config.task.partition
        return self.task.shards is None and (partition is None or partition.kind == "iid")

    @property
    def shares_samples(self) -> bool:
        """Whether the workers read from one queue once they have changed; see data_order.py."""
        has_epochs = self.config.task.sampling == "shuffle" and len(self.shards[0]) > 0
        is_fixed = self.keeps_shards or self.algorithm.rule.asynchronous
        return self._has_default_split and has_epochs and not is_fixed

    @property
    def knows_optimum(self) -> bool:
        """Whether the task can provide the parameters that minimise the training loss."""
        task = self.task
        is_known = task.solve is not None or (task.optimum is not None and self.validation is None)
        return is_known and not isinstance(task.train, Stream)

    @cached_property
    def train_samples(self) -> Tensor:
        """The indices of the samples on which the averaged model's training loss is computed.

        These are all samples of the workers, or a fixed random subset. Empty for a stream.
        """
        samples = torch.cat(self.initial_shards)
        max_samples = self.extra_samples(self.is_large)[0]
        if len(samples) > max_samples and not self.knows_optimum:
            rng = np.random.default_rng([self.config.seed, _TRAIN_SAMPLES])
            samples = samples[rng.choice(len(samples), max_samples, replace=False)]
        return samples.sort().values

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
        gradient: Gradient,
        comm: Comm,
        workers: Tensor,
        members: Sequence[int] | None = None,
        scaling: LossScaling | None = None,
        sender: StepSender | None = None,
    ) -> SynchronousReplica:
        """Build the replica that holds the optimizer of `workers` and runs a synchronous method.

        Args:
            gradient: Computes the gradients of the workers.
            comm: The connection to the other workers.
            workers: The indices of the n workers that the simulator runs as one batch, int64 [n],
                or the index of a single worker, int64 [].
            members: The workers that are currently present. Defaults to all.
            scaling: The loss scaling of `gradient`, if it has one.
            sender: Starts the average of each step, on a cluster.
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
        return SynchronousReplica(
            algorithm.rule,
            LocalOptimizer(
                gradient,
                self.make_optimizer,
                self.make_scheduler,
                scaling=scaling,
                rescale=rescale_of(self.scaled_config),
            ),
            comm,
            Keys.from_seed(self.config.seed, workers),
            options,
            Periods(algorithm.gossip_period, algorithm.schedule.group_period),
            Repair(workers.reshape(-1).tolist(), gradient.layout.name_at),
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
        shards = self.shards_of(members)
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
        shards = self.shards_of(members)
        weighting = Weighting([*shards], workers, [*map(len, shards.values())], None)
        return weighting.sample_weights.to(accumulation_dtype(self.dtype)).unsqueeze(-1)

    def shards_of(self, members: Sequence[int] | None) -> dict[int, Tensor]:
        """Map each present worker in `members` (None means all) to its sample indices.

        The shards of absent workers are added to those of the members, round-robin. With
        `shares_samples`, all members read equal parts of the data instead, so none is added.
        """
        split = self.split_of(members)
        if members is None or len(members) == len(split):
            return dict(enumerate(split))
        if self.shares_samples:
            return {worker: self.shards[worker] for worker in members}
        assigned = {worker: [self.shards[worker]] for worker in members}
        absent = sorted(set(range(len(self.shards))) - set(members))
        for place, worker in enumerate(absent):
            assigned[members[place % len(members)]].append(self.shards[worker])
        return {worker: torch.cat(parts) for worker, parts in assigned.items()}

    def mixing(
        self, topology: Topology | None = None, members: Sequence[int] | None = None
    ) -> Mixing | None:
        """Return the mixing weights for each step, or None if there is no topology.

        Args:
            topology: The topology of the members. Defaults to the run's topology.
            members: The workers that are currently present. Defaults to all.
        """
        return self.algorithm.mixing(topology or self.topology, self.faults, members)

    def sampler(
        self,
        workers: list[int],
        members: Sequence[int] | None = None,
        local_rank: tuple[int, int] = (0, 1),
        order: DataOrder | None = None,
    ) -> Sampler:
        """Return a sampler for the batches of `workers`.

        Args:
            workers: The workers to draw batches for.
            members: The workers that are currently present. Defaults to all.
            local_rank: (rank, count) of this process among the processes that share a worker.
            order: The changes of the workers so far. Without it, each worker reads `shards_of`.
        """
        task = self.config.task
        if order is not None and order.has_changed and self.shares_samples:
            queue = self._queue_of(order.split, order.first_change, order.has_sorted_queue)
            seed = self.config.seed
            return QueueSampler(queue, order, task.batch_size, seed, workers, local_rank)
        if isinstance(self.task.train, Stream):
            return StreamSampler(task.batch_size, self.config.seed, workers, local_rank)
        if task.sampling == "full":
            return FullSampler(self.shards_of(members), self.config.seed, workers)
        return Sampler(
            shards=self.shards_of(members),
            workers=workers,
            batch_size=task.batch_size,
            seed=self.config.seed,
            sampling=task.sampling,
            local_rank=local_rank,
        )

    @cached_property
    def _queue_of(self) -> Callable[[int, int, bool], Queue]:
        """A function that returns the queue after `split` workers have each read `batches`."""
        task, config, shards = self.task, self.config, self.shards
        validation = self.validation

        @lru_cache(maxsize=1)
        def queue_of(split: int, batches: int, is_sorted: bool) -> Queue:
            # A task may generate less data if the run is resumed with fewer workers.
            split, first = min(split, sum(map(len, shards))), shards
            if split != len(shards):
                first = split_data(task, config.task, split, config.seed)[0]
            read = batches * config.task.batch_size
            if is_sorted:
                return SortedQueue(first, read, config.seed)
            return SampleQueue(first, read, config.seed, validation)

        return queue_of


def split_task(config: Config) -> tuple[Task, list[Tensor], Tensor | None]:
    """Build the task, and return it with the workers' shards and the validation samples."""
    task = build_task(config.task, config.workers, config.seed)
    task = narrowed(task, accumulation_dtype(DTYPES[config.dtype]))
    return task, *split_data(task, config.task, config.workers, config.seed)


def _task_to_train(task: Task, shard: Tensor, config: Config) -> Task:
    """Return `task` with an uncompiled model, which includes the loss's trained parameters."""
    if is_compiled(task.model):
        task, tensors = copy.copy(task), [*task.model.parameters(), *task.model.buffers()]
        # A copy also loses the effect of `Module.compile`.
        task.model = unwrap_(copy_module(original(task.model), tensors))
    if config.optimizer.train_loss_module is False:
        return task
    return with_trained_loss(task, shard, config)


def _scheduler_of(config: Config) -> MakeScheduler | None:
    """Return the function that creates the run's learning-rate schedule, or None without one."""
    if (schedule := config.lr_schedule) is None:
        return None
    steps, lrs = config.steps, config.optimizer.lrs
    return lr_schedule(schedule.name, schedule.options, steps, config.steps_per_epoch, lrs)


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
    algorithm = choose_algorithm(config)
    if check:
        check_method(config, algorithm)
    if config.over is not None:
        refuse(simulated_site_errors(config, algorithm))
        algorithm = through_bucket(algorithm)
    topology = topology or choose_topology(config, algorithm)
    faults = Faults(config.faults, config.seed, config.workers)
    optimizers = factories(config.optimizer)
    initial_workers = config.workers if count_workers is None else count_workers(config)
    split = None  # it may take long, so all checks that can come first do
    if lacks_epoch(config):
        split = split_task(config)
        config = with_samples(config, sum(map(len, split[1])), initial_workers)
        config = with_fitted_schedule(config, initial_workers)
    scaled = scaled_for(config, initial_workers)
    if scaled.optimizer != config.optimizer:
        optimizers = factories(scaled.optimizer)
    make_scheduler = _scheduler_of(scaled)
    # A user's schedule may depend on the parameter groups, and so on the model.
    has_own_schedule = config.lr_schedule is not None and ":" in config.lr_schedule.name
    clock = {}
    if check:
        refuse(config_errors(config, algorithm, topology))
        check_optimizers(config, algorithm, optimizers)
        clock = clock_options(config, topology, algorithm, resumes)
        if make_scheduler is not None and not has_own_schedule:
            check_learning_rates(make_scheduler, optimizers[0], config.steps, algorithm)

    task, shards, validation = split or split_task(config)
    unread_data, was_compiled = task.data_snapshot(), is_compiled(task.model)
    task = _task_to_train(task, shards[0], config)
    if check:
        refuse(task_errors(config, task))
    make_optimizer = for_model(optimizers, scaled.optimizer, task.model)
    if check:
        if make_scheduler is not None and has_own_schedule:
            check_learning_rates(make_scheduler, make_optimizer, config.steps, algorithm)
        if found := output_layer_warnings(task, shards[0], config):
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

    return Experiment(
        config,
        algorithm,
        topology,
        faults,
        matchings,
        task,
        shards,
        validation,
        make_optimizer,
        make_scheduler,
        clock,
        unread_data,
        was_compiled,
        has_common_data=task.check_data is not False,
        fingerprints=fingerprints,
        initial_workers=initial_workers,
    )
