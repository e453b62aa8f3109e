"""What a worker has in a user's training loop: how it is saved, loaded, and averaged between steps.

`AveragingOptimizer` adds the steps.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar, cast

import torch
from torch import Tensor

from decentral.algorithms import Algorithm
from decentral.errors import UserError
from decentral.network.comm import all_finite
from decentral.network.peer import PeerComm
from decentral.released import data
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.clipping import Clipping
from decentral.training.flat_model import copy_tensors
from decentral.training.host_threads import own_cores
from decentral.training.keys import common_key, worker_keys
from decentral.training.measurements import squared_distance
from decentral.training.recovery import Repair, change_workers
from decentral.training.replica import Replica
from decentral.training.segment import Segment
from decentral.wrapper.checks import LoadedWeights, same_on_all
from decentral.wrapper.collectives import Collectives
from decentral.wrapper.model import UserModel, fingerprints
from decentral.wrapper.pace import MeasuredPace
from decentral.wrapper.position import Position, has_begun
from decentral.wrapper.replica_groups import ReplicaGroups
from decentral.wrapper.state import (
    ANCHOR,
    PREFIX,
    PROGRESS,
    add_step_zero,
    by_parameter,
    exact_numbers,
    load,
    restored,
    split,
)
from decentral.wrapper.user_optimizers import UserOptimizers

T = TypeVar("T")


class ReshardingRepair(Repair):
    """Repairs a worker that has idle processes: all of them move what its optimizers remember."""

    def __init__(self, workers: Sequence[int], model: UserModel, optimizers: UserOptimizers):
        super().__init__(workers, model.layout.name_at)
        self._leaders, self._optimizers = model.leaders, optimizers

    def __call__(self, replica: Replica) -> None:
        assert self._leaders is not None, "some processes are idle"
        found = replica.comm.left_out is not None or replica.comm.masked is not None
        if self._leaders.sum(torch.tensor(float(found), device=replica.x.device)) > 0:
            with self._optimizers.exchanging():
                super().__call__(replica)


class WorkerState(torch.optim.Optimizer):
    """The user's model and optimizers, with what the method remembers, as one torch optimizer.

    It shares its `param_groups` with the user's optimizers, so learning rate schedulers work as
    before.
    """

    def __init__(
        self,
        optimizers: Sequence[torch.optim.Optimizer],
        model: UserModel,
        algorithm: Algorithm,
        comm: PeerComm,
        replica_groups: ReplicaGroups,
        *,
        seed: int,
        average_buffers: bool,
        outer_device: torch.device | str | None,
        collectives: Collectives,
        by_speed: bool,
    ):
        rule = algorithm.rule
        assert not isinstance(rule, AsynchronousRule), "refused by wrap"
        own = UserOptimizers(optimizers, model, collectives, moves_x_first=not rule.plain_average)
        self._user_optimizers = own
        self._is_complete = False
        super().__init__(own.param_groups, {})
        self._is_complete = True
        self.defaults = getattr(optimizers[0], "defaults", {})  # not all call torch's __init__
        device = model.parameters.device
        self._make_replica = partial(
            Replica,
            model,
            rule,
            make_optimizer=lambda flat: cast(torch.optim.Optimizer, own),
            make_scheduler=None,
            key=worker_keys(seed, torch.tensor(replica_groups.number)).to(device),
            shared_key=common_key(seed).to(device),
            outer_device=outer_device,
            outer_threads=None if outer_device is None else own_cores(),
            wire=algorithm.wire,
            gossip_period=algorithm.gossip_period,
            group_period=algorithm.schedule.group_period,
            average_buffers=average_buffers,
        )
        self._model, self._algorithm = model, algorithm
        self._comm, self.replica_groups = comm, replica_groups
        self._replica = self._new_replica()
        self._begun: Segment | None = None  # the next step, if its averaging is in flight
        self._has_lost_average = False  # whether a loaded state was saved with one in flight
        self._position = Position(algorithm.schedule, device)
        self._pace = MeasuredPace(comm, replica_groups, device) if by_speed else None
        self._is_new = True  # whether nobody has taken a step or loaded a state
        self._has_moved: bool | None = None  # for `_agree_on_state`
        self._has_state = False  # whether `state` has that of the method
        self._loaded_weights = LoadedWeights(model)

    def _new_replica(self) -> Replica:
        """A replica of the parameters that are averaged now, which remembers nothing yet."""
        self._model.gather()
        outer, limit = self._algorithm.outer, self._algorithm.clip_changes
        workers = [self.replica_groups.number]
        repair = Repair(workers, self._model.layout.name_at)
        if self._model.has_idle:
            repair = ReshardingRepair(workers, self._model, self._user_optimizers)
        return self._make_replica(
            comm=self._comm,
            outer=None if outer is None else outer.for_model(self._model.module),
            counted=self._model.counted,
            clips=None if limit is None else Clipping(limit, self._model.layout),
            repair=repair,
        )

    @property
    def steps(self) -> int:
        """Finished steps. Steps that a GradScaler skips do not count."""
        return self._position.steps

    @property
    def period(self) -> int | None:
        """Steps between global averages at present, or None if there is no fixed number."""
        return self._algorithm.schedule.period

    @property
    def bytes_sent(self) -> int:
        """Bytes that this process has sent to other workers for the method."""
        return self._comm.bytes_sent

    def forget_bytes_sent(self) -> None:
        self._comm.continue_from(0)

    def train(self) -> None:
        """Call this before you train with a schedule-free optimizer."""
        self._user_optimizers.set_mode(True)

    def eval(self) -> None:
        """Call this before you evaluate or save the model of a schedule-free optimizer.

        `averaged` and `average` do so themselves.
        """
        self._user_optimizers.set_mode(False)

    def average(self) -> None:
        """Replace the model by the mean of the workers' models, float buffers too.

        Do this at the end of the training. All workers must call it. To train on with a
        schedule-free optimizer, call `train` first.
        """
        self.eval()
        self.replace_by_mean()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Inside, the model is the mean of the workers' models, float buffers too.

        Evaluate or save it there. All workers must enter; each gets its own model back at the end.
        """
        with self._user_optimizers.evaluating():
            own = self.replace_by_mean()
            try:
                yield
            finally:
                self.set_model(own)

    @torch.no_grad()
    def consensus_distance(self) -> float:
        """sqrt((1/n) sum_i ||x_i - xbar||^2) of the present models. All workers must call this.

        After a global average it is 0, except for rounding.
        """
        self._model.gather()

        def measure() -> float:
            x, counted = self._replica.x, self._model.counted
            mean = self._comm.mean(x, self.steps, counted=False)
            square = self.replica_groups.sum(squared_distance(x[counted], mean[counted]))
            return float(
                self.replica_groups.share(self._comm.mean(square, self.steps, counted=False))
            )

        return math.sqrt(self._together("distance", measure))

    @torch.no_grad()
    def copy_model(self) -> list[Tensor]:
        """Flat copies of what is averaged of this worker's model."""
        self._model.gather()
        return [flat.clone() for flat in self._flat]

    @torch.no_grad()
    def set_model(self, copies: Sequence[Tensor]) -> None:
        """Let the model have the values that `copy_model` has returned."""
        copy_tensors(copies, self._flat)
        self._model.scatter()

    @property
    def _flat(self) -> list[Tensor]:
        """The flat copies of the parameters and the float buffers, if there are any."""
        return [flat for flat in (self._model.parameters, self._model.buffers) if flat.numel()]

    @torch.no_grad()
    def replace_by_mean(self) -> list[Tensor]:
        """Replace the model by the mean. Returns copies of what it was, like `_flat`."""
        own = self.copy_model()
        self.set_model(self._together("averaged", lambda: self._means_of(own)))
        return own

    def _means_of(self, own: Sequence[Tensor]) -> list[Tensor]:
        """The mean over the workers of each of these tensors, which are like `_flat`."""
        mean = partial(self._comm.mean, step=self.steps, counted=False)
        averages = self._replica.buffer_averages
        return [
            averages.mean(copy, mean, self._comm.n) if flat is self._model.buffers else mean(copy)
            for flat, copy in zip(self._flat, own, strict=True)
        ]

    @property
    def state(self) -> dict[Tensor, dict[str, Any]]:  # pyright: ignore
        """What the optimizers and the method remember, by parameter and sharded like it.

        So whatever saves an optimizer of torch saves all of it.
        """
        state = self._user_optimizers.state
        if self._has_state:
            remembered = dict(self._replica.state)
            if self._is_new:  # what it will have, for torch.distributed.checkpoint to load into
                names = self._algorithm.rule.remembers
                remembered |= {name: torch.zeros_like(self._replica.x) for name in names}
            elif self._replica.anchor is not None and self._algorithm.rule.plain_average:
                remembered[ANCHOR] = self._replica.anchor
            progress = self._position.tensor(self._comm)
            of_method = by_parameter(remembered, progress, self._model)
            if not self._is_new:  # or torch.distributed.checkpoint would miss them in older files
                pace = {} if self._pace is None else self._pace.numbers()
                next(iter(of_method.values())).update(exact_numbers(remembered, progress, pace))
            for parameter, own in of_method.items():
                state[parameter] = state.get(parameter, {}) | own
        return state

    @state.setter
    def state(self, state: Any) -> None:  # pyright: ignore
        """Does nothing: torch's own constructor sets an empty state."""

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # pyright: ignore
        """Those of the user's optimizers, also after these have new ones."""
        return self._user_optimizers.param_groups

    @param_groups.setter
    def param_groups(self, groups: Any) -> None:  # pyright: ignore
        """Does nothing, for the same reason."""

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Train more parameters of the model from the next step on. All workers must call this."""
        if self._is_complete:  # torch's own constructor adds those that are there
            self._user_optimizers.add_param_group(param_group)

    def nested_state(self) -> dict[str, Any]:
        """The part of `state_dict` that has the state of optimizers inside the user's."""
        return self._user_optimizers.nested_state()

    def state_dict(self) -> dict[str, Any]:
        state_dict = super().state_dict()
        add_step_zero(state_dict["state"].values())
        return state_dict | self.nested_state()

    @torch.no_grad()
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Go on from a `state_dict`. Load the model's separately.

        It may be that of an optimizer that was not wrapped: the method then starts at the present
        step, from the weights that the model has by then.
        """
        self._discard_begun()
        self._loaded_weights.forget()
        state_dict = data.optimizer_state(state_dict, self.param_groups, self._model, self._replica)
        of_optimizers, of_method = split(state_dict, self.param_groups)
        self._user_optimizers.load_state_dict(of_optimizers)
        named = self._model.module.named_parameters()
        saved = {name: p for name, p in named if PROGRESS in of_method.get(p, {})}
        if saved and saved.keys() != self._model.named.keys():  # others trained then
            self._model.average_only(saved)
            self._replica = self._new_replica()
        progress, numbers, states = restored([of_method[p] for p in self._model.named.values()])
        if progress is None or not has_begun(progress):
            self._is_new = True
            self._replica.remember_start()
            return
        self._is_new, self._has_state = False, True
        moved, rule = self._position.load(progress, self._comm), self._algorithm.rule
        if self._pace is not None:
            self._pace.load(numbers, is_own=not moved)
        self._model.gather()  # a state that has no anchor for clipping starts from these weights
        load([{}] if moved and rule.starts_anew else states, self._replica, self._model)
        self._has_lost_average = rule.overlaps
        self._has_moved = moved if rule.starts_anew or rule.of_place else None
        if moved:
            self._forget_place()

    def take_loaded_state(self) -> None:
        """Go on from the state of a wrapped optimizer, if the user's have loaded one before `wrap`.

        All workers must call this.
        """
        if self._has_loaded_state():
            self.load_state_dict(torch.optim.Optimizer.state_dict(self))
            self._loaded_weights.expect()
            self._agree_on_state()

    def _has_loaded_state(self) -> bool:
        return any(PREFIX + PROGRESS in state for state in self._user_optimizers.state.values())

    def _agree_on_state(self) -> None:
        """If one worker has loaded the state of another, all forget what depends on their place.

        Often all load the state of the first. That one cannot see it from its own state.
        """
        moved, self._has_moved = self._has_moved, None
        if moved is not None:
            own = torch.tensor(float(moved), device=self._replica.x.device)
            if self._together("state", lambda: self._mean_of_all(own.clone())) > 0 and not moved:
                self._forget_place()

    def _forget_place(self) -> None:
        rule, state = self._algorithm.rule, self._replica.state
        for name in [*state] if rule.starts_anew else rule.of_place:
            state.pop(name, None)

    @torch.no_grad()
    def restart(self) -> None:
        """Forget all that the method remembers, and go on from the model's present weights.

        Call it on all workers, after you have loaded other weights during training.
        """
        self._discard_begun()
        self._loaded_weights.forget()
        self._model.gather()
        self._replica.remember_start()

    def _discard_begun(self) -> None:
        self._replica.discard_pending_average()
        self._begun = None

    @torch.no_grad()
    def take_mean_of_others(self, is_new: bool) -> None:
        """Give each new worker the mean of the others: of models, optimizers and method.

        All workers must call this.
        """
        self._model.gather()
        new = torch.tensor(is_new, device=self._replica.x.device)
        with self._user_optimizers.exchanging():
            self._together("state", lambda: change_workers(self._replica, self._comm, new))
        self._model.scatter()

    @torch.no_grad()
    def repair(self) -> None:
        """Let workers whose model is not finite go on from the mean of the others.

        All workers must call this. Raises UserError if there are no others.
        """
        self._model.gather()
        device = self._replica.x.device
        broken = torch.tensor(float(not all_finite(self._replica.x)), device=device)
        is_broken = bool(self.replica_groups.sum(broken) > 0)
        broken = torch.tensor(float(is_broken), device=device)
        mean = self._together("save", lambda: self._comm.mean(broken, self.steps, False))
        share = float(self.replica_groups.share(mean))
        if share == 1:
            raise UserError(
                f"the model is not finite after {self.steps} steps, so it is not saved; continue"
                " from the last checkpoint, with a smaller learning rate or without the wrong data"
            )
        if share:
            self.take_mean_of_others(is_broken)

    @property
    def timeout_s(self) -> float:
        """How long this worker waits for the others."""
        return self._comm.transport.timeout.next().total_seconds()

    def shared(self, text: str) -> str:
        """Wait until all workers call `save`.

        Returns `text`, or that of the first worker if workers have no process group in common.
        Raises UserError if a worker does something else.
        """
        here = torch.zeros(1, device=self._replica.x.device)
        self._together(
            "save",
            lambda: self.replica_groups.share(self._comm.mean(here, self.steps, counted=False)),
        )
        return text

    def wait_for(self, saving: Future[None]) -> None:
        """Wait until a checkpoint is written. Raises what went wrong."""
        saving.result()

    @torch.no_grad()
    def equal_on_all(self, tensors: Mapping[str, Tensor]) -> dict[str, int]:
        """The tensors that all workers have, bit for bit: the fingerprint of each by its name. All
        must call this."""
        if not tensors:
            return {}
        marks = fingerprints(
            [*tensors.values()], self._replica.x.device, self.replica_groups.leaders
        )
        same = self._together("saving", lambda: same_on_all(marks, self._comm, self.steps))
        if self._comm.failure is not None:  # it has compared nothing
            same = torch.zeros_like(same)
        differ = self.replica_groups.sum((~same).double()).tolist()  # on any process of this worker
        marked = zip(tensors, marks.tolist(), differ, strict=True)
        return {name: mark for name, mark, differs in marked if not differs}

    def _mean_of_all(self, value: Tensor) -> Tensor:
        """The mean over all processes, the same on each."""
        if self.replica_groups.leaders is None:
            return self.replica_groups.mean(self._comm.mean(value, self.steps, counted=False))
        of_worker = self.replica_groups.mean(value)  # first, so that all get the same bits
        return self.replica_groups.share(self._comm.mean(of_worker, self.steps, counted=False))

    def _together(self, purpose: str, exchange: Callable[[], T]) -> T:
        """What `exchange` returns, in which all workers take part for the same `purpose`."""
        with self._comm.doing(purpose):
            return exchange()
