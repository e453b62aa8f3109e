"""Detects and undoes the changes that a pass makes to the Python objects of a task.

Parameters and buffers are stored in flat tensors. This module covers all other state: counters,
lists, cached tensors, frozen parameters and private random number generators.
"""

import io
import operator
import pickle
import random
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Collection, Hashable, Iterable, Iterator, MutableMapping
from contextlib import contextmanager
from functools import cache, partial
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from decentral.inspection.object_walk import (
    MAX_ITEMS,
    MODULE_DICTS,
    PLAIN,
    TORCH_ATTRIBUTES,
    slots_of,
)

RANDOM_STATES = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
NOT_STATE = (type, FunctionType, ModuleType)
_UNTRACKED = (*PLAIN, *NOT_STATE, random.SystemRandom)
MAX_DEPTH = 2**7  # a longer chain of objects holds data, such as a graph
MAX_BYTES = 2**20  # to stay fast, a snapshot does not copy larger arrays
SAMPLE_SIZE = 2**12  # numbers of a larger tensor, which show most writes through `.data`
TINY_SIZE = 16
_ABSENT = object()


class Content(NamedTuple):
    """An object with its name, and its `saved` state: for a container, a shallow copy."""

    name: str
    obj: Any
    saved: Any


class Change(NamedTuple):
    """A changed value. `old` is None for a missing entry, and for a changed tensor or array."""

    name: str
    old: Any
    new: Any
    is_created: bool = False


class _Slots(MutableMapping[str, Any]):
    """The attributes in the `__slots__` of an object."""

    def __init__(self, obj: object):
        self._obj = obj

    def __iter__(self) -> Iterator[str]:
        return (name for name in slots_of(type(self._obj)) if hasattr(self._obj, name))

    def __len__(self) -> int:
        return len([*iter(self)])

    def __getitem__(self, name: str) -> Any:
        if not hasattr(self._obj, name):
            raise KeyError(name)
        return getattr(self._obj, name)

    def __setitem__(self, name: str, value: Any) -> None:
        object.__setattr__(self._obj, name, value)

    def __delitem__(self, name: str) -> None:
        object.__delattr__(self._obj, name)


class Snapshot:
    """Saves the state of some objects, recursively, so that changes can be detected and undone.

    Args:
        ignored: Tensors and containers whose in-place changes are not tracked.
        copied: Tensors whose values are saved even if they are large, or on a GPU.
        **roots: The objects. Each keyword, such as `model`, is the prefix of the reported names.
    """

    def __init__(
        self, ignored: Iterable[object] = (), copied: Iterable[Tensor] = (), **roots: object
    ):
        self._seen = {*map(id, ignored)}
        self._copied = {id(tensor) for tensor in copied}
        self._mappings: list[Content] = []
        self._contents: list[Content] = []
        for name, root in roots.items():
            self._visit(root.__self__ if isinstance(root, MethodType) else root, name)

    def changes(self) -> list[str]:
        """Return the names of the values that have changed, such as `model.encoder.calls`."""
        return [change.name for change in self.differences()]

    def differences(self) -> list[Change]:
        """Return the `changes` with their values."""
        changes = [
            Change(name, None if old is _ABSENT else old, mapping.get(key), _is_empty(old))
            for name, mapping, key, old in self._assigned()
        ]
        for name, obj, old in self._contents:
            if _differs(obj, old):
                changes.append(Change(name, old if isinstance(old, list) else None, obj))
        return changes

    def changed_values(self) -> dict[str, Any]:
        """Return the value of each attribute or entry that was assigned, and each changed list."""
        lists = [each for each in self._contents if isinstance(each.obj, list)]
        values = {name: obj for name, obj, old in lists if _differs(obj, old)}
        return values | {name: mapping.get(key) for name, mapping, key, _ in self._assigned()}

    def changed_scalars(self) -> dict[str, Any]:
        """Return the new value of each changed attribute that is now a number, a string or None."""
        return {n: value for n, value in self.changed_values().items() if isinstance(value, PLAIN)}

    def marks(self) -> dict[tuple[str, Any], Hashable]:
        """Return a mark that changes with each current entry, by its dict's name and its key."""
        return {
            (name, key): _mark(value)
            for name, mapping, _ in self._mappings
            if len(mapping) <= MAX_ITEMS
            for key, value in mapping.items()
            if key not in TORCH_ATTRIBUTES
        }

    def has_iterator(self) -> bool:
        """Return whether a saved attribute or entry is an iterator, other than a file."""
        kinds = {*map(type, self.values())}
        return any(issubclass(k, Iterator) and not issubclass(k, io.IOBase) for k in kinds)

    def restore(self, only: Collection[str] | None = None) -> None:
        """Undo all changes, or those named in `only`. Writes into large arrays cannot be undone."""
        whole = {id(each.obj) for each in self._mappings if only is None or each.name in only}
        for name, mapping, key, old in [*self._assigned()]:
            if id(mapping) in whole or name in (only or ()):
                if old is _ABSENT:
                    del mapping[key]
                else:
                    mapping[key] = old
        for name, obj, old in self._contents:
            if (only is None or name in only) and _differs(obj, old):
                _restore_content(obj, old)

    def sequences(self) -> set[int]:
        """Return the ids of the saved lists, deques, sets and arrays."""
        kinds = list | deque | set | np.ndarray
        return {id(each.obj) for each in self._contents if isinstance(each.obj, kinds)}

    def values(self) -> Iterator[object]:
        """Iterate over the saved values of all attributes and dictionaries."""
        return (value for _, _, copied in self._mappings for value in copied.values())

    def _assigned(self) -> Iterator[tuple[str, Any, Any, Any]]:
        """Yield (name, dictionary, key, old value) for each attribute or entry that has changed."""
        for name, mapping, copied in self._mappings:
            if _is_identical(mapping, copied):
                continue
            for key in {**copied, **mapping}:
                old = copied.get(key, _ABSENT)
                if not is_same(mapping.get(key, _ABSENT), old):
                    yield f"{name}.{key}", mapping, key, old

    def _visit(self, obj: Any, name: str) -> None:
        """Save the state of `obj` under the dotted path `name`, and recurse into its contents."""
        if isinstance(obj, _UNTRACKED) or id(obj) in self._seen or name.count(".") > MAX_DEPTH:
            return
        self._seen.add(id(obj))
        if isinstance(obj, dict | _Slots):
            self._mappings.append(Content(name, obj, copied := dict(obj)))
            for key, value in copied.items() if len(obj) <= MAX_ITEMS else ():
                self._visit(value, name if key in MODULE_DICTS else f"{name}.{key}")
        elif _is_readable(obj) or isinstance(obj, (np.ndarray, *RANDOM_STATES)):
            self._contents.append(Content(name, obj, _content(obj, id(obj) in self._copied)))
        elif isinstance(obj, list | deque | set | tuple):
            if not isinstance(obj, tuple):
                self._contents.append(Content(name, obj, _content(obj)))
            for number, value in enumerate(obj if len(obj) <= MAX_ITEMS else ()):
                self._visit(value, f"{name}.{number}")
        elif self._has_state(obj):
            self._visit(getattr(obj, "__dict__", None), name)
            if slots_of(type(obj)):
                self._visit(_Slots(obj), name)

    def _has_state(self, obj: object) -> bool:
        """Return whether to save the attributes of `obj`."""
        return isinstance(obj, nn.Module) or not is_library_class(type(obj))


