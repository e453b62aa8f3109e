"""`DataOrder`, from which each worker's batches follow after workers have left or joined."""

from collections.abc import Sequence
from typing import Any, NamedTuple

UNCHANGED = -1


class DataOrder(NamedTuple):
    """The changes of the workers so far, reduced to what determines their next batches.

    Attributes:
        members: The workers that read, sorted.
        split: The number of shards with which the run began.
        since: The index of the first batch that each of these members reads.
        drawn: The number of batches that all workers together have read before that.
        first_change: The index of the batch at which the workers first changed, or UNCHANGED.
    """

    members: tuple[int, ...]
    split: int
    since: int = 0
    drawn: int = 0
    first_change: int = UNCHANGED

    @property
    def has_changed(self) -> bool:
        return self.first_change != UNCHANGED

    def drawn_before(self, batch: int) -> int:
        """Return the number of batches that all workers read before their batch `batch`."""
        return self.drawn + (batch - self.since) * len(self.members)

    def changed(self, batch: int, members: Sequence[int]) -> DataOrder:
        """Return the order in which `members` read, starting at their batch `batch`."""
        if tuple(members) == self.members:
            return self
        first = self.first_change if self.has_changed else batch
        drawn = self.drawn_before(batch)
        return self._replace(members=tuple(members), since=batch, drawn=drawn, first_change=first)

    def with_accumulation(self, old: int, new: int) -> DataOrder:
        """Return the same position for steps of `new` batches instead of `old` larger ones."""
        first = self.first_change * new // old if self.has_changed else UNCHANGED
        return self._replace(
            since=self.since * new // old, drawn=self.drawn * new // old, first_change=first
        )

    def state(self) -> dict[str, Any]:
        """Return a JSON-serializable state for `from_state`."""
        return self._asdict() | {"members": [*self.members]}

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> DataOrder:
        order = cls(**state)
        return order._replace(members=tuple(order.members))
