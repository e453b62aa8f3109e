"""Lets all workers stop at the same step, without any communication in ordinary steps.

1. The driver requests a stop.
2. The heartbeat thread of each process proposes the end of the step that is in progress. The
   process begins no later step until the driver has decided.
3. The driver decides on the maximum of the proposals, which no worker has passed.

Every exchange up to that step completes, so a resumed run equals an uninterrupted one.
"""

import threading

from decentral.network.wall_clock import REAL_TIME, WallClock

POLL_S = 0.005


class StopGate:
    """Decides before each step whether this process may take it. Thread-safe.

    Attributes:
        proposal: The earliest step count at which this process can stop. None before a request.
        decision: The step count at which all workers stop. None until the driver has decided.
        begun: The number of steps that have begun.
        is_waiting: Whether the process waits for the driver's decision.
    """

    def __init__(self, clock: WallClock = REAL_TIME):
        self.proposal: int | None = None
        self.decision: int | None = None
        self.begun = 0
        self.is_waiting = False
        self._clock = clock
        self._lock = threading.Lock()

    def request(self) -> None:
        """Set `proposal`, unless it is already set."""
        with self._lock:
            if self.proposal is None:
                self.proposal = self.begun

    def stops_before(self, step: int) -> bool:
        """Return whether the run stops before `step`. This may wait for the driver's decision."""
        with self._lock:
            if self.proposal is None or step < self.proposal:
                self.begun = max(self.begun, step + 1)
                return False
        self.is_waiting = True
        while self.decision is None:
            self._clock.sleep(POLL_S)
        self.is_waiting = False
        if step >= self.decision:
            return True
        self.begun = max(self.begun, step + 1)
        return False
