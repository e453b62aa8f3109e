"""How long steps take, and how often this worker trains, so that the others do not wait for it."""

import logging
import math
from collections.abc import Mapping

import torch

from decentral.network.comm import PendingMean
from decentral.network.peer import PeerComm
from decentral.network.wall_clock import REAL_TIME, WallClock
from decentral.training.pace import pace_of
from decentral.wrapper.core.replica_groups import ReplicaGroups

log = logging.getLogger(__name__)


class StepTimer:
    """Times the steps of the user's loop, with all that the loop does between them.

    Says once if the worker waits, although it may train on for `delay` steps while an exchange is
    in flight.
    """

    def __init__(self, delay: int, clock: WallClock = REAL_TIME):
        self._delay, self._has_warned = delay, False
        self._clock, self._ended = clock, clock.now()

    def end_step(self, waited_s: float) -> float:
        """Seconds since the step before, without those that the worker `waited_s` for others."""
        now = self._clock.now()
        step_s, self._ended = now - self._ended - waited_s, now
        if self._delay and not self._has_warned and waited_s > 0.25 * step_s:
            self._has_warned = True
            log.warning(
                "This worker waited %.0f ms for the others: an exchange takes longer than delay=%d"
                " allows. With delay=%d it would train on. Fewer bits or a longer period help too.",
                waited_s * 1e3,
                self._delay,
                self._delay + math.ceil(waited_s / step_s),
            )
        return step_s


class MeasuredPace:
    """The share of steps in which this worker trains: see training/pace.py.

    own: 1 until all workers have told each other how long their steps take.
    """

    def __init__(self, comm: PeerComm, replica_groups: ReplicaGroups, device: torch.device):
        self.own = 1.0
        self._comm, self._replica_groups = comm, replica_groups
        self._seconds, self._steps = 0.0, 0  # since the workers last told each other
        self._step_s = torch.zeros(1, device=device)
        self._times: PendingMean | None = None  # of all workers, in flight
        self._has_told = False  # whether the others have got `_step_s`

    def add(self, seconds: float) -> None:
        """This worker needed so long for a step, without waiting for others."""
        self._seconds, self._steps = self._seconds + seconds, self._steps + 1

    def share(self, step: int) -> None:
        """Tell the others this worker's time, and take over what they told last time.

        So nobody waits for an answer. All workers must call this after the same step.
        """
        if self._times is None and self._has_told:  # lost with a checkpoint
            self._tell(step)
        if self._times is not None:
            times = self._replica_groups.share(self._times()).cpu().numpy() * self._comm.n
            self.own = pace_of(times)[self._comm.rank]
        if self._steps:  # a very slow worker may have skipped all steps
            self._step_s.fill_(self._seconds / self._steps)
            self._replica_groups.mean(self._step_s)
        self._tell(step)
        self._seconds, self._steps = 0.0, 0

    def _tell(self, step: int) -> None:
        times = self._step_s.new_zeros(self._comm.n)
        times[self._comm.rank] = self._step_s[0]
        self._times = self._comm.start_mean(times, step, counted=False)
        self._has_told = True

    def numbers(self) -> dict[str, float]:
        """All that a checkpoint needs."""
        return {
            "pace": self.own,
            "pace_seconds": self._seconds,
            "pace_steps": self._steps,
            "pace_step_s": float(self._step_s),
            "pace_has_told": int(self._has_told),
        }

    def load(self, numbers: Mapping[str, float], is_own: bool) -> None:
        """Go on from `numbers`, if they have a pace. is_own: whether this worker has saved them."""
        if "pace" not in numbers:
            return
        if self._times is not None:
            self._times()
        self._times, self._has_told = None, bool(numbers["pace_has_told"])
        self._step_s.fill_(numbers["pace_step_s"])
        self.own, self._seconds, self._steps = 1.0, 0.0, 0
        if is_own:
            self.own, self._seconds = numbers["pace"], numbers["pace_seconds"]
            self._steps = int(numbers["pace_steps"])
