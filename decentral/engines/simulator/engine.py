"""The simulator: all workers in one process, stacked along the first axis of every tensor."""

import logging
import math
import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from decentral.config.user_code import user_function
from decentral.core.data_order import DataOrder
from decentral.core.events import consecutive_groups
from decentral.core.pace import trains
from decentral.core.segment import Report, Segment
from decentral.core.stacked import StackedComm
from decentral.core.synchronous import SynchronousReplica
from decentral.engines.checkpoints.checkpoints import with_current_sites
from decentral.engines.checkpoints.state_files import (
    CHANGED,
    apply_state,
    current_state,
    failing_only_the_checkpoint,
    start_writing,
    state_bytes,
)
from decentral.engines.engine import STOP_DELAY_S, EvaluationResult, RunEngine
from decentral.engines.evaluation.averaged_model import (
    averaged_buffers,
    averaged_metrics,
    mean_ema,
    mean_of_workers,
    weighted_mean,
)
from decentral.engines.evaluation.diagnostics import diagnostics_of
from decentral.engines.evaluation.own_evaluation import call_evaluate
from decentral.engines.evaluation.own_models import own_metrics
from decentral.engines.evaluation.scoring import BeforeBatch
from decentral.engines.experiment import Experiment
from decentral.engines.simulator.fast.parallel_passes import using_threads
from decentral.engines.simulator.stacked_gradient import StackedGradient
from decentral.engines.simulator.worker_modules import WorkerModules
from decentral.engines.timing import step_seconds
from decentral.errors import EvaluationInterrupted
from decentral.records.storage import Storage, Written
from decentral.tasks import Reader, Sampler
from decentral.training.asynchronous import AsynchronousRule, StackedReplicas
from decentral.training.ema import STATE_KEYS, merged_state, plan_merges
from decentral.training.model import trials
from decentral.training.model.changed_tensors import ChangedTensors, WorkerTensors
from decentral.training.model.module_gradient import ModuleGradient
from decentral.training.model.teachers import differing_in_simulator, holding_teacher, mean_teacher
from decentral.training.recovery import change_workers, rows_of
from decentral.utils.states import copy_to_host

log = logging.getLogger(__name__)

FILE = "workers.pt"  # holds the state of all workers in a checkpoint
SHARED = "shared_changes"  # its entry for what `before_step` has changed in the shared module


