"""Notices that a hook or a callback changes the training data, as in a curriculum.

A forked reader keeps the data as they were at the fork, so `Reader` stops prefetching then.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import cached_property

from torch.utils.data import DataLoader, Dataset

from decentral.inspection.outer_state import OuterState
from decentral.inspection.snapshot import BoundSnapshot, Snapshot


class DataEdits:
    """Watches the attributes of `data` and its transforms, and the variables that their code names.

    Comparing lists and arrays would take time in proportion to the samples. So the data count as
    changed from the start if a hook or a callback can reach such a part of them.

    Attributes:
        found: Whether the data have been changed, or need no watching because there are no readers.
    """

    def __init__(self, data: object, has_readers: bool, hooks: Collection[object]):
        self._data = data
        self.found = not has_readers
        self.expect(hooks)

    def expect(self, functions: Collection[object]) -> None:
        """Note the hooks or callbacks that will run in `watching`."""
        if functions and not self.found:
            reached = _Attributes(code=[*functions, *OuterState(functions).variables.values()])
            self.found = any(
                reached.sequences() & each.sequences() for each in self._first_snapshots
            )

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Note changes of attributes, entries and tensors, quickly enough for every step."""
        snapshots = [] if self.found else self._first_snapshots
        before = [each.marks() for each in snapshots]
        yield
        self.found |= before != [each.marks() for each in snapshots]

    @cached_property
    def _first_snapshots(self) -> list[Snapshot]:
        return _snapshots(self._data)


def reached_by_data(data: object) -> list[object]:
    """Return the objects in the attributes and the outer variables of `data` and its transforms."""
    return [part for snapshot in _snapshots(data) for part in snapshot.values()]


def _snapshots(data: object) -> list[Snapshot]:
    attributes = _Attributes(data=data)
    with_code = [each for each in attributes.values() if not isinstance(each, dict | list)]
    return [attributes, OuterState([data, *with_code])]


class _Attributes(BoundSnapshot):
    """A snapshot that includes the data sets, transforms and collators of libraries."""

    def _has_state(self, obj: object) -> bool:
        return isinstance(obj, Dataset | DataLoader) or callable(obj) or super()._has_state(obj)
