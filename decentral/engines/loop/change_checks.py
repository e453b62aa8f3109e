"""Decides at which records a run looks for changes that do not reach its workers."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext

from decentral.engines.checks.lost_changes import LostChanges
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.engine import RunEngine
from decentral.tasks import Stream


class ChangeChecks:
    """Checks the user's objects at records 1, 2, 4, 8 and so on, at a stop, and at the end.

    Checks raise RunError if the user's model or loss has changed.
    """

    def __init__(self, coordinator: RunCoordinator, engine: RunEngine, callbacks: Sequence[object]):
        experiment = engine.experiment
        config = experiment.config
        has_stream = config.engine == "sim" and isinstance(experiment.task.train, Stream)
        self.is_needed = (has_stream or bool(callbacks)) and config.task.is_own
        self._suspect = "a callback or the stream" if has_stream else "a callback"
        self._coordinator = coordinator
        self._records = 0
        self._data_edits = experiment.data_edits if config.engine == "sim" else None
        if self._data_edits is not None:
            self._data_edits.expect(callbacks)
        self._changes = None
        if self.is_needed:
            self._changes = LostChanges(experiment, coordinator.average_model, engine.changed_paths)

    def before_callbacks(self) -> None:
        """Begin a record. The last one is checked now, since its callbacks may change anything."""
        self._records += 1
        if self._coordinator.is_last_step:
            self._check()

    @contextmanager
    def in_callbacks(self) -> Iterator[None]:
        """Enclose the callbacks of a record."""
        with (
            nullcontext() if self._changes is None else self._changes.in_callbacks(),
            nullcontext() if self._data_edits is None else self._data_edits.watching(),
        ):
            yield

    def after_callbacks(self, stops: bool) -> None:
        """End a record, at which a callback has asked to stop if `stops`."""
        if (stops or self._records.bit_count() == 1) and not self._coordinator.is_last_step:
            self._check()

    def _check(self) -> None:
        if self._changes is not None:
            self._changes.check(self._suspect, self._coordinator.step)
