"""Detects and undoes the changes that a pass makes to the Python objects of a task.

Parameters and buffers are stored in flat tensors. This module covers all other state: counters,
lists, cached tensors, frozen parameters and private random number generators.
"""

import gc
import pickle
import random
import sys
from collections import deque
from collections.abc import Collection, Container, Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from decentral.utils.object_walk import MAX_ITEMS, MODULE_DICTS, PLAIN

RANDOM_STATES = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
NOT_STATE = (type, FunctionType, ModuleType)
MAX_BYTES = 2**20  # to stay fast, a snapshot does not copy larger arrays
SAMPLE_SIZE = 2**12  # numbers of a larger tensor, which show most writes through `.data`
TINY_SIZE = 16
_ABSENT = object()


class _Entries(dict[Any, Any]):
    """A snapshot's shallow copy of a dictionary."""


class _Content(NamedTuple):
    """An object with its name, and the result of `_content` for it."""

    name: str
    obj: Any
    saved: Any


class Snapshot:
    """Saves the state of some objects, recursively, so that changes can be detected and undone.

    Args:
        ignored: Tensors and lists whose in-place changes are not tracked.
        copied: Tensors whose values are saved even if they are large, or on a GPU.
        **roots: The objects. Each keyword, such as `model`, is the prefix of the reported names.
    """

    def __init__(
        self, ignored: Iterable[object] = (), copied: Iterable[Tensor] = (), **roots: object
    ):
        self._seen = {*map(id, ignored)}
        self._copied = {id(tensor) for tensor in copied}
        # (name, dictionary, shallow copy)
        self._mappings: list[tuple[str, dict[Any, Any], dict[Any, Any]]] = []
        self._contents: list[_Content] = []
        for name, root in roots.items():
            self._visit(root.__self__ if isinstance(root, MethodType) else root, name)

    def changes(self) -> list[str]:
        """Return the names of the values that have changed, such as `model.encoder.calls`."""
        assigned = [name for name, _, _, _ in self._assigned()]
        return assigned + [name for name, obj, old in self._contents if _differs(obj, old)]

    def created(self) -> list[str]:
        """Return those of the `changes` whose attribute or entry was missing or None."""
        return [name for name, _, _, old in self._assigned() if old is None or old is _ABSENT]

    def changed_scalars(self) -> dict[str, Any]:
        """Return the new value of each changed attribute that is now a number, a string or None."""
        values = {name: mapping.get(key) for name, mapping, key, _ in self._assigned()}
        return {name: value for name, value in values.items() if isinstance(value, PLAIN)}

    def grown_lists(self) -> list[_Content]:
        """Return the entries of the lists that have become longer."""
        lists = [content for content in self._contents if type(content.obj) is list]
        return [content for content in lists if len(content.obj) > len(content.saved)]

    def is_only_in_attribute(self, content: _Content) -> bool:
        """Return whether one saved attribute refers to an object, and otherwise only snapshots.

        This searches all objects of the process, which takes tens of milliseconds.
        """
        referrers = gc.get_referrers(content.obj)
        others = [each for each in referrers if type(each) not in (_Entries, _Content)]
        return len(others) == sum(value is content.obj for value in self.values()) == 1

    def restore(self, only: Collection[str] | None = None, taken: Container[int] = ()) -> None:
        """Undo all changes, or those named in `only`. Writes into large arrays cannot be undone.

        A list whose id is in `taken` stays as it is, and its attribute gets a new list instead.
        """
        for name, mapping, key, old in [*self._assigned()]:
            if only is None or name in only:
                if old is _ABSENT:
                    del mapping[key]
                else:
                    mapping[key] = old
        for name, obj, old in self._contents:
            if id(obj) in taken:
                for _, mapping, _ in self._mappings:
                    mapping.update({key: [*old] for key, value in mapping.items() if value is obj})
            elif (only is None or name in only) and _differs(obj, old):
                _restore_content(obj, old)

    def values(self) -> Iterator[object]:
        """Iterate over the saved values of all attributes and dictionaries."""
        return (value for _, _, copied in self._mappings for value in copied.values())

    def _assigned(self) -> Iterator[tuple[str, dict[Any, Any], Any, Any]]:
        """Yield (name, dictionary, key, old value) for each attribute or entry that has changed."""
        for name, mapping, copied in self._mappings:
            for key in copied | mapping:
                old = copied.get(key, _ABSENT)
                if not is_same(mapping.get(key, _ABSENT), old):
                    yield f"{name}.{key}", mapping, key, old

    def _visit(self, obj: Any, name: str) -> None:
        """Save the state of `obj` under the dotted path `name`, and recurse into its contents."""
        if isinstance(obj, PLAIN + NOT_STATE) or id(obj) in self._seen:
            return
        self._seen.add(id(obj))
        if isinstance(obj, dict):
            self._mappings.append((name, obj, copied := _Entries(obj)))
            for key, value in copied.items() if len(obj) <= MAX_ITEMS else ():
                self._visit(value, name if key in MODULE_DICTS else f"{name}.{key}")
        elif isinstance(obj, (Tensor, np.ndarray, *RANDOM_STATES)):
            self._contents.append(_Content(name, obj, _content(obj, id(obj) in self._copied)))
        elif isinstance(obj, list | deque | set | tuple):
            if not isinstance(obj, tuple):
                self._contents.append(_Content(name, obj, _content(obj)))
            for number, value in enumerate(obj if len(obj) <= MAX_ITEMS else ()):
                self._visit(value, f"{name}.{number}")
        elif self._has_state(obj):
            self._visit(getattr(obj, "__dict__", None), name)

    def _has_state(self, obj: object) -> bool:
        """Return whether to save the attributes of `obj`."""
        return isinstance(obj, nn.Module) or not is_library_class(type(obj))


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

    Snapshots skip such objects, such as loggers and files. `SimpleNamespace` does not count.
    """
    if kind.__module__.partition(".")[0] in sys.stdlib_module_names:
        return kind is not SimpleNamespace
    return "-packages" in (getattr(sys.modules.get(kind.__module__), "__file__", None) or "")


def mark_of(tensor: Tensor) -> object:
    """Return a value that is quick to get, and that changes with most writes to `tensor`."""
    version = 0 if tensor.is_inference() else tensor._version  # it misses writes through `.data`
    return version, tensor.tolist() if tensor.is_cpu and tensor.numel() <= TINY_SIZE else None


def is_same(new: object, old: object) -> bool:
    """Return whether both are the same object, or equal scalars or strings of the same type."""
    return new is old or (type(new) is type(old) and isinstance(old, PLAIN) and new == old)


class _SavedTensor(NamedTuple):
    """A tensor's version, and its `values`. Of a large tensor, only a `sample` is saved."""

    version: int
    values: Tensor | None
    sample: Tensor | None