class BoundSnapshot(Snapshot):
    """A `Snapshot` that also saves the arguments of a `partial`, and the object of a method.

    `copy.deepcopy` copies these too, so a change to the originals does not reach the workers.
    """

    def _visit(self, obj: Any, name: str) -> None:
        if isinstance(obj, partial):
            self._visit(obj.func, name)
            self._visit(obj.args, name)
            self._visit(obj.keywords, name)
        elif isinstance(obj, MethodType):
            self._visit(obj.__self__, name)
        else:
            super()._visit(obj, name)


class DataSnapshot(Snapshot):
    """The state of data sets and collators, such as a file that is not yet open, or a generator."""

    def __init__(self, *roots: object):
        self._roots = roots
        super().__init__((), (), **{str(number): root for number, root in enumerate(roots)})
        # The position in an open file cannot be restored, and an attribute may keep track of it.
        kinds = {type(value) for value in self.values()}
        if any(hasattr(kind, "read") or hasattr(kind, "__next__") for kind in kinds):
            self._mappings, self._contents = [], []

    def _visit(self, obj: Any, name: str) -> None:
        if not isinstance(obj, Tensor | np.ndarray):  # the data themselves
            super()._visit(obj, name)

    def _has_state(self, obj: object) -> bool:
        is_root = any(obj is root for root in self._roots)
        return isinstance(obj, Dataset) or (is_root and callable(obj)) or super()._has_state(obj)


@contextmanager
def restoring(
    ignored: Iterable[Tensor] = (), copied: Iterable[Tensor] = (), **roots: object
) -> Iterator[None]:
    """Take a `Snapshot` of the objects `roots`, and undo the changes to their state on exit."""
    snapshot = Snapshot(ignored, copied, **roots)
    try:
        yield
    finally:
        snapshot.restore()


@cache
def is_library_class(kind: type) -> bool:
    """Return whether `kind` comes from the standard library or from an installed package.

    Snapshots skip such objects, such as loggers and files. A namespace does not count.
    """
    return kind not in (SimpleNamespace, Namespace) and is_library_module(kind.__module__)


def is_library_module(name: str) -> bool:
    """Return whether the module `name` belongs to the standard library or an installed package."""
    if name.partition(".")[0] in sys.stdlib_module_names:
        return True
    return "-packages" in (getattr(sys.modules.get(name), "__file__", None) or "")


