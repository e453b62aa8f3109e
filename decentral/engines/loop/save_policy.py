"""Decides when a run saves a checkpoint, and why.

saver.py asks this policy whenever the workers pause, and checkpoint_writer.py writes.
"""

from enum import Enum, auto

from decentral.engines.checkpoints.checkpoint_writer import CheckpointWriter
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.engine import RunEngine
from decentral.engines.loop.lifecycle import State
from decentral.records.checkpoint_timer import CheckpointTimer


class Reason(Enum):
    """Why a checkpoint is due."""

    FAILURE = auto()  # an error ends the run
    STOP = auto()  # a signal, the watcher or a callback has requested a stop
    FINISH = auto()  # the training is complete, and the user may want to extend it
    RISK = auto()  # a failure has begun to threaten the last worker
    PERIOD = auto()  # `checkpoint.every`, or its default
    DRAIN = auto()  # the shutdown of a machine has been announced
    RETRY = auto()  # an earlier checkpoint was postponed, or has failed

    @property
    def is_final(self) -> bool:
        """Whether no step follows, so that the checkpoint cannot be postponed."""
        return self in (Reason.FAILURE, Reason.STOP, Reason.FINISH)


class SavePolicy:
    """Decides whether the coordinator's current step needs a checkpoint.

    `is_resumable` means that the user relies on checkpoints, so that a finished run saves one too.

    Attributes:
        timer: Decides when a checkpoint is due by the clock.
    """

    def __init__(
        self,
        coordinator: RunCoordinator,
        engine: RunEngine,
        writer: CheckpointWriter,
        is_resumable: bool,
    ):
        self.timer = CheckpointTimer(coordinator.config.checkpoint)
        self._coordinator = coordinator
        self._engine = engine
        self._writer = writer
        self._is_resumable = is_resumable
        self._attempted_step = coordinator.step  # the initial step needs no checkpoint
        self._attempting_workers = 0
        self._was_attempt_final = True
        self._was_due = False  # whether any checkpoint has been due
        self._is_at_risk = False
        self._risk_step: int | None = None  # the step at which the latest risk began
        self._known_drains: frozenset[str] = frozenset()  # at the last checkpoint that was due

    def reason(self, state: State, wants_stop: bool) -> Reason | None:
        """Return why a run in `state` must save now, or None if no checkpoint is due."""
        coordinator = self._coordinator
        if coordinator.step == self._attempted_step and not self._repeats_attempt(state):
            return None
        if state is State.FAILED:
            return Reason.FAILURE
        if state is State.STOPPED or (state is State.TRAINING and wants_stop):
            return Reason.STOP
        if state is State.DONE or coordinator.is_last_step:
            return Reason.FINISH if self._needs_last_checkpoint or self._was_due else None
        if coordinator.step == self._risk_step:
            return Reason.RISK
        if coordinator.progress.has_periodic_checkpoint(coordinator.step):
            return Reason.PERIOD
        if self._has_new_drain:
            return Reason.DRAIN
        if self.timer.is_due:
            return Reason.PERIOD
        if self._writer.is_postponed or self._retries_failed_upload:
            return Reason.RETRY
        return None

    def wants_pause(self) -> bool:
        """Return whether a checkpoint is too urgent to wait for the end of the current segment."""
        return self._has_new_drain or self.timer.is_overdue

    def is_automatic(self, reason: Reason) -> bool:
        """Return whether a checkpoint is one that the user has not asked for."""
        if reason is Reason.FINISH:
            return not self._needs_last_checkpoint
        is_periodic = self._coordinator.config.checkpoint.is_periodic
        return reason in (Reason.PERIOD, Reason.DRAIN) and not is_periodic

    def note_due(self) -> None:
        """Note that a checkpoint has been due at this step, even if it cannot begin."""
        self._was_due = True
        self.timer.restart()
        self._known_drains = self._engine.draining_nodes

    def observe_risk(self) -> None:
        """Note whether a failure has begun to threaten the last worker at this step."""
        if self._engine.is_at_risk and not self._is_at_risk:
            self._risk_step = self._coordinator.step
        self._is_at_risk = self._engine.is_at_risk

    def note_attempt(self, reason: Reason) -> None:
        """Note that the current workers are about to write the checkpoint of this step."""
        self._attempted_step = self._coordinator.step
        self._attempting_workers = len(self._engine.members)
        self._was_attempt_final = reason.is_final

    @property
    def _has_new_drain(self) -> bool:
        return self._engine.draining_nodes != self._known_drains

    def _repeats_attempt(self, state: State) -> bool:
        """Return whether a run that ends repeats the failed checkpoint of its current step."""
        if state is State.TRAINING or self._writer.has_checkpoint(self._attempted_step):
            return False
        workers = len(self._engine.members)
        has_lost_worker = workers < self._attempting_workers
        # An attempt before a long evaluation may have failed minutes ago.
        return workers > 0 and (has_lost_worker or not self._was_attempt_final)

    @property
    def _needs_last_checkpoint(self) -> bool:
        """Whether a finished run saves its last step, however short the run was."""
        # A checkpoint that was saved because of a risk must not remain the newest one.
        had_risk = self._risk_step is not None
        return self._is_resumable or had_risk

    @property
    def _retries_failed_upload(self) -> bool:
        # Retry only once, because a full disk would pause the workers again and again.
        writer = self._writer
        return writer.is_external and writer.consecutive_failures == 1 and not writer.is_writing
