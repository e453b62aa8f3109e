"""The driver's side of rendezvous/stop_gate.py: stops or pauses all workers at the same step."""

from collections.abc import Iterable

import torch.distributed as dist

from decentral.network.rendezvous import heartbeat


class StopRequests:
    """Sends numbered requests to the gates of all processes. One request is open at a time.

    Attributes:
        ended: The number of the last request that has ended.
    """

    def __init__(self, store: dist.Store):
        self.ended = 0
        self._store = store
        self._send(heartbeat.Command())

    @property
    def is_stopping(self) -> bool:
        """Whether `stop` has been called."""
        return self._command.is_stopping

    @property
    def is_open(self) -> bool:
        """Whether a stop or a pause has been requested, and has not ended."""
        return self._command.request > 0

    @property
    def is_decided(self) -> bool:
        """Whether the step of the open request has been chosen."""
        return self._command.step is not None

    def pause(self) -> None:
        """Ask the workers to pause after their current steps."""
        if not self.is_open:
            self._send(self._command._replace(request=self.ended + 1))

    def stop(self) -> None:
        """Ask the workers to stop after their current steps, or after a pause that is decided."""
        if not self.is_stopping:
            self._send(self._command._replace(request=self.ended + 1, is_stopping=True))

    def decide(self, processes: Iterable[str], earliest: int) -> None:
        """Choose the step of the open request, from `earliest` on.

        This does nothing until each of the `processes` has proposed a step, so call it repeatedly.
        """
        if not self.is_open or self.is_decided:
            return
        step = earliest
        for name in processes:
            status = heartbeat.read_status(self._store, name)
            if status.request != self._command.request or status.proposal is None:
                return
            step = max(step, status.proposal)
        self._send(self._command._replace(step=step, ends_run=self.is_stopping))

    def end_pause(self) -> None:
        """End the open request if it is a pause. No worker may still wait for its decision."""
        if not self.is_open or self._command.ends_run:
            return
        self.ended = self._command.request
        request = self.ended + 1 if self.is_stopping else 0
        self._send(heartbeat.Command(request, is_stopping=self.is_stopping))

    def close(self) -> None:
        """Tell the processes that the store is about to close, and release it."""
        self._send(heartbeat.Command(is_closing=True))
        del self._store

    def _send(self, command: heartbeat.Command) -> None:
        self._command = command
        heartbeat.send_command(self._store, command)
