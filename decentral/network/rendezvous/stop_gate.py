"""Lets all workers stop or pause at the same step, without any communication in ordinary steps.

1. The driver sends a request (processes/stop_requests.py).
2. The heartbeat thread of each process proposes the end of the step that is in progress. The
   process begins no later step until the driver has decided.
3. The driver decides on the maximum of the proposals, which no worker has passed.

Every exchange up to that step completes, so a resumed run equals an uninterrupted one. After a
pause, in which the run saves a checkpoint, the gate opens again.
"""

import threading

from decentral.utils.wall_clock import REAL_TIME, WallClock

POLL_S = 0.005


class StopGate:
    """Decides before each step whether this process may take it. Thread-safe.

    Attributes:
        request: The number of the driver's open request, or 0.
        proposal: The earliest step count at which this process can stop. None without a request.
        decision: The step count at which all workers stop. None until the driver has decided.
        ends_run: Whether the decision is a stop instead of a pause.
        begun: The number of steps that have begun.
        is_waiting: Whether the process waits for the driver's decision.
    """

    def __init__(self, clock: WallClock = REAL_TIME):
        self.request = 0
        self.proposal: int | None = None
        self.decision: int | None = None
        self.ends_run = False
        self.begun = 0
        self.is_waiting = False
        self._ended = 0  # the number of the last request that has ended
        self._clock = clock
        self._lock = threading.Lock()

    def follow(self, request: int, decision: int | None, ends_run: bool) -> None:
        """Adopt the driver's open `request`, which is 0 if there is none, and its `decision`."""
        with self._lock:
            if request <= self._ended:
                self._clear()
                return
            if request != self.request:
                self.request = request
                self.proposal = self.begun
            self.ends_run = ends_run
            self.decision = decision

    def reopen(self, ended: int) -> None:
        """Ignore the requests up to the number `ended` from now on."""
        with self._lock:
            self._ended = max(self._ended, ended)
            if self.request <= ended:
                self._clear()

    def stops_before(self, step: int) -> bool:
        """Return whether workers stop or pause before `step`. This may wait for the decision."""
        while True:
            with self._lock:
                is_held = self.proposal is not None and step >= self.proposal
                self.is_waiting = is_held and self.decision is None
                if not self.is_waiting:
                    if is_held and self._applies_to(step):
                        return True
                    self.begun = max(self.begun, step + 1)
                    return False
            self._clock.sleep(POLL_S)

    def _applies_to(self, step: int) -> bool:
        assert self.decision is not None
        # A worker that joins after a pause may not know yet that the pause has ended.
        return step >= self.decision if self.ends_run else step == self.decision

    def _clear(self) -> None:
        self.request = 0
        self.proposal = self.decision = None
