"""Measures step times, and lets slow workers skip steps so that the others need not wait."""

import math
from collections.abc import Mapping

import torch

from decentral.core.comm import PendingMean
from decentral.core.pace import pace_of
from decentral.network.peer import PeerComm
from decentral.utils.messages import warn
from decentral.utils.wall_clock import REAL_TIME, WallClock
from decentral.wrapper.core.replica_groups import ReplicaGroups


class StepTimer:
    """Times the steps of the user's loop, including everything that the loop does between them.

    Warns once if the worker waits for an exchange that was meant to overlap with `delay` steps.
    """

    def __init__(self, delay: int, clock: WallClock = REAL_TIME):
        self._delay = delay
        self._has_warned = False
        self._clock = clock
        self._ended = clock.now()

    def end_step(self, waited_s: float) -> float:
        """Return the seconds since the previous step ended, minus the waiting time `waited_s`."""
        now = self._clock.now()
        step_s = now - self._ended - waited_s
        self._ended = now
        if self._delay and not self._has_warned and waited_s > 0.25 * step_s:
            self._has_warned = True
            warn(
                "This worker waited %.0f ms for the others: an exchange takes longer than delay=%d"
                " allows. With delay=%d it would not wait. Fewer bits or a longer period help too.",
                waited_s * 1e3,
                self._delay,
                self._delay + math.ceil(waited_s / step_s),
            )
        return step_s


class MeasuredPace:
    """Determines the fraction of steps in which this worker trains. See core/pace.py.

    Attributes:
        fraction: That fraction. It is 1 until the workers have exchanged their step times.
    """

    def __init__(self, comm: PeerComm, replica_groups: ReplicaGroups, device: torch.device):
        self.fraction = 1.0
        self._comm = comm
        self._replica_groups = replica_groups
        # Total duration and number of the steps since the last call of `share`.
        self._seconds = 0.0
        self._steps = 0
        self._step_s = torch.zeros(1, device=device)
        self._times: PendingMean | None = None  # the exchange of step times that is in flight
        self._has_sent = False  # whether `_step_s` has been sent to the other workers

    def add(self, seconds: float) -> None:
        """Record the duration of one step, excluding time spent waiting for other workers."""
        self._seconds += seconds
        self._steps += 1

    def share(self, step: int) -> None:
        """Update the fraction of steps in which this worker trains, and send its latest step time.

        The update uses the step times that the workers sent in the previous call, to avoid waiting.
        All workers must call this after the same step.
        """
        if self._times is None and self._has_sent:  # checkpoints omit the exchange in flight
            self._start_exchange(step)
        if self._times is not None:
            times = self._replica_groups.share(self._times()).cpu().numpy() * self._comm.n
            self.fraction = pace_of(times)[self._comm.rank]
        if self._steps:  # a very slow worker may have skipped all steps
            self._step_s.fill_(self._seconds / self._steps)
            self._replica_groups.mean(self._step_s)
        self._start_exchange(step)
        self._seconds, self._steps = 0.0, 0

    def _start_exchange(self, step: int) -> None:
        """Start an asynchronous all-reduce that gives every worker all workers' step times."""
        times = self._step_s.new_zeros(self._comm.n)
        times[self._comm.rank] = self._step_s[0]
        self._times = self._comm.start_mean(times, step, counted=False)
        self._has_sent = True

    def numbers(self) -> dict[str, float]:
        """Return the state to store in a checkpoint."""
        return {
            "pace": self.fraction,
            "pace_seconds": self._seconds,
            "pace_steps": self._steps,
            "pace_step_s": float(self._step_s),
            "pace_has_told": int(self._has_sent),
        }

    def load(self, numbers: Mapping[str, float], is_own: bool) -> None:
        """Restore the measured step times, and the fraction of steps in which this worker trains.

        Args:
            numbers: Values from a checkpoint. Nothing is restored unless they include the result of
                `self.numbers()`.
            is_own: Whether this worker saved them. If not, the fraction is reset to 1.
        """
        if "pace" not in numbers:
            return
        if self._times is not None:
            self._times()
        self._times = None
        self._has_sent = bool(numbers["pace_has_told"])
        self._step_s.fill_(numbers["pace_step_s"])
        self.fraction = 1.0
        self._seconds, self._steps = 0.0, 0
        if is_own:
            self.fraction = numbers["pace"]
            self._seconds = numbers["pace_seconds"]
            self._steps = int(numbers["pace_steps"])
