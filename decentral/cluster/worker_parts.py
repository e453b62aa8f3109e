"""Makes the parts of one worker of a cluster: its sampler, gradient and replica."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import torch
import torch.distributed as dist

from decentral.cluster.asynchronous_peer import PeerReplica
from decentral.experiment import Experiment
from decentral.network.peer import PeerComm
from decentral.runs.timing import step_seconds
from decentral.tasks import Sampler
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.flat_model import FlatModel, copy_tensors
from decentral.training.module_gradient import ModuleGradient
from decentral.training.replica import Replica
from decentral.training.segment import Batches
from decentral.training.snapshot import restoring


@dataclass(frozen=True)
class WorkerParts:
    """What the parts of worker `number` are made from.

    local_rank: the number of this process among those of the worker, and how many these are.
    """

    experiment: Experiment
    number: int
    model: FlatModel
    local_rank: tuple[int, int] = (0, 1)

    def sampler(self, members: Sequence[int] | None = None) -> Sampler:
        return self.experiment.sampler([self.number], members, self.local_rank)

    def gradient(self, sampler: Sampler, readers: int | None = None) -> ModuleGradient:
        """readers: processes that read batches in advance; by default as the config says."""
        config = self.experiment.config
        return ModuleGradient(
            self.model,
            self.experiment.task,
            sampler,
            **config.gradient.model_dump(),
            compiled=config.ray.compile,
            readers=config.ray.readers if readers is None else readers,
        )

    def replica(
        self, gradient: ModuleGradient, comm: PeerComm, store: dist.Store | None
    ) -> Replica | PeerReplica:
        """The replica, as it is at the start of the run."""
        experiment, rule = self.experiment, self.experiment.algorithm.rule
        number = torch.tensor(self.number, device=self.model.device)
        if not isinstance(rule, AsynchronousRule):
            return experiment.replica(gradient, comm, number)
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
            loss_scale=experiment.loss_scale(number),
        )

    def step_seconds(self) -> float:
        """Median seconds of a local step. Changes nothing."""
        with self._as_a_trial():
            return step_seconds(self.experiment, self.gradient(self.sampler(), readers=0))

    def rehearse(self, step: int, members: Sequence[int] | None, batches: Batches | None) -> None:
        """Compute the gradient of a step and discard it.

        The first gradient loads and compiles code, and other workers need not wait for that.
        `members` and `batches` are those of the step; by default, those of the start of the run.
        """
        gradient = self.gradient(self.sampler(members))
        gradient.batches = batches or gradient.batches
        with self._as_a_trial():
            gradient(step)

    @contextmanager
    def _as_a_trial(self) -> Iterator[None]:
        """Undo what passes change in the module and the loss."""
        counters = [*self.model.counters().values()]
        before = [counter.clone() for counter in counters]  # a snapshot copies nothing of a GPU
        with restoring(model=self.model.module, loss=self.experiment.task.loss):
            yield
        copy_tensors(before, counters)
