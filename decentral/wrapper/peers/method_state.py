"""The method's state in a user's loop, and how it is saved and loaded with the optimizer."""

import zlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, cast

import torch
from torch import Tensor

from decentral.algorithms import Algorithm
from decentral.compat import loops
from decentral.core.keys import Keys
from decentral.core.synchronous import SynchronousReplica
from decentral.network.peer import PeerComm
from decentral.training.clipping import Clipping
from decentral.training.recovery import Repair
from decentral.training.worker_optimizer import WorkerOptimizer
from decentral.utils.host_threads import own_cores
from decentral.wrapper.core.model import UserModel
from decentral.wrapper.core.position import Position, has_begun
from decentral.wrapper.core.state import (
    ANCHOR,
    PROGRESS,
    State,
    by_parameter,
    exact_numbers,
    load,
    process_suffix,
    restore_dtypes,
    split,
)
from decentral.wrapper.core.user_optimizers import UserOptimizers
from decentral.wrapper.peers.pace import MeasuredPace
from decentral.wrapper.peers.replaced_weights import ReplacedWeights


class ReshardingRepair(Repair):
    """Recovers a worker whose model is not finite, if it reshards its state for exchanges.

    `workers` holds the worker's index, for warnings.
    """

    def __init__(self, workers: Sequence[int], model: UserModel, optimizers: UserOptimizers):
        super().__init__(workers, model.layout.name_at)
        self._model, self._optimizers = model, optimizers

    def __call__(self, replica: SynchronousReplica) -> None:
        """Recover workers that the last average excluded because their models were not finite.

        All processes of this worker must call this, because they reshard the optimizer state.
        """
        found = replica.comm.left_out is not None or replica.comm.masked is not None
        if self._model.on_any_process(found):
            with self._optimizers.exchanging():
                super().__call__(replica)


