"""Finds what has changed in some objects, by path, so that the change can be repeated in a copy."""

import zlib
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from operator import is_
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn

from decentral.tasks.object_paths import (
    ABSENT,
    Path,
    Step,
    follow,
    parts_of,
    uncompiled,
)
from decentral.tasks.snapshot import MAX_BYTES, MAX_ITEMS, PLAIN, Snapshot, is_same

COLLECTIONS = (list, deque, set)
MAX_SETTINGS = 16  # a longer collection of objects holds data


class Change(NamedTuple):
    """A changed value.

    Attributes:
        path: Where the value is.
        value: The new value, or `ABSENT` if an attribute or an item was removed.
        old: The replaced value. For a change in place, the former items of a collection.
        is_in_place: Whether the content of a tensor, an array or a collection has changed.
        layer: The innermost module that holds the value, or None.
    """

    path: Path
    value: Any
    old: Any
    is_in_place: bool
    layer: nn.Module | None


class ObjectChanges:
    """Saves the state of the parts of `roots` of which `copies` holds a separate copy.

    Args:
        roots: The objects to watch, by name.
        copies: Their copies. A part that both share needs no watching.
        ignored: The ids of further parts that are not watched.
        with_data: Whether to watch long collections and large arrays, which takes time.

    Attributes:
        paths: The shortest path of each watched part, by its id.
    """

    def __init__(
        self,
        roots: Mapping[str, Any],
        copies: Mapping[str, Any],
        ignored: Collection[int] = (),
        with_data: bool = True,
    ):
        self.paths: dict[int, Path] = {}
        self._saved: list[tuple[Path, Any, Any, nn.Module | None]] = []
        pending: deque[tuple[Path, Any, Any, nn.Module | None]] = deque(
            ((Step(name),), root, copies[name], None) for name, root in roots.items()
        )
        while pending:
            path, obj, copied, layer = pending.popleft()
            obj = uncompiled(obj)
            if obj is copied or copied is ABSENT or id(obj) in self.paths:
                continue
            self.paths[id(obj)] = path
            if id(obj) in ignored or (not with_data and _is_data(obj)):
                continue
            layer = obj if isinstance(obj, nn.Module) else layer
            parts = {} if isinstance(obj, dict) and len(obj) > MAX_ITEMS else parts_of(obj)
            self._saved.append((path, obj, _state_of(obj, parts), layer))
            for step, part in parts.items():
                if not isinstance(part, PLAIN):
                    pending.append(((*path, step), part, follow(copied, [step]), layer))

    def __iter__(self) -> Iterator[Change]:
        """Yield the changes since this object was created, those with longer paths first."""
        for path, obj, saved, layer in reversed(self._saved):
            if isinstance(saved, _Items):
                if not _are_same(obj.values(), saved.items.values()):
                    before = {Step(key): value for key, value in saved.items.items()}
                    yield from _assignments(path, before, parts_of(dict(obj)), layer)
            elif isinstance(saved, dict):
                yield from _assignments(path, saved, parts_of(obj), layer)
            elif _has_changed(obj, saved):
                yield Change(path, obj, saved, True, layer)


class _Items(NamedTuple):
    """A shallow copy of a long dict."""

    items: dict[Any, Any]


def _assignments(
    path: Path, before: dict[Step, Any], after: dict[Step, Any], layer: nn.Module | None
) -> Iterator[Change]:
    for step in before | after:
        old, new = before.get(step, ABSENT), after.get(step, ABSENT)
        if not is_same(new, old):
            yield Change((*path, step), new, old, False, layer)


def _are_same(new: Collection[Any], old: Collection[Any]) -> bool:
    # The first comparison only saves time.
    return len(new) == len(old) and (all(map(is_, new, old)) or all(map(is_same, new, old)))


def _is_data(obj: Any) -> bool:
    """Return whether `obj` is a large array, or a collection of many numbers or some samples."""
    if isinstance(obj, np.ndarray):
        return obj.nbytes > MAX_BYTES
    if not isinstance(obj, (dict, tuple, *COLLECTIONS)) or len(obj) <= MAX_SETTINGS:
        return False
    first = next(iter(obj.values() if isinstance(obj, dict) else obj))
    return len(obj) > MAX_ITEMS or not isinstance(first, (*PLAIN, nn.Module))


def _state_of(obj: Any, parts: dict[Step, Any]) -> Any:
    if isinstance(obj, dict) and len(obj) > MAX_ITEMS:
        return _Items(dict(obj))
    if isinstance(obj, COLLECTIONS):
        return [*obj]
    if isinstance(obj, np.ndarray):
        # A copy takes longer than the checksum.
        is_native_number = obj.dtype.kind in "biufc" and obj.dtype.isnative
        is_plain = type(obj) is np.ndarray and obj.flags.c_contiguous and is_native_number
        return obj.shape, zlib.crc32(obj.data if is_plain else obj.tobytes())
    if not isinstance(obj, Tensor):
        return parts
    try:
        return Snapshot(tensor=obj)
    except RuntimeError:  # a hook has kept a tensor of a stacked pass
        return Snapshot()


def _has_changed(obj: Any, saved: Any) -> bool:
    if isinstance(saved, Snapshot):
        return bool(saved.changes())
    if isinstance(saved, list):
        return not _are_same(obj, saved)
    return _state_of(obj, {}) != saved
