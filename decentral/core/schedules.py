"""Averaging schedules, which decide at which steps all workers, or groups of workers, average.

Between two global averages a worker trains alone (local SGD) or averages with its neighbours
(gossip). The coordinator owns the schedule: it calls `next_average`, runs the steps up to the
result, and reports the loss and the learning rate with `observe`.
"""

from decentral.utils.numbers import PositiveInt


class Schedule:
    """Base class of schedules of global averages. By itself it never averages or measures.

    Attributes:
        state: Everything that a checkpoint must store, as plain numbers.
    """

    groups: int | None = None  # number of groups of workers
    group_period: int | None = None  # steps between two averages within each group
    averages = True  # whether there are global averages at all
    needs_loss = False  # whether `observe` uses the loss
    needs_plain_average = False  # whether `watch` must see the effect of averaging alone
    uses_lr = False  # whether the steps of global averages depend on the learning rate
    follows_lr = False  # whether the length of the next period is computed from the learning rate
    peak = 0  # the first step with the highest learning rate, if known in advance
    seed = 0  # the seed of the run

    def __init__(self) -> None:
        self.state: dict[str, float] = {}

    @property
    def period(self) -> int | None:
        """The current period H, or None if global averages are not periodic or never happen."""
        return None

    def next_average(self, step: int) -> int | None:
        """Return the first step >= `step` that ends in a global average, or None.

        By default these are the steps k with (k + 1) mod H = 0, counted from 0.
        """
        return None if self.period is None else step + (-(step + 1)) % self.period

    def observe(self, step: int, loss: float, lr: float) -> None:
        """Update the schedule after a global average.

        Args:
            step: The step that ended in the average, or -1 for the call before the first step.
            loss: The workers' mean training loss since the previous global average.
            lr: The learning rate of the next step.
        """

    def next_watch(self, step: int) -> int | None:
        """Return the first step >= `step` at which to measure the consensus distance, or None.

        The caller passes the measurement to `watch`.
        """
        return None

    def watch(self, step: int, consensus_distance: float, gradient_norm: float, lr: float) -> None:
        """Update the schedule with the measurements of a step that `next_watch` requested.

        Args:
            step: The step that was measured.
            consensus_distance: An estimate of the consensus distance before the step's gossip.
            gradient_norm: The root mean square of the workers' gradient norms.
            lr: The learning rate of the step.
        """


class Never(Schedule):
    """No global averages."""

    averages = False


class Every(Schedule):
    """A global average every `period` steps."""

    def __init__(self, period: PositiveInt):
        super().__init__()
        self._period = period

    @property
    def period(self) -> int:
        return self._period