class MethodState:
    """Holds the method's replica of the model, the step counts, and the measured worker speed.

    The keyword arguments come from `wrap`. `by_speed` is True if slow workers skip steps.
    `settings` describes the arguments that determine the messages. `begun_with` returns the method
    with the defaults of a run that was begun with a number of workers, or with release 0.14 (None).

    Attributes:
        has_moved: Whether the loaded state came from another worker. It is None once the workers
            have compared this, or if the method's state does not depend on the rank.
    """

    def __init__(
        self,
        model: UserModel,
        optimizers: UserOptimizers,
        algorithm: Algorithm,
        comm: PeerComm,
        *,
        seed: int,
        average_buffers: bool,
        outer_device: torch.device | str | None,
        by_speed: bool,
        settings: str,
        begun_with: Callable[[int, tuple[int, int]], Algorithm],
    ):
        self._model = model
        self._optimizers = optimizers
        self._algorithm = algorithm
        self._begun_with = begun_with
        self._first_workers = len(model.replica_groups.workers)
        self._settings = zlib.crc32(settings.encode())
        device, replica_groups = model.parameters.device, model.replica_groups
        self._prints = replica_groups.is_first_process
        self._keys = Keys.from_seed(seed, torch.tensor(replica_groups.number, device=device))
        self._options = algorithm.averaging_options(
            outer_device=outer_device,
            outer_threads=None if outer_device is None else own_cores(),
            average_buffers=average_buffers,
        )
        self.replaced = ReplacedWeights(model)
        self.renew_replica(comm)
        self.position = Position(algorithm.schedule, device)
        self.pace = MeasuredPace(comm, replica_groups, device) if by_speed else None
        self.has_moved: bool | None = None

    def renew_replica(self, comm: PeerComm) -> None:
        """Create a replica with a fresh state for the parameters that are currently averaged."""
        model, outer, limit = self._model, self._algorithm.outer, self._algorithm.clip_changes
        model.gather()
        workers = [model.replica_groups.number]
        repair = Repair(workers, model.layout.name_at)
        if model.reshards:
            repair = ReshardingRepair(workers, model, self._optimizers)
        options = replace(
            self._options,
            outer=None if outer is None else outer.for_model(model.module),
            clips=None if limit is None else Clipping(limit, model.layout),
        )
        optimizers = cast(torch.optim.Optimizer, self._optimizers)
        # The warm-up is in steps, so the length of the run is not needed.
        recipe = self._algorithm.recipe(0, optimizers, self._optimizers.nested, self._prints)
        self.replica = self._algorithm.replica(
            WorkerOptimizer(model, lambda flat: optimizers, counted=model.counted),
            comm,
            self._keys,
            options,
            repair,
            recipe,
        )
        self.replica.is_replaced = self.replaced.found
        self.replaced.forget()

    def by_parameter(self, comm: PeerComm, is_new: bool) -> dict[Tensor, State]:
        """Return the method's state as one dictionary per parameter, like `Optimizer.state`.

        `is_new` says that no step has been taken. Zeros then stand in for state that comes later.
        """
        replica, rule = self.replica, self._algorithm.rule
        remembered = dict(replica.state)
        if is_new:  # what it will have, for torch.distributed.checkpoint to load into
            remembered |= {name: torch.zeros_like(replica.x) for name in rule.keeps.remembers}
        has_anchor = self._options.quantizes or (rule.plain_average and not is_new)
        if replica.anchor is not None and has_anchor:
            remembered[ANCHOR] = replica.anchor
        if replica.overlap is not None:
            remembered |= replica.overlap.state_dict(replica.x)
        errors = replica.errors.state_dict()
        remembered |= {name + process_suffix(self._model): e for name, e in errors.items()}
        progress = self.position.tensor(comm.n, comm.rank, comm.bytes_sent)
        states = by_parameter(remembered, progress, self._model)
        if not is_new:  # or torch.distributed.checkpoint would miss them in older files
            numbers = {} if self.pace is None else self.pace.numbers()
            if replica.overlap is not None or errors:
                numbers["settings"] = self._settings
            if self._first_workers != comm.n:
                numbers["first_workers"] = self._first_workers
            if self.replaced.found:
                numbers["replaced"] = 1
            next(iter(states.values())).update(exact_numbers(remembered, progress, numbers))
        return states

    def load(self, state_dict: dict[str, Any], comm: PeerComm) -> bool:
        """Load `state_dict` into the user's optimizers and the method.

        Returns:
            Whether the loaded run has taken any steps.
        """
        model, groups, rule = self._model, self._optimizers.param_groups, self._algorithm.rule
        state_dict = loops.optimizer_state(state_dict, groups, model, self.replica)
        of_optimizers, of_method = split(state_dict, groups)
        self._optimizers.load_state_dict(of_optimizers)
        named = model.module.named_parameters()
        saved = {name: p for name, p in named if PROGRESS in of_method.get(p, {})}
        if saved and saved.keys() != model.named.keys():  # others trained then
            model.average_only(saved)
            self.renew_replica(comm)
        progress, numbers, states = restore_dtypes([of_method[p] for p in model.named.values()])
        model.gather()  # a state that has no anchor starts from these weights
        if progress is None or not has_begun(progress):
            self.replica.reset_state()
            return False
        workers, number, sent = self.position.load(progress)
        comm.continue_from(sent)
        self._first_workers = int(numbers.get("first_workers", workers))
        algorithm = self._begun_with(self._first_workers, self.position.release)
        if algorithm is not self._algorithm:
            self._algorithm = algorithm
            self.renew_replica(comm)
        moved = (workers, number) != (comm.n, comm.rank)
        if self.pace is not None:
            self.pace.load(numbers, is_own=not moved)
        load([{}] if moved and rule.keeps.starts_anew else states, self.replica, model)
        self.replaced.found.fill_("replaced" in numbers)
        if numbers.get("settings") != self._settings:  # a stored message would be misread
            self.replica.forget_exchanges()
        has_place = rule.keeps.starts_anew or rule.keeps.of_place or self._algorithm.overlap
        self.has_moved = moved if has_place else None
        if moved:
            self.forget_place()
        return True

    def forget_place(self) -> None:
        """Drop the entries of the method's state that depend on this worker's rank."""
        rule, state = self._algorithm.rule, self.replica.state
        for name in [*state] if rule.keeps.starts_anew else rule.keeps.of_place:
            state.pop(name, None)
        self.replica.forget_exchanges()
