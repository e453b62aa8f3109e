"""Lists the numbers that configure a task, as a part of its fingerprint.

A new process imports the user's modules afresh, so it lacks what the main program has set in them.
"""

import dis
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from decentral.inspection.object_walk import instructions_of
from decentral.inspection.outer_state import users_functions
from decentral.inspection.snapshot import is_library_class, is_library_module
from decentral.tasks.checks.fingerprint import ON_GPU, Fingerprint
from decentral.tasks.task import Task

MAX_DEPTH = 3  # as in `config.model.dropout`
REMEDY = (
    "A new process imports your modules afresh, so it lacks the settings that the main program has"
    ' made. Pass them as options of the task, as in task={"name": make_task, "dropout": 0.1}'
)


def variables_fingerprint(task: Task) -> Fingerprint:
    """Return the numbers that the loss, the hooks and the layers read from global variables."""
    return numbers_read_by([task.loss, *task.hooks.values(), *task.model.modules()])


def numbers_read_by(callables: Iterable[Any]) -> Fingerprint:
    """Return the numbers that the user's code in `callables` reads from global variables.

    A number that this code assigns is state of the training, and is left out.
    """
    functions = [*users_functions(callables)]
    codes = {function: instructions_of(function.__code__) for function in functions}
    assigned, changed_dicts = set(), set()
    for function, code in codes.items():
        assigned |= _arguments(code, "STORE_GLOBAL", "STORE_ATTR")
        if _arguments(code, "STORE_SUBSCR") or "update" in _arguments(code, "LOAD_ATTR"):
            values = map(function.__globals__.get, _arguments(code, "LOAD_GLOBAL"))
            changed_dicts |= {id(value) for value in values if isinstance(value, dict)}
    entries: Fingerprint = {}
    for function, code in codes.items():
        keys = _arguments(code, "LOAD_ATTR", "LOAD_CONST") - assigned
        file = Path(function.__code__.co_filename).stem  # a script's module has several names
        for name in sorted(_arguments(code, "LOAD_GLOBAL") - assigned):
            value = function.__globals__.get(name)
            if id(value) not in changed_dicts:
                entries |= _numbers(f"the variable {file}.{name}", value, keys, MAX_DEPTH)
    return entries


def attributes_fingerprint(task: Task) -> Fingerprint:
    """Return the floats that the layers and the loss hold, such as the rate of a dropout."""
    owners = {"loss": task.loss, **dict(task.model.named_modules(prefix="model"))}
    return {
        f"{path}.{name}": value
        for path, owner in owners.items()
        for name, value in getattr(owner, "__dict__", {}).items()
        if isinstance(value, float)
    }


def _arguments(code: list[dis.Instruction], *operations: str) -> set[Any]:
    return {each.argval for each in code if each.opname in operations}


def _numbers(path: str, value: Any, keys: Collection[Any], depth: int) -> Iterator[tuple[str, Any]]:
    """Yield `value` if it is a number, or else the numbers under those of its `keys`."""
    if isinstance(value, bool) and torch.cuda.device_count():
        yield path + ON_GPU, value  # a flag may say whether this process has a GPU
    elif isinstance(value, int | float):
        yield path, value
    elif depth > 1:
        for key, entry in _entries(value).items():
            if key in keys:
                yield from _numbers(f"{path}.{key}", entry, keys, depth - 1)


def _entries(value: Any) -> Mapping[Any, Any]:
    """Return the entries of a dict, or the attributes of a user's module, class or object."""
    if isinstance(value, dict):
        return value
    if isinstance(value, ModuleType):
        is_library = is_library_module(value.__name__)
    else:
        is_library = is_library_class(value if isinstance(value, type) else type(value))
    return {} if is_library else getattr(value, "__dict__", {})
