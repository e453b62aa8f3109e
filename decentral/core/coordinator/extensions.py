"""The parts of a coordinator that a run may replace. These base classes do the minimum.

engines/coordinator/ has their subclasses: for epochs, for simulated time, and for the throughput.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from decentral.core.coordinator.columns import Record
from decentral.core.segment import Plan, Report, Segment
from decentral.core.topology import Topology


class StepCount:
    """Decides when a run ends, and when it pauses for an evaluation or a checkpoint.

    This class ends it after `steps` steps, and never pauses. Each `step` argument is a number of
    finished steps.
    """

    def __init__(self, steps: int):
        self._steps = steps

    @property
    def plan(self) -> Plan | None:
        """The plan that the schedule and the end follow, or None if they count steps."""

    def position(self, step: int) -> int:
        """Return how many of the planned steps are finished at the current or a later `step`."""
        return step

    def step_at(self, position: int) -> int:
        """Return the first step that reaches `position`."""
        return position

    @property
    def last_step(self) -> int:
        """The step at which the run ends."""
        return self.step_at(self._steps)

    def is_finished(self, step: int) -> bool:
        """Return whether the run has reached its end."""
        return self.position(step) >= self._steps

    def next_evaluation(self, step: int) -> int:
        """Return the first step after `step` with an evaluation, at the latest the last step."""
        return self.last_step

    def next_checkpoint(self, step: int) -> int:
        """Return the first step after `step` with a periodic checkpoint, or else the last step."""
        return self.last_step

    def has_periodic_evaluation(self, step: int) -> bool:
        """Return whether the current or an earlier `step` ends an interval between evaluations."""
        return False

    def passes(self, batches: int) -> float | None:
        """Return the passes over the data before each worker's batch `batches`, if known."""

    def advance(self, step: int, workers: int) -> None:
        """Note that a segment has ended at `step`, with this number of `workers`."""

    def state(self) -> dict[str, Any]:
        """Return a JSON-serializable state for `restore`."""
        return {}

    def restore(self, state: Mapping[str, Any], step: int) -> None:
        """Continue at `step` from the result of `state`."""


class RunClock:
    """The simulated time of a run with this number of `workers`. In this class, it stays 0.

    Attributes:
        has_rounds: Whether all workers communicate in the same steps.
    """

    has_rounds = True

    def __init__(self, workers: int):
        self._workers = workers

    @property
    def time_s(self) -> float:
        """The time of the worker that finishes last."""
        return 0.0

    def prepare(self, segment: Segment) -> Segment:
        """Return `segment` with whatever depends on the workers' speeds."""
        return segment

    def advance(self, segment: Segment, report: Report) -> None:
        """Add the time of the events in `report`."""

    def regroup(self, members: Sequence[int], topology: Topology | None) -> None:
        """Continue with the workers `members`, which `topology` connects."""

    def columns(self) -> Record:
        """Return further columns for a record."""
        return {}

    def state(self) -> dict[str, Any]:
        """Return entries for the coordinator's state. "clock" has the time of each worker."""
        return {"clock": [0.0] * self._workers}

    def restore(self, state: dict[str, Any]) -> None:
        """Load the entries of `state`, except for the links. The workers may have changed."""

    def restore_links(self, state: dict[str, Any]) -> None:
        """Load the links in `state`, if the same workers continue."""


class Monitor:
    """Adds columns to the records. This class adds none."""

    def observe(self, segment: Segment, report: Report, members: tuple[int, ...]) -> None:
        """Add the steps of `segment` that `report` covers, which the workers `members` took."""

    def columns(self, report: Report, record: Record) -> Record:
        """Return the columns to add to `record` or to replace in it, and begin a new interval."""
        return {}

    def state(self) -> list[float]:
        """Return a JSON-serializable state for `restore`."""
        return []

    def restore(self, state: list[float], now_s: dict[str, float]) -> None:
        """Continue from `state`. `now_s` has the current `time_s` and `sim_time_s`."""
