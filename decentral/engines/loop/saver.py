"""Saves the checkpoints that save_policy.py asks for, whenever training_loop.py pauses."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from decentral.engines.checkpoints.checkpoint_writer import CheckpointWriter
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.engine import RunEngine
from decentral.engines.loop.lifecycle import State
from decentral.engines.loop.output import Output
from decentral.engines.loop.save_policy import Reason, SavePolicy


class Saver:
    """Begins the checkpoints of a run with a directory, and waits for them where necessary.

    `wants_stop` returns whether a stop has been requested.

    Attributes:
        policy: Decides when a checkpoint is due.
    """

    def __init__(
        self,
        coordinator: RunCoordinator,
        engine: RunEngine,
        output: Output,
        wants_stop: Callable[[], bool],
    ):
        assert output.checkpoints is not None, "the run has a directory"
        self._coordinator = coordinator
        self._engine = engine
        self._output = output
        self._writer: CheckpointWriter = output.checkpoints
        self._wants_stop = wants_stop
        self.policy = SavePolicy(coordinator, engine, self._writer, output.is_resumable)
        self._has_evaluated = coordinator.step == 0 and coordinator.evaluates

    def between_steps(self) -> None:
        """Begin a checkpoint if one is due. Training continues during its upload."""
        self.policy.observe_risk()
        if self._begin_if_due(State.TRAINING) is Reason.RISK:
            with self._pausing():
                self._writer.finish_soon()

    def before_evaluation(self) -> None:
        """Save a checkpoint if one is due, because an evaluation may fail or take minutes."""
        self._begin_if_due(State.TRAINING)
        # An evaluation that has not yet succeeded may kill the processes that write the files.
        is_risky = not self._has_evaluated
        self._has_evaluated |= self._coordinator.evaluates
        with self._pausing():
            if self._coordinator.is_last_step or self._wants_stop():
                self._writer.finish()
            elif is_risky and self._writer.is_external:  # the storage may be down
                self._writer.finish_soon()
            elif is_risky:
                self._writer.finish()
            else:
                self._writer.poll()

    def at_end(self, state: State) -> None:
        """Write the last checkpoint of a run that ends in `state`, and wait for its upload."""
        self._begin_if_due(state)
        self.finish()
        while self._begin_if_due(state) is not None:  # the policy repeats a failed attempt
            self.finish()

    def poll(self) -> None:
        """Advance the current upload without waiting."""
        if self._writer.is_writing:
            with self._pausing():
                self._writer.poll()

    def finish(self) -> None:
        """Wait until the current upload has ended."""
        with self._pausing():
            self._writer.finish()

    @contextmanager
    def _pausing(self) -> Iterator[None]:
        """Count the time within the context as a pause for the latest checkpoint."""
        with self._coordinator.times.counting("checkpoints"), self.policy.timer.pausing():
            yield

    def _begin_if_due(self, state: State) -> Reason | None:
        """Begin or postpone the checkpoint that is due in `state`, if any. Return its reason."""
        reason = self.policy.reason(state, self._wants_stop())
        if reason is None:
            return None
        if reason is not Reason.RETRY:
            self.policy.note_due()
        is_automatic = self.policy.is_automatic(reason)
        with self._pausing():
            self._writer.poll()
            if reason in (Reason.STOP, Reason.DRAIN):  # processes may be killed in 30 s
                self._writer.finish_soon()
                self._begin(reason, is_prepared=False)
            elif is_automatic and self._writer.is_writing and not reason.is_final:
                return None  # training does not wait for the previous upload
            elif reason.is_final or not self._writer.is_external:
                self._writer.wait_for_upload(self._wants_stop)
                self._begin(reason, is_prepared=False)
            else:
                self._begin_or_postpone(reason)
        return reason

    def _begin_or_postpone(self, reason: Reason) -> None:
        """Begin a checkpoint unless the storage is down. Training waits only once per outage."""
        is_outage_known = reason is Reason.RETRY or self._writer.is_postponed
        is_automatic = self.policy.is_automatic(reason)
        obstacle = self._writer.prepare(
            self._wants_stop, wait=not is_outage_known, is_automatic=is_automatic
        )
        if obstacle is None:
            self._begin(reason, is_prepared=True)
        elif self._wants_stop():  # the request has ended the wait, and this checkpoint is the last
            self._begin(Reason.STOP, is_prepared=False)
        elif reason is not Reason.RETRY:
            self._writer.postpone(self._coordinator.step, obstacle, is_automatic)

    def _begin(self, reason: Reason, is_prepared: bool) -> None:
        self.policy.note_attempt(reason)
        is_automatic = self.policy.is_automatic(reason)
        self._output.save_checkpoint(self._coordinator, self._engine, is_prepared, is_automatic)
