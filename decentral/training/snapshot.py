"""Finds out what a pass has changed in the Python objects of a model or a loss, and undoes it.

Parameters and buffers are in flat tensors. This is for all else that such objects hold: counters,
lists, cached tensors, frozen parameters, generators of their own.
"""

import pickle
import random
import sys
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

PLAIN = (bool, int, float, complex, str, bytes, type(None))
GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
NOT_STATE = (type, FunctionType, ModuleType)
OF_A_MODULE = ("_modules", "_parameters", "_buffers")  # their entries count as its attributes
# A snapshot stays quick: it looks into no longer containers, and copies no larger arrays.
MAX_ITEMS, MAX_BYTES = 2**10, 2**20
_ABSENT = object()


class Snapshot:
    """What some objects hold at present, and all objects in them.

    roots: by the name with which the names of their attributes begin, such as `model=`.
    ignored: tensors that may change in place.
    """

    def __init__(self, ignored: Iterable[Tensor] = (), **roots: object):
        self._seen = {id(tensor) for tensor in ignored}
        self._mappings: list[tuple[str, dict[Any, Any], dict[Any, Any]]] = []  # with a copy
        self._contents: list[tuple[str, Any, Any]] = []  # with what `_content` has returned
        for name, root in roots.items():
            self._visit(root.__self__ if isinstance(root, MethodType) else root, name)

    def changes(self) -> list[str]:
        """The names of what has another value now, such as `model.encoder.calls`."""
        assigned = [name for name, _, _, _ in self._assigned()]
        return assigned + [name for name, held, old in self._contents if _differs(held, old)]

    def restore(self, only: Collection[str] | None = None) -> None:
        """Undo all changes, or those with these names, but for writes into large arrays."""
        for name, mapping, key, old in [*self._assigned()]:
            if only is None or name in only:
                if old is _ABSENT:
                    del mapping[key]
                else:
                    mapping[key] = old
        for name, held, old in self._contents:
            if (only is None or name in only) and _differs(held, old):
                _put_back(held, old)

    def values(self) -> Iterator[object]:
        """The values of all attributes and dictionaries."""
        return (value for _, _, copied in self._mappings for value in copied.values())

    def _assigned(self) -> Iterator[tuple[str, dict[Any, Any], Any, Any]]:
        """The name, dictionary, key and old value of each entry that has another value."""
        for name, mapping, copied in self._mappings:
            for key in copied | mapping:
                old = copied.get(key, _ABSENT)
                if not _same(mapping.get(key, _ABSENT), old):
                    yield f"{name}.{key}", mapping, key, old

    def _visit(self, thing: Any, name: str) -> None:
        if isinstance(thing, PLAIN + NOT_STATE) or id(thing) in self._seen:
            return
        self._seen.add(id(thing))
        if isinstance(thing, dict):
            self._mappings.append((name, thing, copied := dict(thing)))
            for key, value in copied.items() if len(thing) <= MAX_ITEMS else ():
                self._visit(value, name if key in OF_A_MODULE else f"{name}.{key}")
        elif isinstance(thing, (Tensor, np.ndarray, *GENERATORS)):
            self._contents.append((name, thing, _content(thing)))
        elif isinstance(thing, list | deque | set | tuple):
            if not isinstance(thing, tuple):
                self._contents.append((name, thing, _content(thing)))
            for number, value in enumerate(thing if len(thing) <= MAX_ITEMS else ()):
                self._visit(value, f"{name}.{number}")
        elif isinstance(thing, nn.Module) or not _is_of_a_library(type(thing)):
            self._visit(getattr(thing, "__dict__", None), name)


@contextmanager
def restoring(**roots: object) -> Iterator[None]:
    """Afterwards these objects are as they were before: for passes that are only a trial."""
    snapshot = Snapshot((), **roots)
    try:
        yield
    finally:
        snapshot.restore()


@cache
def _is_of_a_library(kind: type) -> bool:
    """Whether objects of this class are a library's own business, as loggers and files are."""
    if kind.__module__.partition(".")[0] in sys.stdlib_module_names:
        return kind is not SimpleNamespace
    return "-packages" in (getattr(sys.modules.get(kind.__module__), "__file__", None) or "")


def _same(new: object, old: object) -> bool:
    return new is old or (type(new) is type(old) and isinstance(old, PLAIN) and new == old)


def _content(thing: Any) -> Any:
    """What `_differs` and `_put_back` need to know of an object that can change in place."""
    if isinstance(thing, Tensor):
        # The version counts writes, but not those through `.data`. Reading a GPU would wait for it.
        is_plain = type(thing) in (Tensor, nn.Parameter) and thing.layout is torch.strided
        is_cheap = is_plain and thing.is_cpu and thing.nbytes <= MAX_BYTES
        version = 0 if thing.is_inference() else thing._version
        return version, thing.detach().clone() if is_cheap else None
    if isinstance(thing, np.ndarray):
        return thing.copy() if thing.nbytes <= MAX_BYTES else None
    if isinstance(thing, torch.Generator):
        return thing.get_state().numpy().tobytes()
    return pickle.dumps(thing) if isinstance(thing, GENERATORS) else [*thing]


def _differs(thing: Any, old: Any) -> bool:
    if isinstance(thing, Tensor):
        version, values = old
        if not thing.is_inference() and thing._version != version:
            return True
        return values is not None and not _equal(thing, values)
    if isinstance(thing, np.ndarray):
        return old is not None and thing.tobytes() != old.tobytes()
    if isinstance(thing, GENERATORS):
        return _content(thing) != old
    return len(thing) != len(old) or not all(map(_same, thing, old))


def _equal(a: Tensor, b: Tensor) -> bool:
    return torch.equal(a, b) or (a.shape == b.shape and bool((a.ne(a) & b.ne(b) | a.eq(b)).all()))


def _put_back(thing: Any, old: Any) -> None:
    if isinstance(thing, Tensor):
        if old[1] is not None and old[1].shape == thing.shape:
            thing.detach().copy_(old[1])
    elif isinstance(thing, np.ndarray):
        thing[...] = old
    elif isinstance(thing, torch.Generator):
        thing.set_state(torch.frombuffer(bytearray(old), dtype=torch.uint8))
    elif isinstance(thing, np.random.Generator):
        thing.bit_generator.state = pickle.loads(old).bit_generator.state
    elif isinstance(thing, np.random.RandomState):
        thing.set_state(pickle.loads(old).get_state())
    elif isinstance(thing, random.Random):
        thing.setstate(pickle.loads(old).getstate())
    else:
        thing.clear()
        (thing.update if isinstance(thing, set) else thing.extend)(old)
