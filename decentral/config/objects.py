"""Lets a config hold functions and other Python objects in place of names.

From Python, `task` may be the function that YAML names as `module:function`, and a topology may be
an object such as a graph. An importable object is stored by its name. Any other object is attached
to its name: it reaches the workers, but a config file can store only the name.
"""

import hashlib
import reprlib
import sys
from collections.abc import Mapping
from datetime import date
from enum import Enum
from functools import partial
from typing import Any

import numpy as np
from pydantic import BaseModel, ValidatorFunctionWrapHandler

from decentral.compat.module_paths import BEFORE_THE_CORE
from decentral.utils.matrices import as_array

_DATA = (
    *(str, bytes, int, float, complex, list, tuple, set, date, type(None)),
    *(Mapping, np.generic, BaseModel),
)


class ObjectName(str):
    """The name of an object that cannot be imported. The attribute `object` holds the object."""

    object: Any


def is_object(value: Any) -> bool:
    """Return whether `value` is an object that YAML cannot represent, or a list of such objects."""
    if isinstance(value, list | tuple):
        return len(value) > 0 and all(map(is_object, value))
    return not isinstance(value, _DATA)


def validate_name(value: Any, validate: ValidatorFunctionWrapHandler) -> str:
    """Validate a config's `name` field, which may be a string or a Python object.

    A string is checked by pydantic's handler `validate`. An object, such as a function or a graph,
    is converted to a name that refers to it.
    """
    if isinstance(value, ObjectName):
        return value
    if is_object(value):
        return name_of(value)
    module, _, attribute = validate(value).partition(":")
    if module == "__main__" and hasattr(sys.modules[module], attribute):
        return name_of(getattr(sys.modules[module], attribute))
    return value


def name_of(value: Any) -> str:
    """Return the name under which a config stores the Python object `value`.

    The name is `module:function`. If `value` cannot be imported by that name, the result is an
    ObjectName, a string that also holds the object.
    """
    attribute = getattr(value, "__qualname__", None)  # functions and classes have one
    module = (attribute and value.__module__) or "__main__"
    path = f"{BEFORE_THE_CORE.get(module, module)}:{attribute or _description(value)}"
    imported = sys.modules.get(module) if module != "__main__" else None
    if attribute is not None and getattr(imported, attribute, None) is value:
        return path
    name = ObjectName(path)
    name.object = value
    return name


def _description(value: Any, levels: int = 2) -> str:
    """Describe an object by its class and attributes, so that reports can tell objects apart.

    `levels` limits the recursion into attributes.
    """
    import networkx as nx  # slow to import, and only needed here

    items = value if isinstance(value, list | tuple) else [value]
    graphs = [item if (array := as_array(item)) is None else array for item in items]
    if all(isinstance(graph, nx.Graph | np.ndarray) for graph in graphs):
        links = repr(
            [
                graph.tolist()  # a mixing matrix
                if isinstance(graph, np.ndarray)
                else sorted(map(repr, graph.edges(data=True)))
                for graph in graphs
            ]
        )
        count = f"{len(graphs)} graphs, " if len(graphs) > 1 else ""
        return f"<Graph, {count}{hashlib.sha256(links.encode()).hexdigest()[:8]}>"
    parts = [type(value).__name__]
    settings = {} if callable(value) else getattr(value, "__dict__", {})
    if isinstance(value, partial):
        settings = {"func": value.func, **value.keywords}
    for name, setting in settings.items():
        if isinstance(setting, Enum):
            setting = setting.value
        if callable(setting):  # first, because a compiled module has a `__len__` that raises
            parts.append(f"{name}={getattr(setting, '__name__', type(setting).__name__)}")
            continue
        length = len(setting) if hasattr(setting, "__len__") and _ndim(setting) else None
        if length == 0:
            pass
        elif isinstance(setting, int | float | str | list | tuple) or not _ndim(setting):
            parts.append(f"{name}={reprlib.repr(setting)}")
        elif length is not None:  # such as data
            parts.append(f"{length} {name}")
        elif hasattr(setting, "__getitem__"):  # a Stream
            parts.append(f"{name}={type(setting).__name__}")
        elif levels and hasattr(setting, "__dict__"):
            parts.append(f"{name}={_description(setting, levels - 1)}")
    return f"<{' '.join(parts):.300}>"


def _ndim(value: Any) -> int:
    """Return `value.ndim`, or 1 if it has none. A 0-dimensional array does not support `len`."""
    return getattr(value, "ndim", 1)
