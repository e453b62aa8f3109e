"""`Engine`, the interface through which the coordinator trains the workers."""

from collections.abc import Sequence
from typing import Protocol

from decentral.core.coordinator.failures import Failure
from decentral.core.segment import Report, Segment


class Engine(Protocol):
    """Owns the workers of a run. Arrays in reports have one entry per member.

    If workers fail during a call, the remaining workers complete it and `members` changes. A
    WorkerError that names the worker and step is raised if a worker's code fails, or if too few
    workers are left. Only `members`, `train` and `bytes_sent` are required.
    """

    ahead_s: float = 0.0  # seconds of future work that `train` should be given in `ahead`

    @property
    def members(self) -> tuple[int, ...]:
        """The sorted ids of the running workers."""
        ...

    @property
    def failures(self) -> list[Failure]:
        """The worker failures so far, each with the time that the other workers took to recover."""
        return []

    @property
    def absent(self) -> dict[str, int]:
        """The metrics `workers_lost` (failed so far) and `workers_waiting` (yet to join)."""
        return {}

    @property
    def stop_reason(self) -> str | None:
        """The failure because of which the run must end, after `defer_stops`; otherwise None."""

    @property
    def is_ahead(self) -> bool:
        """Whether the workers have run segments from `ahead` that `train` has not reported yet."""
        return False

    def train(self, segment: Segment, ahead: Sequence[Segment] = ()) -> Report:
        """Run a range of steps on all workers, wait for it to finish, and return its report.

        Args:
            segment: The range of steps to run.
            ahead: The ranges that the next calls will run. The engine may start them early, because
                the caller does not access the workers' state in between.
        """
        ...

    def bytes_sent(self) -> int:
        """Return the total bytes that the workers have sent so far, as in `Report.bytes_sent`."""
        ...

    def defer_stops(self) -> None:
        """Let healthy workers finish a call despite a fatal failure, so that they can save."""

    def regroup(self, members: Sequence[int], new: Sequence[int] = ()) -> None:
        """Continue with only the workers in `members`, on the topology for these workers.

        Args:
            members: Sorted worker ids. All other workers leave.
            new: The members that start from the mean of the other members. This may include an
                existing worker that lost its state. At least one member must not be new.
        """

    def renumber(self, members: Sequence[int]) -> None:
        """Give the workers the ids in `members`, to match a checkpoint that will be loaded.

        Call this before the first step. `members` is sorted, and has at most one id per worker.
        """

    def replacements(self, absent: Sequence[int]) -> list[int]:
        """Return the sorted `absent` workers that have started and can join through `regroup`.

        This also starts the remaining absent workers if resources allow, without waiting for them.
        """
        return []

    def not_finite_tensors(self) -> dict[int, set[str]]:
        """Return the names of each worker's untrained tensors that contain a NaN or an infinity."""
        return {}
