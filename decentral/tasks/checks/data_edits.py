"""Notices that a hook or a callback changes the training data, as in a curriculum.

A forked reader keeps the data as they were at the fork, so `Reader` stops prefetching then.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property

from torch.utils.data import Dataset

from decentral.tasks.checks.outer_state import OuterState
from decentral.tasks.data import Data
from decentral.tasks.snapshot import Snapshot


class DataEdits:
    """Watches the attributes of `data` and its transforms, and the variables that their code names.

    Attributes:
        found: Whether the data have been changed, or need no watching because there are no readers.
    """

    def __init__(self, data: Data, has_readers: bool):
        self._data = data
        self.found = not has_readers

    @contextmanager
    def in_callbacks(self) -> Iterator[None]:
        """Note changes within the context."""
        snapshots = [] if self.found else self._snapshots()
        yield
        self.found |= any(each.changes() for each in snapshots)

    @contextmanager
    def in_hook(self) -> Iterator[None]:
        """Note changes quickly enough for every step. This misses writes into lists and arrays."""
        snapshots = [] if self.found else self._first_snapshots
        before = [each.marks() for each in snapshots]
        yield
        self.found |= before != [each.marks() for each in snapshots]

    @cached_property
    def _first_snapshots(self) -> list[Snapshot]:
        return self._snapshots()

    def _snapshots(self) -> list[Snapshot]:
        attributes = _Attributes(data=self._data)
        return [attributes, OuterState([self._data, *attributes.values()])]


class _Attributes(Snapshot):
    """A snapshot that includes the data sets, transforms and collators of libraries."""

    def _has_state(self, obj: object) -> bool:
        return isinstance(obj, Dataset) or callable(obj) or super()._has_state(obj)
