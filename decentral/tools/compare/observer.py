"""The interface through which a sweep reports its progress."""

from decentral.tools.compare.spec import Point


class Observer:
    """Receives progress updates from a sweep. The methods of this base class do nothing."""

    def begin(self, points: int, done: int) -> None:
        """Handle the start of a sweep with `points` runs, of which `done` finished earlier."""

    def advance(self, done: int, running: int, failed: int, left_s: float | None) -> None:
        """Handle a progress update.

        Args:
            done: Number of runs that have finished successfully.
            running: Number of runs in progress.
            failed: Number of runs that have failed.
            left_s: Estimated remaining time in seconds, or None if unknown.
        """

    def failure(self, point: Point, error: str) -> None:
        """Handle the failure of the run `point`. The sweep continues with the other runs."""

    def end(self) -> None:
        """Handle the end of the sweep, after which no more runs start."""
