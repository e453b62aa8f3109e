"""Finds the part of a user's object because of which a copy or a pickle has failed."""

import inspect
from collections import deque
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Any

from torch import Tensor, nn

from decentral.errors import UserError, first_line
from decentral.inspection.snapshot import is_library_class

MAX_OBJECTS = 10**6  # to search


def copy_error(purpose: str, root: object, name: str, error: Exception) -> UserError | None:
    """Explain the `error` from copying `root`, or return None if no part of it is the cause.

    `purpose` says why `root` is copied, and `name` begins the paths of its parts.
    """
    seen = {id(root): root}  # the values keep the ids unique
    # Each entry has a path and an object, and the outermost library object that holds it.
    waiting: deque[tuple[str, Any, tuple[str, Any] | None]] = deque([(name, root, None)])
    while waiting and len(seen) < MAX_OBJECTS:
        path, obj, holder = waiting.popleft()
        try:
            parts = [*_parts(obj)]
        except Exception as own:  # `__reduce_ex__` and `__new__` may raise anything
            if str(own) == str(error):
                return _error(purpose, *(holder or (path, obj)), error)
            continue  # the copy has handled this object in another way
        if holder is None and not _is_transparent(obj):
            holder = path, obj
        for key, part in parts:
            if id(part) not in seen:
                seen[id(part)] = part
                waiting.append((f"{path}.{key}" if key and path else key or path, part, holder))
    return None


def _error(purpose: str, path: str, obj: object, error: Exception) -> UserError:
    remedy = "remove it, and log with loggers=[tensorboard] or in a callback"
    if "Writer" not in type(obj).__name__:
        remedy = "keep it outside, or create it where it is used"
    if isinstance(obj, nn.Module):
        remedy = "remove it, or define its __deepcopy__. For a moving average, set ema=0.999"
    return UserError(
        f"{purpose}, but {path} ({type(obj).__name__}) cannot be copied:"
        f" {first_line(error)}; {remedy}"
    )


def _is_transparent(obj: object) -> bool:
    """Return whether `obj` only holds things that the user has named, unlike a library's object."""
    library = type(obj).__module__.partition(".")[0]
    is_holder = library in ("builtins", "collections", "functools", "types", "decentral")
    return is_holder or isinstance(obj, nn.Module) or not is_library_class(type(obj))


def _parts(obj: Any) -> Iterator[tuple[str, Any]]:
    """Yield what a copy of `obj` copies too, with names. Raise if `obj` itself cannot be copied."""
    if type(obj) in (str, bytes, int, float, type(None)) or isinstance(obj, Tensor | ModuleType):
        return
    if isinstance(obj, type | FunctionType):
        yield from _script_parts(obj)
    elif type(obj) is dict:
        # The entries of a module's `_modules` are its attributes.
        yield from (("" if str(key)[:1] == "_" else str(key), part) for key, part in obj.items())
    elif isinstance(obj, tuple | list):
        yield from zip(getattr(obj, "_fields", map(str, range(len(obj)))), obj, strict=True)
    elif not isinstance(reduced := obj.__reduce_ex__(4), str):
        create, arguments, *state = reduced
        if isinstance(obj, nn.Module):
            create(*arguments)
        yield from (("", part) for part in (type(obj), *arguments, *state[:1]))
        if isinstance(obj, dict):
            yield "", dict(obj)


def _script_parts(definition: type | FunctionType) -> Iterator[tuple[str, Any]]:
    """Yield what a script's class or function refers to. Others are pickled by their names."""
    if definition.__module__ != "__main__" and "<locals>" not in definition.__qualname__:
        return
    if isinstance(definition, type):
        yield from ((k, v) for k, v in vars(definition).items() if isinstance(v, FunctionType))
    else:
        variables = inspect.getclosurevars(definition)
        yield from {**variables.globals, **variables.nonlocals}.items()
