"""Finds the parts of a loss or a metric that its copies can share.

A loss may be a method of a trainer object, which also holds the model, a log file and the data.
own_functions.py copies that object for each worker, except for the parts that this module finds.
"""

import copy
from argparse import Namespace
from collections.abc import Collection, Iterable
from functools import partial
from types import MethodType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from decentral.network.checksums import digest
from decentral.tasks.snapshot import MAX_BYTES, is_library_class
from decentral.tasks.task import Task
from decentral.utils.object_walk import walk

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

    def holds_model(each: Any) -> bool:  # then it may also be the owner of the loss
        return any(isinstance(part, nn.Module) and id(part) in copied for part in walk([each]))

    return [each for each in data if not (id(each) in copied or holds_model(each))] + samples


def large_parts(roots: Iterable[Any], skipped: Collection[int]) -> list[Tensor | np.ndarray]:
    """Return the large arrays and untrained tensors in `roots`, outside of the `skipped` ids."""
    return [part for part in walk(roots, skipped) if _is_large(part)]


def uncopyable_parts(roots: Iterable[Any], memo: dict[int, Any]) -> list[Any]:
    """Return the objects of libraries in `roots` that `copy.deepcopy` rejects, given `memo`."""
    found = []
    for part in walk(roots, memo, _is_holder):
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
