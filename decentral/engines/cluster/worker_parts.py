"""Builds the model, sampler, gradient function and replica of one worker on a cluster."""

import socket
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace

import torch
import torch.distributed as dist

from decentral.algorithms.early_sending import SendingPlan, early_message
from decentral.algorithms.fragments import cut_shard
from decentral.algorithms.rules.outer_steps import OuterSteps
from decentral.core.data_order import DataOrder
from decentral.core.synchronous import SynchronousReplica
from decentral.engines.cluster.asynchronous_peer import PeerReplica
from decentral.engines.cluster.replicated_model import (
    ReplicatedGradient,
    ReplicatedModel,
    own_shard,
    stepping_whole_model,
)
from decentral.engines.experiment import Experiment
from decentral.engines.timing import step_seconds
from decentral.errors import UserError
from decentral.network.codecs.compilation import GET_COMPILER, has_compiler
from decentral.network.peer import PeerComm
from decentral.tasks import Sampler
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.model.changed_tensors import WorkerTensors
from decentral.training.model.flat_model import FlatModel, with_queues
from decentral.training.model.gradient_buckets import MAX_BUCKET_BYTES
from decentral.training.model.module_gradient import ModuleGradient
from decentral.training.model.trials import restoring_module
from decentral.training.optim.optimizers import factories, needs_whole_parameters
from decentral.training.optim.parameter_groups import for_model
from decentral.training.step_sender import StepSender


def build_model(
    experiment: Experiment, module: torch.nn.Module, device: str, processes: int
) -> FlatModel:
    """Move `module` and the loss to `device`. Divide the module among `processes`."""
    config, kind = experiment.config, FlatModel
    if processes > 1 and config.ray.fsdp:
        from decentral.engines.cluster.sharded_model import ShardedModel  # slow to import

        kind = ShardedModel
    elif processes > 1:
        kind = ReplicatedModel
    model = kind(
        with_queues(module, experiment.queues), experiment.dtype, device, config.gradient.autocast
    )
    rule = experiment.algorithm.rule
    if processes > 1 and isinstance(rule, OuterSteps) and not config.ray.fragments_per_shard:
        sizes = torch.zeros(len(model.shard.shapes), processes, dtype=torch.int64)
        sizes[:, dist.get_rank()] = torch.tensor([s.numel() for s in model.shard.shapes.values()])
        rule.slices = cut_shard(model.sum_shards(sizes), dist.get_rank(), rule.fragments)
    return model


def with_optimizer_for(experiment: Experiment, model: FlatModel) -> Experiment:
    """Return `experiment` with the optimizer for this process's shard of a replicated `model`."""
    if not isinstance(model, ReplicatedModel):
        return experiment
    chosen = experiment.scaled_config.optimizer
    module = experiment.task.model
    if needs_whole_parameters(chosen):
        make = stepping_whole_model(experiment.make_optimizer, model)
    else:
        make = for_model(factories(chosen), chosen, module, lambda p: own_shard(p).numel())
    return replace(experiment, make_optimizer=make)


@dataclass(frozen=True)
class WorkerParts:
    """A factory for the components of one worker.

    Attributes:
        experiment: The experiment to run.
        number: The worker's number.
        model: The worker's model.
        local_rank: The index of this process within the worker, and the number of processes.
    """

    experiment: Experiment
    number: int
    model: FlatModel
    local_rank: tuple[int, int]

    def sending_plan(self, gradient: ModuleGradient | None = None) -> SendingPlan:
        """Return the plan for the buckets of `gradient`, or for any number of buckets."""
        buckets = None if gradient is None else len(gradient.ranges)
        return SendingPlan(self.experiment.config, self.experiment.algorithm, buckets)

    def sampler(
        self, members: Sequence[int] | None = None, order: DataOrder | None = None
    ) -> Sampler:
        """Build this process's sampler. See `TrainingData.sampler`."""
        return self.experiment.data.sampler([self.number], members, self.local_rank, order)

    def gradient(self, sampler: Sampler, prefetches: bool = True) -> ModuleGradient:
        """Build the gradient function. Unless it `prefetches`, it starts no readers."""
        config = self.experiment.config
        if config.ray.compile and self.model.x.is_cpu and not has_compiler():
            raise UserError(
                f"requires a C++ compiler, but {socket.gethostname()} has none; {GET_COMPILER}",
                "ray.compile",
            )
        kind = ReplicatedGradient if isinstance(self.model, ReplicatedModel) else ModuleGradient
        if self.model.has_collective_passes:
            from decentral.engines.cluster.sharded_gradient import ShardedGradient  # slow to import

            kind = ShardedGradient
        return kind(
            self.model,
            self.experiment.task,
            sampler,
            **config.gradient.model_dump(),
            processes=self.local_rank[1],
            # If x travels during the passes, neighbours must not see what a pass does to weights.
            shares=not self.experiment.algorithm.rule.overlaps,
            compiled=config.ray.compile,
            make_reader=self.experiment.reader if prefetches else None,
            releases_early=bool(config.ray.send_early),
            # Small buckets pay only on the network. Within a machine, they only add messages.
            bucket_bytes=None if self.sending_plan().may_send_early else MAX_BUCKET_BYTES,
        )

    def replica(
        self,
        gradient: ModuleGradient,
        comm: PeerComm,
        store: dist.Store | None,
        tensors: WorkerTensors | None = None,
    ) -> SynchronousReplica | PeerReplica:
        """Build the replica in its initial state. Only asynchronous methods require `store`."""
        experiment, rule = self.experiment, self.experiment.algorithm.rule
        number = torch.tensor(self.number, device=self.model.device)
        if not isinstance(rule, AsynchronousRule):
            sender = None
            if early_message(rule) is not None:
                plan = self.sending_plan(gradient)
                bits = experiment.algorithm.quantized_bits
                sender = StepSender(gradient, plan.sends_early, plan.sends_models, bits)
            return experiment.replica(
                gradient, comm, number, scaling=gradient.scaling, sender=sender, tensors=tensors
            )
        assert experiment.matchings is not None, "set for asynchronous methods"
        assert store is not None, "set for asynchronous methods"
        return PeerReplica(
            gradient,
            rule,
            comm,
            experiment.make_optimizer,
            experiment.make_scheduler,
            matchings=experiment.matchings,
            store=store,
            average_buffers=experiment.config.buffers == "average",
            watches_drift=experiment.watches_drift,
            estimates_consensus=experiment.estimates_consensus,
            loss_scale=experiment.loss_scale(number),
        )

    def step_seconds(self) -> float:
        """Measure the median duration of a local step in seconds, without changing any state."""
        with self.restoring_state():
            return step_seconds(
                self.experiment, self.model, self.gradient(self.sampler(), prefetches=False)
            )

    def dry_run(self) -> None:
        """Compute the gradient of step 0 and discard it, for example to trigger compilation."""
        gradient = self.gradient(self.sampler())
        with self.restoring_state(), gradient.restoring_parameters():
            gradient(0)
        gradient.free()

    def restoring_state(self) -> AbstractContextManager[None]:
        """On exit, undo the changes that forward and backward passes made to module and loss."""
        return restoring_module(self.model, self.experiment.task)
