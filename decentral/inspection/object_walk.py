"""Walks the Python objects that a model, a loss or a data set holds."""

import dis
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import cache, lru_cache, partial
from types import CellType, CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor, nn

PLAIN = (bool, int, float, complex, str, bytes, type(None))
MODULE_DICTS = ("_modules", "_parameters", "_buffers")  # their entries count as attributes
MAX_ITEMS = 2**10  # a longer container holds data
ABSENT: Any = object()
_LEAVES = (*PLAIN, type, ModuleType, Tensor, np.ndarray)
_REFERENCES = {
    FunctionType: ("__closure__", "__defaults__", "__kwdefaults__"),
    CellType: ("cell_contents",),
    MethodType: ("__self__", "__func__"),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
    partial: ("func", "args", "keywords"),
}
TORCH_ATTRIBUTES = frozenset(vars(nn.Module()))  # those that every module has
_MODE_AND_HOOKS = TORCH_ATTRIBUTES - {*MODULE_DICTS}  # these are not among a module's parts


def _parts_of(obj: Any) -> list[Any]:
    """Return the attributes and items of `obj`. A long sequence holds data, and has no parts."""
    if isinstance(obj, _LEAVES):
        return []
    names = _REFERENCES.get(type(obj)) or slots_of(type(obj))
    parts = [_attribute(obj, name) for name in names]
    if type(obj) not in _REFERENCES and isinstance(held := _attribute(obj, "__dict__"), dict):
        skipped = _MODE_AND_HOOKS if isinstance(obj, nn.Module) else ()
        parts += [value for name, value in held.items() if name not in skipped]
    if isinstance(obj, dict):
        parts += dict.values(obj)
    elif isinstance(obj, list | tuple) and len(obj) <= MAX_ITEMS:
        parts += obj
    return parts


def walk(
    roots: Iterable[Any],
    skipped: Collection[int] = (),
    enters: Callable[[Any], bool] = lambda _: True,
    used_by: Callable[[Any], Iterable[Any]] | None = None,
) -> Iterator[Any]:
    """Yield the objects that a deep copy of `roots` reaches through those that it `enters`.

    With `used_by`, which returns further parts of an object, the walk also enters functions.
    """
    ignored = PLAIN if used_by else (*PLAIN, FunctionType)
    pending, seen = deque(roots), {}
    while pending:
        obj = pending.popleft()
        if isinstance(obj, ignored) or id(obj) in skipped or id(obj) in seen:
            continue
        seen[id(obj)] = obj
        yield obj
        if enters(obj):
            pending += _parts_of(obj)
            pending += used_by(obj) if used_by else ()


def pop_distinct(pending: list[Any]) -> Iterator[Any]:
    """Pop each object of `pending`, to which the caller may add, and yield it the first time."""
    seen = {}  # holds the objects, so that their ids are not reused
    while pending:
        value = pending.pop()
        if id(value) not in seen:
            seen[id(value)] = value
            yield value


def _attribute(obj: Any, name: str) -> Any:
    """Return an attribute of `obj` itself, without calling the user's `__getattr__`."""
    with suppress(AttributeError, ValueError):  # ValueError: a cell without a value
        return object.__getattribute__(obj, name)
    return ABSENT


@cache
def slots_of(kind: type) -> tuple[str, ...]:
    """Return the names of the attributes in the `__slots__` of a class and its bases."""
    return tuple(
        name
        for base in kind.__mro__
        if "__slots__" in vars(base)
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType)
    )


def is_users(function: FunctionType) -> bool:
    """Return whether `function` is the user's code, and not that of a library."""
    package = str(function.__module__).partition(".")[0]
    is_library = package == "decentral" or package in sys.stdlib_module_names
    return not is_library and "-packages" not in function.__code__.co_filename


@lru_cache(maxsize=1024)
def global_names(code: CodeType) -> tuple[set[str], set[str]]:
    """Return the global variables that `code` and its inner functions read, and assign."""
    instructions = instructions_of(code)
    read = {each.argval for each in instructions if each.opname == "LOAD_GLOBAL"}
    assigned = {each.argval for each in instructions if each.opname == "STORE_GLOBAL"}
    return read, assigned


def instructions_of(code: CodeType) -> list[dis.Instruction]:
    """Return the instructions of `code` and of its inner functions."""
    instructions = list(dis.get_instructions(code))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            instructions += instructions_of(constant)
    return instructions


def names_in(code: CodeType) -> set[str]:
    """Return the attributes and global variables that `code` and its inner functions use."""
    inner = [names_in(each) for each in code.co_consts if isinstance(each, CodeType)]
    return {*code.co_names}.union(*inner)
