"""The interface of the two engines: simulator/engine.py and cluster/engine.py."""

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import numpy as np
from torch import Tensor

from decentral.records.storage import Storage, Written
from decentral.sites.stacked import SiteReplicas
from decentral.training.segment import Report, Segment


class Engine(Protocol):
    """Holds the workers of a run until `close`. Arrays in reports have one entry for each member.

    If workers fail during a call, the others finish it, and `members` has changed. WorkerError
    is raised, with worker and step, if a worker's code fails, or if too few workers are left.
    """

    ahead_s: float = 0.0  # seconds of work that `run` wants to have announced in `ahead`

    @property
    def failures(self) -> list[dict[str, Any]]:
        """What has happened to workers, and how long it took until the others went on."""
        return []

    @property
    def absent(self) -> dict[str, int]:
        """Columns of a record: how many workers failed so far, and how many will yet join."""
        return {}

    @property
    def sites(self) -> SiteReplicas | None:
        """The simulated sites, if workers exchange through a bucket."""
        return None

    @property
    def members(self) -> tuple[int, ...]:
        """The numbers of the workers that are running, sorted."""
        ...

    def bytes_sent(self) -> int:
        """The bytes that the workers have counted so far, as a report has them."""
        ...

    def step_seconds(self) -> np.ndarray:
        """Measured seconds of a local step of each worker, [n]. Changes no state."""
        ...

    def run(self, segment: Segment, ahead: Sequence[Segment] = ()) -> Report:
        """Run a segment on all workers and wait for it.

        ahead: the segments that the next calls will ask for, with no other call that needs the
        workers' state in between. An engine may begin them at once.
        """
        ...

    def regroup(self, members: Sequence[int], new: Sequence[int] = ()) -> None:
        """Continue with these `members`, sorted, over their topology. All others leave.

        new: the members that start from the mean of the others. This may be a worker that was there
        before, if it lost its state. At least one member is not new.
        """

    def renumber(self, members: Sequence[int]) -> None:
        """Give the workers these numbers, sorted, before the first step. There are not more numbers
        than workers, and all workers are in their initial state."""

    def replacements(self, absent: Sequence[int]) -> list[int]:
        """Those of the `absent` workers that have been started and can join in `regroup`, sorted.
        Begins to start the others if there is room for them, and returns at once."""
        return []

    def evaluate(self) -> tuple[dict[str, float], dict[str, list[float]]]:
        """The `averaged_metrics` of the averaged model, and the `own_metrics` of the members."""
        ...

    def diagnose(self, step: int) -> dict[str, float]:
        """The diagnostics of the averaged model that the config asks for, by column name. `step`
        steps are finished."""
        ...

    def average_model(self) -> dict[str, Tensor]:
        """The state_dict of the averaged model, on the CPU."""
        ...

    def check_storage(self, storage: Storage) -> None:
        """Raise UserError if a worker cannot read what the driver writes to this storage."""

    def save(self, storage: Storage, folder: str) -> None:
        """Copy the workers' state and begin to write it to files in `folder`. The workers are at
        the same step, and may train on meanwhile. Wait for `saved` before the next `save`."""

    def saved(self, wait: bool) -> list[Written] | None:
        """The files of the last `save`, or None if they are not finished and `wait` is false.
        Raises StorageError if one could not be written."""

    def load(self, storage: Storage, folder: str, files: Mapping[str, Written]) -> None:
        """Continue from the files that `save` wrote. Raises StorageError if a file is missing,
        damaged, or from another run. Then another `load` must follow."""

    def close(self) -> None:
        """Stop all that the engine has started. May be called twice."""