class Simulator(RunEngine):
    """An engine that holds all workers in one replica, [n, D], and mixes by a matrix product."""

    _asynchronous_replicas: Callable[..., StackedReplicas] = StackedReplicas

    def __init__(self, experiment: Experiment):
        self.experiment = experiment
        self._model = experiment.flat_model(experiment.config.sim.device)
        self._diagnostics = diagnostics_of(experiment, experiment.config.sim.device)
        self._wants_stop: Callable[[], bool] = lambda: False
        self._wants_pause: Callable[[], bool] = lambda: False
        self._members = tuple(range(experiment.config.workers))
        self._shared = self._model.module, experiment.task.loss_for(self._model.module)
        self._shared_changes = ChangedTensors(*self._shared) if experiment.task.hooks else None
        self._reader: Reader | None = None
        self.replica = self._replicas(None)
        if experiment.algorithm.compiles_codec(self.replica.x.numel(), experiment.config.steps):
            with using_threads(self._step_threads):
                experiment.algorithm.compile_codec(self.replica.x.device)

    @property
    def members(self) -> tuple[int, ...]:
        """The sorted ids of the current workers, one per row of the stacked tensors."""
        return self._members

    def stop_when(self, wants_stop: Callable[[], bool]) -> None:
        """Poll `wants_stop` between the steps of a long segment of a synchronous method."""
        self._wants_stop = wants_stop

    def pause_when(self, wants_pause: Callable[[], bool]) -> None:
        """Poll `wants_pause` like the function of `stop_when`."""
        self._wants_pause = wants_pause

    def _replicas(self, modules: WorkerModules | None) -> SynchronousReplica | StackedReplicas:
        """Build the stacked replica of all current workers, in its initial state.

        `modules` holds existing per-worker modules to reuse, for models that vmap cannot run.
        """
        experiment, config = self.experiment, self.experiment.config
        n = len(self.members)
        sampler = experiment.data.sampler(list(self.members), self.members)
        self._order: DataOrder | None = None  # of the sampler
        algorithm = experiment.algorithm
        groups = consecutive_groups(n, algorithm.schedule.groups)
        self._gradient = gradient = StackedGradient(
            self._model,
            experiment.task,
            sampler,
            n,
            **config.gradient.model_dump(),
            cuda_graph=config.sim.cuda_graph,
            modules=modules,
            has_own_step=any(user_function(config, key) for key in ("algorithm", "lr_schedule")),
        )
        self._use_sampler(sampler)
        self._threads = config.sim.threads or gradient.useful_threads(torch.get_num_threads())
        self._step_threads = gradient.use_threads(self._threads)
        log.info("threads: %d", self._threads)
        mixing = experiment.mixing(experiment.topology_of(self.members), self.members)
        comm = StackedComm(n, mixing, experiment.dtype, config.sim.device, groups)
        workers = torch.tensor(self.members, device=config.sim.device)
        if isinstance(algorithm.rule, AsynchronousRule):
            return self._asynchronous_replicas(
                gradient,
                algorithm.rule,
                comm,
                experiment.make_optimizer,
                experiment.make_scheduler,
                average_buffers=config.buffers == "average",
                watches_drift=experiment.watches_drift,
                estimates_consensus=experiment.estimates_consensus,
                loss_scale=experiment.loss_scale(workers),
            )
        tensors = WorkerTensors(gradient.changed_tensors, gradient.load_changed_tensors)
        if self._shared_changes is not None and gradient.modules is None:
            tensors.in_step_hook = partial(self._shared_changes.values.in_step_hook, *self._shared)
        return experiment.replica(
            gradient, comm, workers, self.members, scaling=gradient.scaling, tensors=tensors
        )

    def _use_sampler(self, sampler: Sampler) -> None:
        """Read the batches of `sampler` from now on. Its readers start with the next step."""
        if self._reader is not None:
            self._reader.close()
        loader = self._gradient.loader
        loader.sampler = sampler
        if not self.experiment.config.algorithm.is_own:  # a user's rule may compute idle workers
            sampler.trains_at = partial(_trains_at, self.experiment, weakref.proxy(sampler))
        loader.reader = self._reader = self.experiment.reader(sampler, self._model.device)

    def bytes_sent(self) -> int:
        return self.replica.comm.bytes_sent

    def step_seconds(self) -> np.ndarray:
        """Time one worker's local step, and return that number of seconds for each worker."""
        experiment, device = self.experiment, self.experiment.config.sim.device
        model = experiment.flat_model(device)
        options = experiment.config.gradient.model_dump()
        gradient = ModuleGradient(model, experiment.task, experiment.data.sampler([0]), **options)
        with using_threads(self._threads), trials.isolated(experiment.task):
            return np.full(experiment.config.workers, step_seconds(experiment, model, gradient))

    def train(self, segment: Segment, ahead: Sequence[Segment] = ()) -> Report:
        if (order := segment.order) is not None and order.has_changed and order != self._order:
            self._order, members = order, self.members
            self._use_sampler(self.experiment.data.sampler([*members], members, order=order))
        segment = segment.of_workers(self.members)
        self._gradient.sampler.pace = segment.pace
        began = time.monotonic()

        def stops_before(step: int) -> bool:
            is_long = time.monotonic() - began >= STOP_DELAY_S
            return is_long and (self._wants_stop() or self._wants_pause())

        with using_threads(self._step_threads), self._gradient.segment():
            if isinstance(self.replica, SynchronousReplica):
                report = self.replica.run_steps(segment, stops_before)
            else:
                report = self.replica.run_steps(segment)
        data_s = self._gradient.loader.stopwatch.take()
        return replace(report, data_s=np.full(len(self.members), data_s))

    def regroup(self, members: Sequence[int], new: Sequence[int] = ()) -> None:
        assert isinstance(self.replica, SynchronousReplica), "asynchronous members are fixed"
        before = self.members
        state = self.replica.state_dict()
        device = self.replica.x.device
        row_of = {worker: row for row, worker in enumerate(before) if worker not in new}
        donor = next(row_of[worker] for worker in members if worker in row_of)  # of the counters
        rows = torch.tensor([row_of.get(worker, donor) for worker in members], device=device)
        self._members = tuple(members)
        if (modules := self._gradient.modules) is not None:
            modules.keep([worker for worker in members if worker not in new])
        replica = self._replicas(modules)
        assert isinstance(replica, SynchronousReplica)
        # Messages that are in flight when workers leave or join are lost.
        replica.load_state_dict(rows_of(state, rows, len(before)) | {"history": {}})
        change_workers(
            replica,
            replica.comm,
            torch.tensor([worker in new for worker in members], device=device) if new else None,
        )
        self.replica = replica

    def renumber(self, members: Sequence[int]) -> None:
        """Rebuild the workers in their initial state, with the ids in `members`."""
        self._members = tuple(members)
        self.replica = self._replicas(self._gradient.modules)

    def evaluate(self, grace_s: float = math.inf) -> EvaluationResult:
        check_stop = self._stop_check(grace_s)
        return self._averaged_metrics(check_stop), self._own_metrics(check_stop)

    def evaluate_ema(self, grace_s: float = math.inf) -> dict[str, float]:
        return self._averaged_metrics(self._stop_check(grace_s), ema=True)

    def _averaged_metrics(self, check_stop: BeforeBatch, ema: bool = False) -> dict[str, float]:
        with using_threads(self._threads), self._holding_mean_teacher():
            mean = self._mean(ema)
            return averaged_metrics(self._gradient.model_of(0), self.experiment, *mean, check_stop)

    def evaluate_workers(self, grace_s: float = math.inf) -> dict[str, list[float]]:
        return self._own_metrics(self._stop_check(grace_s))

    def _stop_check(self, grace_s: float) -> BeforeBatch:
        """Return a function that lets a stop interrupt an evaluation, from `grace_s` seconds on."""
        deadline = time.monotonic() + grace_s

        def check_stop(*_: object) -> None:
            if time.monotonic() >= deadline and self._wants_stop():
                raise EvaluationInterrupted

        return check_stop

    def _own_metrics(self, check_stop: BeforeBatch) -> dict[str, list[float]]:
        n = len(self.members)
        metrics = defaultdict(list)
        chunk = n if self._gradient.is_uniform else 1
        with using_threads(self._threads):
            for row in range(0, n, chunk):
                model = self._gradient.model_of(row)
                rows = slice(row, row + chunk)
                local = self.replica.x[rows], self.replica.buffers[rows], self.members[rows]
                found = own_metrics(model, self.experiment, *local, check_stop, self.members)
                for name, values in found.items():
                    metrics[name] += values
        return dict(metrics)

    def call_evaluate(self, ema: bool) -> dict[str, float]:
        attributes, state = self.changed_attributes(), self.average_model(ema=ema)
        with using_threads(self._threads):
            return call_evaluate(self.experiment, self._gradient.model_of(0), attributes, state)

    def diagnose(self, step: int) -> dict[str, float]:
        assert self._diagnostics is not None, "the config enables diagnostics"
        with using_threads(self._threads), self._holding_mean_teacher():
            mean = self._mean()
            return self._diagnostics.measure(step, *mean, self.members, self._gradient.model_of(0))

    def average_model(self, into: nn.Module | None = None, ema: bool = False) -> dict[str, Tensor]:
        first = {name: counter[0] for name, counter in self.replica.counters.items()}
        with self._holding_mean_teacher():
            return self._gradient.model_of(0).state_dict(*self._mean(ema), first)

    def _holding_mean_teacher(self) -> AbstractContextManager[None]:
        """Give the first worker's module the mean of the frozen parameters within the context."""
        if (modules := self._gradient.modules) is None:
            return nullcontext()
        replica = self.replica
        own = [modules.model_of(worker).module for worker in self.members]
        mean = partial(weighted_mean, replica, replica.step)
        teacher = mean_teacher(differing_in_simulator(own), replica.x, mean, len(own))
        return holding_teacher(own[0], teacher)

    def changed_attributes(self) -> dict[str, Any]:
        changed = {}
        if self._shared_changes is not None:
            changed = copy_to_host(self._shared_changes.attributes(self._model.module))
        if (modules := self._gradient.modules) is not None:
            changed |= modules.attributes(self.members[0])
        return changed

    def changed_paths(self) -> list[str]:
        modules = self._gradient.modules
        return [*self._model.kept_activations] if modules is None else modules.changed_paths()

    def not_finite_tensors(self) -> dict[int, set[str]]:
        if (modules := self._gradient.modules) is None:
            return {}
        return {worker: modules.not_finite_tensors(worker) for worker in self.members}

    def checkpoint_bytes(self) -> int:
        with failing_only_the_checkpoint():
            return state_bytes(self._state())

    def save(self, storage: Storage, folder: str) -> Future[list[Written]]:
        """Start writing the state of all workers to one file in `folder`, in the background."""
        with failing_only_the_checkpoint():
            state = self._state()
            return start_writing(storage, folder, state, {FILE: state})

    def _state(self) -> dict[str, Any]:
        state = self.replica.state_dict() | {"members": list(self.members)}
        if self._shared_changes is not None:
            state[SHARED] = self._shared_changes.state_dict(*self._shared)
        if (modules := self._gradient.modules) is not None:
            state[CHANGED] = {worker: modules.changed_tensors(worker) for worker in self.members}
        return state

    def load(
        self,
        storage: Storage,
        folder: str,
        files: Mapping[str, Written],
        sources: Mapping[int, int],
    ) -> None:
        def apply(state: dict[str, Any]) -> None:
            self._load(sources, with_current_sites(state, storage, folder, files))

        apply_state(FILE, storage.load(folder, FILE, files), apply)

    def _load(self, sources: Mapping[int, int], state: dict[str, Any]) -> None:
        """Load a checkpoint's `state`, keeping only the rows of the workers' `sources`."""
        state = current_state(state, self.replica, self._model)
        saved, changed = state.pop("members"), state.pop(CHANGED)
        shared = state.pop(SHARED, {})
        if self._shared_changes is not None:
            self._shared_changes.load_state_dict(*self._shared, shared)
        if changed:  # the stacking may have ended during the run, which changes the random numbers
            self._gradient.separate_modules()
        for row, worker in enumerate(self.members):
            self._gradient.load_changed_tensors(row, changed.get(sources[worker], {}))
        if saved != (wanted := [sources[worker] for worker in self.members]):
            if self.experiment.config.ema is not None:
                _merge_emas_(state, wanted, saved)
            rows = torch.tensor([*map(saved.index, wanted)])
            state = rows_of(state, rows, len(saved))
        self.replica.load_state_dict(state)

    def close(self) -> None:
        """End the readers."""
        self._gradient.loader.reader.close()

    def _mean(self, ema: bool = False) -> tuple[Tensor, Tensor]:
        """Return the parameters and buffers of the averaged model, or of its `ema`."""
        replica = self.replica
        if ema:
            x, buffers = mean_ema(replica, replica.step)
        else:
            x, buffers = mean_of_workers(replica, replica.step, self.experiment.parameters)
        outer_model = replica.common if isinstance(replica, StackedReplicas) else None
        x, buffers = x[0] if outer_model is None else outer_model, buffers[0]
        return x, averaged_buffers(self._gradient.model_of(0), self.experiment, x, buffers)


def _trains_at(experiment: Experiment, sampler: Sampler, batch: int) -> np.ndarray:
    """Return which workers of `sampler` train on their batch number `batch`, bool [n]."""
    step = batch // experiment.config.gradient.accumulate
    if experiment.participation is not None:
        return experiment.participation.trains(step, sampler.workers)
    return trains(sampler.pace or [1.0] * len(sampler.workers), step)


def _merge_emas_(state: dict[str, Any], sources: Sequence[int], stored: Sequence[int]) -> None:
    """Merge the EMAs of the other `stored` workers into those of `sources`, in a stacked state."""
    emas = {
        worker: {name: state[name][row] for name in STATE_KEYS} for row, worker in enumerate(stored)
    }
    for source in sources:
        for worker, share in plan_merges(source, sources, stored):
            for name, tensor in merged_state(emas[source], emas[worker], share).items():
                emas[source][name].copy_(tensor)
