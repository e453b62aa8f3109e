"""Finds out whether the user's code in a pass could write to objects that threads share.

A hook may hand an activation to the loss in a global dict, a class attribute or a closure. Such
objects are too many to search, so this module examines the code that runs instead.
"""

import dis
import sys
from collections.abc import Callable
from types import CodeType, FrameType

from decentral.utils.object_walk import is_users_code

STORES = {"STORE_GLOBAL", "STORE_ATTR", "STORE_SUBSCR", "STORE_SLICE"}
MUTATORS = {"append", "copy_", "extend", "insert", "put", "setattr", "setdefault", "update"}


def call_and_check_writes[T](function: Callable[[], T]) -> tuple[T, bool]:
    """Return `function()`, and whether any of the user's functions that it calls `_may_write`."""
    if sys.getprofile() is not None:  # a running profiler could not be restored
        return function(), True
    called: dict[CodeType, str] = {}  # with the name of the module

    def observe(frame: FrameType, *_: object) -> None:
        called[frame.f_code] = frame.f_globals.get("__name__", "")

    sys.setprofile(observe)
    try:
        result = function()
    finally:
        sys.setprofile(None)
    users = [code for code, module in called.items() if is_users_code(code, module)]
    return result, any(map(_may_write, users))


def _may_write(code: CodeType) -> bool:
    """Return whether `code` could assign more than local variables, or fill a container."""
    for instruction in dis.get_instructions(code):
        is_nonlocal = instruction.opname == "STORE_DEREF" and instruction.argval in code.co_freevars
        if is_nonlocal or instruction.opname in STORES:
            return True
    return not MUTATORS.isdisjoint(code.co_names)
