"""Remove and add workers during a run, as a script says or as resources allow."""

from collections.abc import Callable, Sequence
from typing import Any

from decentral.core.coordinator.engine import Engine
from decentral.core.coordinator.extensions import RunClock
from decentral.core.coordinator.plan import RunPlan
from decentral.core.data_order import DataOrder
from decentral.errors import UserError, WorkerError
from decentral.utils.messages import say


class Membership:
    """Applies membership changes to `engine`, and keeps `clock` consistent with its workers.

    This includes unplanned worker failures.

    Attributes:
        defers_stops: Whether a scripted failure that ends the run sets `stop_reason` instead of
            raising WorkerError, as a real failure does on Ray.
        stop_reason: That failure, or None.
        order: Who reads which samples.
    """

    def __init__(self, plan: RunPlan, engine: Engine, clock: RunClock):
        self._plan = plan
        self._engine = engine
        self._clock = clock
        self.defers_stops = False
        self.stop_reason: str | None = None
        self._away: set[int] = set()  # workers that stay absent until the script adds them again
        self._members = engine.members  # the members that the clock was last updated with
        workers = min(plan.initial_workers or plan.workers, plan.workers)
        self.order = DataOrder((*range(workers),), workers)
        self._update_order(0)  # another job may have taken resources since they were counted
        if len(self._members) < plan.workers:
            self._sync_clock()

    @property
    def has_changed(self) -> bool:
        """Whether workers have left or joined, or are absent now."""
        has_all_workers = len(self._engine.members) == self._plan.workers
        return self.order.has_changed or not has_all_workers

    def update(self, step: int, batch: int) -> None:
        """Apply the faults scripted for `step`, and admit replacement workers that are ready.

        `batch` is the index of the first batch of that step.
        """
        self._change_workers(step)
        self._update_order(batch)

    def repair_tensors(self) -> None:
        """Reset each worker with NaN or infinity in an untrained tensor, unless all have it there.

        Gossip restores such a worker's weights, but only a global average would restore a tensor
        such as a queue of features.
        """
        names = self._engine.not_finite_tensors()
        if not names:
            return
        on_all = set.intersection(*names.values())  # masks, or a run that has diverged
        broken = [worker for worker in names if names[worker] != on_all]
        if broken and len(broken) < len(names):
            name = min(names[broken[0]] - on_all)
            say(f"{name} is not finite, so worker {_names(broken)} continues from the others")
            self._regroup(self._engine.members, broken)

    def _update_order(self, batch: int) -> None:
        self.order = self.order.changed(batch, self._engine.members)

    def _change_workers(self, step: int) -> None:
        if self._engine.members != self._members:  # workers have failed
            self._sync_clock()
        self._apply_scripted_faults(step)
        plan = self._plan
        if len(self._engine.members) == plan.workers:
            return
        absent = sorted({*range(plan.workers)} - {*self._engine.members} - self._away)
        if absent and (plan.on_worker_failure == "replace" or plan.is_elastic):
            new = self._engine.replacements(absent)
            if new and step > 0:  # members that have not begun to train pass on no state
                self._regroup(sorted([*self._engine.members, *new]), new)

    def _sync_clock(self) -> None:
        """Update the clock to the engine's current members and their topology."""
        self._members = self._engine.members
        self._clock.regroup(self._members, self._plan.topology_of(self._members))

    def _apply_scripted_faults(self, step: int) -> None:
        """Remove and add the workers that the script names for `step`.

        Raise WorkerError if a simulated failure ends the run.
        """
        if self._plan.scripted is None:
            return
        policy = self._plan.on_worker_failure
        members = self._engine.members
        changes = self._plan.scripted.changes(step, members)
        killed = changes.killed
        stay = set(members) - {*killed, *changes.left}
        if killed:
            what = f"worker {_names(killed)} died before step {step}, as config.faults says"
            if policy == "stop" and not self.defers_stops:
                raise WorkerError(what)
            if not stay:
                raise WorkerError(f"{what}; no workers are left")
            if policy == "stop":
                self.stop_reason = what
            else:
                say(what)
        replaced = killed if policy == "replace" else ()
        new = sorted({*replaced, *changes.joined})
        away = changes.left if policy == "stop" else (*killed, *changes.left)  # a resume adds them
        self._away = (self._away | {*away}) - set(new)
        if new or len(stay) < len(members):
            self._regroup(sorted({*stay, *new}), new)

    def _regroup(self, members: Sequence[int], new: Sequence[int] = ()) -> None:
        """Continue the run with the workers in `members`, and update the simulated clock."""
        try:
            self._plan.topology_of(members)
        except UserError as error:
            reason = f"there is no topology for the {len(members)} workers that are left: {error}"
            raise WorkerError("; ".join(filter(None, [self.stop_reason, reason]))) from None
        self._engine.regroup(members, new)
        self._sync_clock()

    def state(self) -> dict[str, Any]:
        """Return the active and absent workers and their simulated times, for a checkpoint."""
        return {
            "members": list(self._engine.members),
            "away": sorted(self._away),
            "order": self.order.state(),
            **self._clock.state(),
        }

    def restore(self, state: dict[str, Any], load: Callable[[dict[int, int]], None]) -> None:
        """Restore the membership from `state`.

        If the run now has more workers, new workers join. If it has fewer, the workers with the
        highest ids take the places of absent workers, or leave.

        `load` loads the workers' states, given the id under which each was saved.
        """
        plan = self._plan
        workers = plan.workers
        before = len(state["clock"])  # `workers` of the run that has saved the state
        started = len(self._engine.members)
        saved = state["members"][:started]
        free = iter(sorted({*range(workers)} - {*saved}))
        sources = {old if old < workers else next(free): old for old in saved}
        members = sorted(sources)
        if list(self._engine.members) != members:
            self._engine.renumber(members)
        load(sources)
        self.order = DataOrder.from_state(state["order"])
        if before != workers:
            # The shards have changed, even if the same workers continue.
            self.order = self.order.changed(state["drawn"], ())
        self._away = {worker for worker in state["away"] if worker < workers} - {*members}
        times = [state["clock"][sources.get(worker, worker)] for worker in range(before)]
        self._clock.restore(state | {"clock": times})
        self._sync_clock()
        if before != workers or len(members) < len(state["members"]):
            say(f"{len(members)} of {len(state['members'])} workers continue")
        else:
            self._clock.restore_links(state)
        # Other policies replace failed workers later, or continue without them.
        first = 0 if plan.on_worker_failure == "stop" else before
        absent = sorted({*range(first, workers)} - {*members} - self._away)
        loaded = self._engine.members  # without the workers that have failed meanwhile
        if new := absent[: started - len(members)]:
            self._regroup(sorted([*loaded, *new]), new)
            say(f"{len(new)} new workers start from their mean")
        elif members != state["members"]:
            self._regroup(loaded)  # reset the state that depends on the set of members
        if before != workers:
            self._update_order(state["drawn"])


def _names(workers: Sequence[int]) -> str:
    return " and ".join(str(worker) for worker in workers)
