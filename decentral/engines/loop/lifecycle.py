"""The states of a run. save_policy.py decides what the run saves in each."""

from collections.abc import Callable
from enum import IntEnum, auto


class State(IntEnum):
    """The states of a run. A run only moves down this list, so a failure overrides a stop."""

    TRAINING = auto()
    STOPPED = auto()  # by a signal, the watcher or a callback
    DONE = auto()  # at its last step, or by early stopping
    FAILED = auto()  # by an error after which the workers can still save


class Lifecycle:
    """Tracks the state of a run.

    Attributes:
        state: The current state.
        make_error: In the state FAILED, builds the error to raise once the run has saved.
    """

    def __init__(self) -> None:
        self.state = State.TRAINING
        self.make_error: Callable[[], BaseException] | None = None

    def end(self, state: State) -> None:
        """End the run in `state`, unless it has reached a later state."""
        self.state = max(self.state, state)

    def fail(self, make_error: Callable[[], BaseException]) -> None:
        """End the run with an error. The first error is the one to report."""
        self.end(State.FAILED)
        self.make_error = self.make_error or make_error
