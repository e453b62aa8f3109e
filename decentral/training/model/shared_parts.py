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
from torch.utils.data import DataLoader, Dataset

from decentral.inspection.object_walk import walk
from decentral.inspection.snapshot import MAX_BYTES, is_library_class
from decentral.tasks.task import Task

_HOLDERS = (dict, list, tuple, MethodType, partial, Namespace, nn.Module)


def data_parts(task: Task, roots: Iterable[Any], copied: Collection[int]) -> list[Any]:
    """Return the parts of `roots` that are data sets or loaders, or large and hold `task`'s data.

    `copied` has the ids of the objects that belong to the model.
    """
    data: list[Any] = []
    pending = [task.train, *task.held_out.values()]
    while pending:
        data.append(each := pending.pop())
        attributes = getattr(each, "__dict__", {})
        pending += [attributes["dataset"]] if "dataset" in attributes else []  # as in a Subset
    parts = {id(part): part for part in walk(roots, copied)}
    samples = [*filter(_is_large, parts.values())]
    memories = {_memory(part) for part in walk(data if samples else ()) if _is_large(part)}
    held = [each for each in data if id(each) in parts]
    held += [part for part in parts.values() if isinstance(part, Dataset | DataLoader)]
    return held + [part for part in samples if _memory(part) in memories]


def uncopyable_parts(roots: Iterable[Any], memo: dict[int, Any]) -> list[Any]:
    """Return the objects of libraries in `roots` that `copy.deepcopy` rejects, given `memo`."""
    found = []
    for part in walk(roots, memo, is_holder):
        try:
            if not is_holder(part):
                copy.deepcopy(part, memo | {id(memo): []})
        except Exception:  # `__reduce_ex__` and `__deepcopy__` may raise anything
            found.append(part)
    return found


def is_holder(obj: Any) -> bool:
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
