"""Decides at which records a run looks for changes that do not reach its workers."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from decentral.engines.checks.lost_changes import LostChanges, has_stream_beside_copies
from decentral.engines.coordinator.coordinator import Coordinator
from decentral.engines.engine import Engine
from decentral.engines.loop.threads import exclusive_generators
from decentral.tasks import Stream


class ChangeChecks:
    """Checks the user's objects at records 1, 2, 4, 8 and so on, at a stop, and at the end.

    Checks raise RunError if the user's model or loss has changed.
    """

    def __init__(self, coordinator: Coordinator, engine: Engine, has_callbacks: bool):
        experiment = engine.experiment
        task, config = experiment.task, experiment.config
        is_simulated = config.engine == "sim"
        watches_stream = is_simulated and has_stream_beside_copies(experiment)
        self.is_needed = watches_stream or (has_callbacks and ":" in config.task.name)
        self._suspect = "a callback or the stream" if watches_stream else "a callback"
        self._coordinator = coordinator
        self._records = 0
        # A stream may change a loss that is not copied.
        has_stream = isinstance(task.train, Stream) and not watches_stream
        self._steps_may_change = is_simulated and has_stream
        self._data_edits = experiment.data_edits if is_simulated else None
        self._changes = None
        if self.is_needed:
            with exclusive_generators():
                self._changes = LostChanges(
                    experiment, coordinator.average_model, engine.initial_loss
                )

    def before_callbacks(self) -> None:
        """Begin a record. The last one is checked now, since its callbacks may change anything."""
        self._records += 1
        if not self._steps_may_change:
            if self._coordinator.is_last_step:
                self._check()
        elif self._is_due and self._changes is not None:
            with exclusive_generators():
                self._changes.accept()

    @contextmanager
    def in_callbacks(self) -> Iterator[None]:
        """Enclose the callbacks of a record."""
        with (
            nullcontext() if self._changes is None else self._changes.in_callbacks(),
            nullcontext() if self._data_edits is None else self._data_edits.in_callbacks(),
        ):
            yield

    def after_callbacks(self, stops: bool) -> None:
        """End a record, at which a callback has asked to stop if `stops`."""
        is_paused = stops and not (self._steps_may_change or self._coordinator.is_last_step)
        if self._is_due or is_paused:
            self._check()

    @property
    def _is_due(self) -> bool:
        return self._records.bit_count() == 1 and not self._coordinator.is_last_step

    def _check(self) -> None:
        if self._changes is not None:
            with exclusive_generators():
                self._changes.check(self._suspect, self._coordinator.step)
