"""The states of a run, and the decision when it saves a checkpoint."""

from collections.abc import Callable
from enum import IntEnum, auto

from decentral.config.schema import Config


class State(IntEnum):
    """The states of a run. A run only moves down this list, so a failure overrides a stop."""

    TRAINING = auto()
    STOPPED = auto()  # by a signal, the watcher or a callback
    DONE = auto()  # at its last step, or by early stopping
    FAILED = auto()  # by an error after which the workers can still save


class Lifecycle:
    """Tracks the state of a run that begins at `step`.

    Args:
        config: The config of the run.
        step: The number of steps that the run has taken before.
        is_resumable: The initial value of the attribute.

    Attributes:
        is_resumable: Whether the user relies on checkpoints, so that a finished run saves one too.
        state: The current state.
        make_error: In the state FAILED, builds the error to raise once the run has saved.
    """

    def __init__(self, config: Config, step: int, is_resumable: bool):
        self.state = State.TRAINING
        self.make_error: Callable[[], BaseException] | None = None
        self._config = config
        self.is_resumable = is_resumable
        self._saved_at: int | None = step
        self._savers = 0  # the number of workers that began to write that checkpoint

    @property
    def saves_after_worker_failure(self) -> bool:
        """Whether healthy workers save if a worker's failure ends the run.

        With `stop` and periodic checkpoints, a resume instead repeats the steps with all workers.
        """
        return self._config.on_worker_failure != "stop" or self._config.checkpoint.every is None

    def end(self, state: State) -> None:
        """End the run in `state`, unless it has reached a later state."""
        self.state = max(self.state, state)

    def fail(self, make_error: Callable[[], BaseException]) -> None:
        """End the run with an error. The first error is the one to report."""
        self.end(State.FAILED)
        self.make_error = self.make_error or make_error

    def needs_checkpoint(self, step: int, is_urgent: bool = False) -> bool:
        """Return whether the run must save a checkpoint now, after `step` steps.

        `is_urgent` asks for a checkpoint between the periodic ones.
        """
        if self.has_begun_checkpoint(step):
            return False
        if self.state is State.FAILED:
            return True
        if self.state is State.DONE or step == self._config.steps:
            return self.is_resumable
        every = self._config.checkpoint.every
        is_periodic = every is not None and step % every == 0
        return self.state is State.STOPPED or is_urgent or is_periodic

    def has_begun_checkpoint(self, step: int) -> bool:
        return self._saved_at == step

    def note_checkpoint(self, step: int, workers: int) -> None:
        """Note that this number of `workers` has begun to write the checkpoint of `step`."""
        self._saved_at, self._savers = step, workers

    def retries_checkpoint(self, step: int, workers: int) -> bool:
        """Return whether to repeat the failed checkpoint of `step`, and if so, make it due again.

        The remaining `workers` repeat it if another worker has failed while writing.
        """
        if retries := self.has_begun_checkpoint(step) and 0 < workers < self._savers:
            self._saved_at = None
        return retries
