"""Who takes part in a run: workers leave and join as config.faults says, or when there is room."""

from collections.abc import Callable, Sequence
from typing import Any

from decentral.clock.clock import Clock
from decentral.errors import UserError, WorkerError
from decentral.experiment import Experiment
from decentral.runs.engine import Engine


class Membership:
    """Changes the workers of `engine`, and keeps `clock` in step with them, also if some fail.

    `notify` is told of each change.
    """

    def __init__(
        self, experiment: Experiment, engine: Engine, clock: Clock, notify: Callable[[str], None]
    ):
        self._experiment, self._engine, self._clock, self._notify = (
            experiment,
            engine,
            clock,
            notify,
        )
        self._away: set[int] = set()  # workers that stay away until config.faults has them back
        self._members = engine.members  # as the clock knows them

    def update(self, step: int) -> None:
        """Before `step`: play the scripted faults, and take in workers that have started."""
        if self._engine.members != self._members:  # some failed
            self._move_clock()
        self._play_faults(step)
        config = self._experiment.config
        if len(self._engine.members) == config.workers:
            return
        absent = sorted({*range(config.workers)} - {*self._engine.members} - self._away)
        if absent and (config.on_worker_failure == "replace" or config.min_workers is not None):
            new = self._engine.replacements(absent)
            if new:
                self._regroup(sorted([*self._engine.members, *new]), new)

    def _move_clock(self) -> None:
        """Let the clock go on with the workers that the engine has by now."""
        self._members = self._engine.members
        self._clock.regroup(self._members, self._experiment.topology_of(self._members))

    def _play_faults(self, step: int) -> None:
        if not self._experiment.faults.changes_members:
            return
        policy, members = self._experiment.config.on_worker_failure, self._engine.members
        changes = self._experiment.faults.changes(step, members)
        killed = changes.killed
        stay = set(members) - {*killed, *changes.left}
        if killed:
            what = f"worker {_names(killed)} died before step {step}, as config.faults says"
            if policy == "stop":
                raise WorkerError(what)
            if not stay:
                raise WorkerError(f"{what}; nobody is left")
            self._notify(what)
        replaced = killed if policy == "replace" else ()
        new = sorted({*replaced, *changes.joined})
        self._away = (self._away | {*killed, *changes.left}) - set(new)
        if new or len(stay) < len(members):
            self._regroup(sorted({*stay, *new}), new)

    def _regroup(self, members: Sequence[int], new: Sequence[int] = ()) -> None:
        """Continue with `members`; the `new` ones start from the mean of the others."""
        try:
            self._experiment.topology_of(members)
        except UserError as error:
            raise WorkerError(
                f"there is no topology for the {len(members)} workers that are left: {error}"
            ) from None
        self._engine.regroup(members, new)
        self._move_clock()

    def state(self) -> dict[str, Any]:
        return {
            "members": list(self._engine.members),
            "away": sorted(self._away),
            "clock": self._clock.now.tolist(),
        }

    def restore(self, state: dict[str, Any], load: Callable[[], None]) -> None:
        """Continue with the workers of a `state`; `load` gives them their own state.

        If the run has more workers now, new ones join. If it has fewer, the last ones leave.
        Workers that were absent are still absent.
        """
        workers, before = self._experiment.config.workers, len(state["clock"])
        members = [worker for worker in state["members"] if worker < workers]
        members = members[: len(self._engine.members)]
        if list(self._engine.members) != members:
            self._engine.renumber(members)
        load()
        self._away = {worker for worker in state["away"] if worker < workers}
        self._clock.now[: min(before, workers)] = state["clock"][:workers]
        self._move_clock()
        if before != workers or len(members) < len(state["members"]):
            self._notify(f"{len(members)} of {len(state['members'])} workers continue")
        if before < workers:
            self._regroup([*members, *range(before, workers)], range(before, workers))
            self._notify(f"{workers - before} new workers start from their mean")
        elif len(members) < len(state["members"]):
            self._regroup(members)  # reset the state that depends on who takes part


def _names(workers: Sequence[int]) -> str:
    return " and ".join(str(worker) for worker in workers)
