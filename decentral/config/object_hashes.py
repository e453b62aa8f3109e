"""Hashes a Python object by its content, so that a resumed run can tell whether it has changed.

The hashes depend neither on addresses nor on the order of sets. storing.py calls this module.
"""

import copyreg
import hashlib
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch

from decentral.compat.attributes import hashed_attributes, hashed_object
from decentral.compat.module_paths import with_earlier_paths
from decentral.config.objects import ObjectName, name_of

MAX_VALUES = 2_000_000  # in one object, which take a few seconds; a tensor counts as one
BLOCK_VALUES = 2**22  # of a tensor, copied to the host at a time
SCALARS = (str, bytes, int, float, complex, bool, type(None))


class Hashes(NamedTuple):
    """The hashes of an object.

    Attributes:
        content: Covers everything that must stay the same in a resumed run.
        details: Covers what may differ in a correct resume: the values of trainable parameters,
            the code of a script's named functions, and the global numbers that they read.
        is_complete: Whether all parts of the object could be read.
        is_portable: Whether `content` is the same with every version of Python. The bytecode of a
            lambda is not, nor is the state of an object that pickles itself in its own way.
    """

    content: str
    details: str
    is_complete: bool
    is_portable: bool


def hashes_of(value: Any) -> Hashes:
    """Hash `value` and all that it refers to."""
    return _Hasher({}).hash(value)


class _Hasher:
    """Hashes one object. `seen` maps the ids of visited objects to their numbers and themselves."""

    def __init__(self, seen: dict[int, tuple[int, Any]]):
        self._seen = seen
        self._content = hashlib.sha256()
        self._details = hashlib.sha256()
        self._is_complete = True
        self._is_portable = True

    def hash(self, root: Any) -> Hashes:
        pending = [root]
        for _ in range(MAX_VALUES):
            if not pending:
                break
            value = hashed_object(pending.pop())
            if type(value) in SCALARS:
                self._content.update(f"{value!a},".encode())
                continue
            try:
                parts = self._parts(value)
            except Exception:  # an object that cannot be pickled, such as a file, raises any error
                self._is_complete = False
                parts = [getattr(value, "__dict__", None)]
            self._content.update(f"{type(value).__name__}[{len(parts)}]".encode())
            pending += reversed(parts)
        is_complete = self._is_complete and not pending
        content, details = self._content.hexdigest()[:16], self._details.hexdigest()[:8]
        return Hashes(content, details, is_complete, self._is_portable)

    def _parts(self, value: Any) -> list[Any]:
        """Return the values that make up `value`."""
        if type(value) is tuple:
            return list(value)
        if isinstance(value, type):
            return [with_earlier_paths(str(name_of(value)))]
        if isinstance(value, ModuleType):
            return [value.__name__]
        if id(value) in self._seen:
            return ["seen", self._seen[id(value)][0]]
        self._seen[id(value)] = len(self._seen), value
        if type(value) is list:
            return value
        if type(value) is dict:
            return sorted(value.items(), key=lambda item: self._sort_key(item[0]))
        if isinstance(value, set | frozenset):
            return sorted(value, key=self._sort_key)
        if isinstance(value, torch.Tensor):
            return self._tensor_parts(value)
        if isinstance(value, np.ndarray):
            return self._array_parts(value)
        if isinstance(value, FunctionType):
            return self._function_parts(value)
        if isinstance(value, CodeType):
            self._is_portable = False
            return [value.co_code, value.co_consts, value.co_names]
        self._is_portable &= type(value).__reduce__ is object.__reduce__
        reduce = copyreg.dispatch_table.get(type(value))
        reduced = value.__reduce_ex__(4) if reduce is None else reduce(value)
        parts: list[Any] = [list(part) if isinstance(part, Iterator) else part for part in reduced]
        if len(parts) > 2 and type(parts[2]) is dict:  # the state, in the protocol of pickle
            parts[2] = hashed_attributes(type(value), parts[2])
        return parts

    def _sort_key(self, value: Any) -> str:
        if type(value) in SCALARS:
            return repr(value)
        if type(value) is tuple:
            return repr([self._sort_key(item) for item in value])
        return _Hasher(dict(self._seen)).hash(value).content

    def _tensor_parts(self, tensor: torch.Tensor) -> list[Any]:
        parts: list[Any] = [str(tensor.dtype), tuple(tensor.shape)]
        if tensor.layout != torch.strided:
            sparse = tensor.to_sparse_coo().coalesce()
            return [*parts, sparse.indices(), sparse.values()]
        is_trainable = isinstance(tensor, torch.nn.Parameter) and tensor.requires_grad
        digest = self._details if is_trainable else self._content
        for block in tensor.detach().flatten().split(BLOCK_VALUES):
            copy = torch.empty(block.shape, dtype=block.dtype, device="cpu").copy_(block)
            digest.update(copy.view(torch.uint8).numpy().data)
        return parts

    def _array_parts(self, array: np.ndarray) -> list[Any]:
        if array.dtype.hasobject:
            return [array.tolist()]
        starts = range(0, array.size, BLOCK_VALUES)
        if isinstance(array, np.memmap) and len(starts) > 2:  # reading it all may take hours
            starts = [starts[0], starts[-1]]
            self._is_complete = False
        for start in starts:
            self._content.update(array.flat[start : start + BLOCK_VALUES].tobytes())
        return [str(array.dtype), array.shape]

    def _function_parts(self, function: FunctionType) -> list[Any]:
        name = name_of(function)
        if not isinstance(name, ObjectName):
            return [with_earlier_paths(name)]
        code = function.__code__
        used = [function.__globals__.get(variable) for variable in code.co_names]
        constants = [value for value in used if type(value) in SCALARS]
        self._details.update(hashes_of([code, constants]).content.encode())
        parts: list[Any] = [
            with_earlier_paths(str(name)),
            function.__defaults__,
            function.__kwdefaults__,
        ]
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                parts.append(cell.cell_contents)
        if function.__name__ == "<lambda>":
            parts.append(code)
        return parts
