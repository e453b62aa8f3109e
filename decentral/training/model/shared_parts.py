"""Finds the parts of a loss or a metric that its copies can share.

A loss may be a method of a trainer object, which also holds the model, a log file and the data.
own_functions.py copies that object for each worker, except for the parts that this module finds.
"""

import copy
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from types import FunctionType, MethodType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from decentral.network.checksums import digest
from decentral.tasks.snapshot import MAX_BYTES, PLAIN, is_library_class
from decentral.tasks.task import Task
from decentral.training.model.object_paths import parts_of

_HOLDERS = (dict, list, tuple, MethodType, partial, Namespace, nn.Module)


def data_parts(task: Task, roots: Iterable[Any], copied: Collection[int]) -> list[Any]:
    """Return the data sets of `task`, and the large parts of `roots` that are its samples.

    `copied` has the ids of the objects that belong to the model.
    """
    data: list[Any] = []
    pending = [task.train, *task.held_out.values()]
    while pending:
        data.append(each := pending.pop())
        attributes = getattr(each, "__dict__", {})
        pending += [attributes["dataset"]] if "dataset" in attributes else []  # as in a Subset
    memories = {_memory(part) for part in large_parts(data, ())}
    samples = [part for part in large_parts(roots, copied) if _memory(part) in memories]
    return [part for part in data if id(part) not in copied] + samples


def large_parts(roots: Iterable[Any], skipped: Collection[int]) -> list[Tensor | np.ndarray]:
    """Return the large arrays and untrained tensors in `roots`, outside of the `skipped` ids."""
    return [part for part in _walk(roots, skipped, lambda _: True) if _is_large(part)]


def uncopyable_parts(roots: Iterable[Any], memo: dict[int, Any]) -> list[Any]:
    """Return the objects of libraries in `roots` that `copy.deepcopy` rejects, given `memo`."""
    found = []
    for part in _walk(roots, memo, _is_holder):
        try:
            if not _is_holder(part):
                copy.deepcopy(part, memo | {id(memo): []})
        except Exception:  # `__reduce_ex__` and `__deepcopy__` may raise anything
            found.append(part)
    return found


def is_equal(a: Tensor | np.ndarray, b: Tensor | np.ndarray) -> bool:
    """Return whether one of the `large_parts` has the same values as its copy."""
    if isinstance(a, Tensor) and isinstance(b, Tensor):
        return digest(a.detach()) == digest(b.detach())
    return np.array_equal(a, b, equal_nan=True)


def _walk(
    roots: Iterable[Any], skipped: Collection[int], enters: Callable[[Any], bool]
) -> Iterator[Any]:
    """Yield the objects that a deep copy of `roots` reaches through those that it `enters`."""
    pending, seen = deque(roots), {}
    while pending:
        obj = pending.popleft()
        if isinstance(obj, (*PLAIN, FunctionType)) or id(obj) in skipped or id(obj) in seen:
            continue
        seen[id(obj)] = obj
        yield obj
        if enters(obj):
            pending += parts_of(obj).values()


def _is_holder(obj: Any) -> bool:
    """Return whether `obj` only holds what the user has put in, unlike a library's object."""
    return isinstance(obj, _HOLDERS) or not is_library_class(type(obj))


def _is_large(obj: Any) -> bool:
    if type(obj) in (Tensor, nn.Parameter):
        is_dense = obj.layout is torch.strided and not (obj.is_quantized or obj.is_nested)
        return is_dense and not (obj.requires_grad or obj.is_meta) and obj.nbytes > MAX_BYTES
    return isinstance(obj, np.ndarray) and obj.dtype.kind in "biufc" and obj.nbytes > MAX_BYTES


def _memory(part: Tensor | np.ndarray) -> int:
    """Return the address of the memory of a tensor, or of the first element of an array."""
    return part.untyped_storage().data_ptr() if isinstance(part, Tensor) else part.ctypes.data