def mark_of(tensor: Tensor) -> object:
    """Return a value that is quick to get, and that changes with most writes to `tensor`."""
    version = 0 if tensor.is_inference() else tensor._version  # it misses writes through `.data`
    return version, tensor.tolist() if tensor.is_cpu and tensor.numel() <= TINY_SIZE else None


def _is_empty(value: object) -> bool:
    return value is None or value is _ABSENT


def _is_readable(value: object) -> bool:
    """Return whether `value` is a tensor that has not escaped from `torch.func.vmap`."""
    return isinstance(value, Tensor) and torch.func.debug_unwrap(value, recurse=False) is value


def _mark(value: Any) -> Hashable:
    if isinstance(value, PLAIN):
        return value
    if _is_readable(value):
        return id(value), str(mark_of(value))
    if isinstance(value, np.ndarray):
        return id(value), value.flat[:TINY_SIZE].tobytes()
    if isinstance(value, list):
        return id(value), len(value), *map(id, value[:TINY_SIZE])
    return id(value)


def _is_identical(mapping: dict[Any, Any], copied: dict[Any, Any]) -> bool:
    """Return whether both dicts hold the same objects, without a call of Python for each."""
    if len(mapping) != len(copied) or not all(map(operator.is_, mapping, copied)):
        return False
    return all(map(operator.is_, mapping.values(), copied.values()))


def is_same(new: object, old: object) -> bool:
    """Return whether both are the same object, or equal scalars or strings of the same type."""
    return new is old or (type(new) is type(old) and isinstance(old, PLAIN) and new == old)


class _SavedTensor(NamedTuple):
    """A tensor's version, and its `values`. Of a large tensor, only a `sample` is saved."""

    version: int
    values: Tensor | None
    sample: Tensor | None


def sample_of(tensor: Tensor) -> Tensor:
    """Return at least about SAMPLE_SIZE evenly spaced elements, or all of a smaller tensor."""
    return tensor.detach().flatten()[:: tensor.numel() // SAMPLE_SIZE | 1]


def _sample_of_array(array: np.ndarray) -> np.ndarray:
    return array if array.nbytes <= MAX_BYTES else array.flat[:: array.size // SAMPLE_SIZE | 1]


def _content(obj: Any, must_copy: bool = False) -> Any:
    """Return the saved state of a tensor, array, random generator, list, deque or set."""
    if isinstance(obj, Tensor):
        # The version counts writes, except through `.data`. Reading a GPU tensor would synchronize.
        version = 0 if obj.is_inference() else obj._version
        is_plain = type(obj) in (Tensor, nn.Parameter) and obj.layout is torch.strided
        if is_plain and (must_copy or (obj.is_cpu and obj.nbytes <= MAX_BYTES)):
            return _SavedTensor(version, obj.detach().to("cpu", copy=True), None)
        has_sample = is_plain and obj.is_cpu and obj.is_contiguous()
        return _SavedTensor(version, None, sample_of(obj).clone() if has_sample else None)
    if isinstance(obj, np.ndarray):
        return _sample_of_array(obj).copy()
    if isinstance(obj, torch.Generator):
        return obj.get_state().numpy().tobytes()
    return pickle.dumps(obj) if isinstance(obj, RANDOM_STATES) else [*obj]


def _differs(obj: Any, old: Any) -> bool:
    if isinstance(obj, Tensor):
        if not obj.is_inference() and obj._version != old.version:
            return True
        if old.sample is not None:
            return not _equal(sample_of(obj).cpu(), old.sample)
        return old.values is not None and not _equal(obj.cpu(), old.values)
    if isinstance(obj, np.ndarray):
        return _sample_of_array(obj).tobytes() != old.tobytes()
    if isinstance(obj, RANDOM_STATES):
        return _content(obj) != old
    if len(obj) != len(old):
        return True
    return not (
        all(map(operator.is_, obj, old)) or all(map(is_same, obj, old))
    )  # the first is quick


def _equal(a: Tensor, b: Tensor) -> bool:
    """Return whether two tensors are equal, treating NaNs as equal to each other."""
    return torch.equal(a, b) or (a.shape == b.shape and bool((a.ne(a) & b.ne(b) | a.eq(b)).all()))


def _restore_content(obj: Any, old: Any) -> None:
    if isinstance(obj, Tensor):
        if old.values is not None and old.values.shape == obj.shape:
            obj.detach().copy_(old.values)
    elif isinstance(obj, np.ndarray):
        if obj.shape == old.shape:
            obj[...] = old
    elif isinstance(obj, torch.Generator):
        obj.set_state(torch.frombuffer(bytearray(old), dtype=torch.uint8))
    elif isinstance(obj, np.random.Generator):
        obj.bit_generator.state = pickle.loads(old).bit_generator.state
    elif isinstance(obj, np.random.RandomState):
        obj.set_state(pickle.loads(old).get_state())
    elif isinstance(obj, random.Random):
        obj.setstate(pickle.loads(old).getstate())
    else:
        obj.clear()
        (obj.update if isinstance(obj, set) else obj.extend)(old)