def _sample(tensor: Tensor) -> Tensor:
    return tensor.detach().flatten()[:: tensor.numel() // SAMPLE_SIZE | 1]


def _content(obj: Any, must_copy: bool = False) -> Any:
    """Return the saved state of a tensor, array, random generator, list, deque or set."""
    if isinstance(obj, Tensor):
        # The version counts writes, except through `.data`. Reading a GPU tensor would synchronize.
        version = 0 if obj.is_inference() else obj._version
        is_plain = type(obj) in (Tensor, nn.Parameter) and obj.layout is torch.strided
        if is_plain and (must_copy or (obj.is_cpu and obj.nbytes <= MAX_BYTES)):
            return _SavedTensor(version, obj.detach().to("cpu", copy=True), None)
        has_sample = is_plain and obj.is_cpu and obj.is_contiguous()
        return _SavedTensor(version, None, _sample(obj).clone() if has_sample else None)
    if isinstance(obj, np.ndarray):
        return obj.copy() if obj.nbytes <= MAX_BYTES else None
    if isinstance(obj, torch.Generator):
        return obj.get_state().numpy().tobytes()
    return pickle.dumps(obj) if isinstance(obj, RANDOM_STATES) else [*obj]


def _differs(obj: Any, old: Any) -> bool:
    if isinstance(obj, Tensor):
        if not obj.is_inference() and obj._version != old.version:
            return True
        if old.sample is not None:
            return not _equal(_sample(obj).cpu(), old.sample)
        return old.values is not None and not _equal(obj.cpu(), old.values)
    if isinstance(obj, np.ndarray):
        return old is not None and obj.tobytes() != old.tobytes()
    if isinstance(obj, RANDOM_STATES):
        return _content(obj) != old
    return len(obj) != len(old) or not all(map(is_same, obj, old))


def _equal(a: Tensor, b: Tensor) -> bool:
    """Return whether two tensors are equal, treating NaNs as equal to each other."""
    return torch.equal(a, b) or (a.shape == b.shape and bool((a.ne(a) & b.ne(b) | a.eq(b)).all()))


def _restore_content(obj: Any, old: Any) -> None:
    if isinstance(obj, Tensor):
        if old.values is not None and old.values.shape == obj.shape:
            obj.detach().copy_(old.values)
    elif isinstance(obj, np.ndarray):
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
