"""Walks the Python objects that a model or a loss holds, and finds them again in a copy.

A path leads from a root to one of its parts. It leads to the corresponding part in each deep copy.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from types import CellType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from torch import Tensor, nn

from decentral.tasks.compiled import original
from decentral.tasks.snapshot import MAX_ITEMS, MODULE_DICTS, PLAIN

ABSENT: Any = object()
_LEAVES = (*PLAIN, type, ModuleType, Tensor, np.ndarray)
_REFERENCES = {
    FunctionType: ("__closure__", "__defaults__", "__kwdefaults__"),
    CellType: ("cell_contents",),
    MethodType: ("__self__", "__func__"),
    partial: ("func", "args", "keywords"),
}
# A module's mode and hooks are not among its parts.
_TORCH_ATTRIBUTES = vars(nn.Module()).keys() - {*MODULE_DICTS}


class Step(NamedTuple):
    """The name of an attribute, or the key or index of an item."""

    key: Any
    is_attribute: bool = False


Path: TypeAlias = tuple[Step, ...]


def parts_of(obj: Any) -> dict[Step, Any]:
    """Return the attributes and items of `obj`. A long sequence holds data, and has no parts."""
    if isinstance(obj, _LEAVES):
        return {}
    names = _REFERENCES.get(type(obj)) or _slots_of(type(obj))
    parts = {Step(name, True): _attribute(obj, name) for name in names}
    if type(obj).__dictoffset__ and type(obj) not in _REFERENCES:
        skipped = _TORCH_ATTRIBUTES if isinstance(obj, nn.Module) else ()
        parts |= {Step(name, True): v for name, v in vars(obj).items() if name not in skipped}
    if isinstance(obj, dict):
        parts |= {Step(key): value for key, value in dict.items(obj)}
    elif isinstance(obj, list | tuple) and len(obj) <= MAX_ITEMS:
        parts |= {Step(index): value for index, value in enumerate(obj)}
    return parts


def walk(
    roots: Iterable[Any],
    skipped: Collection[int] = (),
    enters: Callable[[Any], bool] = lambda _: True,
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


def follow(root: Any, path: Sequence[Step]) -> Any:
    """Return the part of `root` at `path`, or `ABSENT`."""
    obj = root
    for step in path:
        if step.is_attribute:
            obj = _attribute(obj, step.key)
        elif isinstance(obj, dict):
            obj = dict.get(obj, step.key, ABSENT)
        elif isinstance(obj, list | tuple) and step.key in range(len(obj)):
            obj = obj[step.key]
        else:
            return ABSENT
        obj = uncompiled(obj)
    return obj


def assign(obj: Any, step: Step, value: Any) -> None:
    """Set a part of `obj`, or remove it if `value` is `ABSENT`. No setter of the user's is run."""
    if step.is_attribute and step.key not in (_REFERENCES.get(type(obj)) or _slots_of(type(obj))):
        obj = vars(obj)
    elif step.is_attribute:
        if value is not ABSENT:
            object.__setattr__(obj, step.key, value)
        return
    if value is ABSENT:
        obj.pop(step.key, None)
    else:
        obj[step.key] = value


def name_of(path: Path) -> str:
    """Return a path as the user would write it, such as `model.encoder.beta`."""
    keys = [str(step.key).strip("<>") for step in path]
    return ".".join(key for key in keys if key not in (*MODULE_DICTS, "__self__"))


def uncompiled(obj: Any) -> Any:
    """Return `obj` without the wrapper of `torch.compile`, which the copies of a model lack."""
    return original(obj) if isinstance(obj, nn.Module) else obj


def _attribute(obj: Any, name: str) -> Any:
    """Return an attribute of `obj` itself, without calling the user's `__getattr__`."""
    with suppress(AttributeError, ValueError):  # ValueError: a cell without a value
        return object.__getattribute__(obj, name)
    return ABSENT


@cache
def _slots_of(kind: type) -> tuple[str, ...]:
    return tuple(
        name
        for base in kind.__mro__
        if "__slots__" in vars(base)
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType)
    )
