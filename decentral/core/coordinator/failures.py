"""The worker failures of a run, as summary.json lists them."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Failure:
    """A failure from which the run has recovered. The names of the fields are stored in files.

    Attributes:
        step: The step from which the remaining workers continued.
        lost: The sorted numbers of the failed workers. Empty if only a connection failed.
        what: The description for the user.
        left: The number of remaining workers.
        recovery_s: The time from the detection until the workers had reconnected.
    """

    step: int
    lost: list[int]
    what: str
    left: int
    recovery_s: float
