"""Refuses a step of the original optimizer instead of the one that `wrap` returned.

The workers would not average, and nothing else would reveal it.
"""

import gc
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, ref

from decentral.errors import UserError

_hooks: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()  # by optimizer, which may be wrapped anew


def watch(optimizers: Iterable[Any], while_alive: object | None = None) -> None:
    """Make the steps of `optimizers` raise, until `stop_watching` or the end of `while_alive`."""
    owner = None if while_alive is None else ref(while_alive)
    for optimizer in optimizers:
        stop_watching([optimizer])
        with suppress(AttributeError):  # not all call torch's __init__
            _hooks[optimizer] = optimizer.register_step_pre_hook(partial(_refuse_step, owner))


def stop_watching(optimizers: Iterable[Any]) -> None:
    """Remove the hooks that `watch` added to these optimizers."""
    for optimizer in optimizers:
        if (hook := _hooks.pop(optimizer, None)) is not None:
            hook.remove()


def _refuse_step(owner: ref[object] | None, optimizer: Any, args: Any, kwargs: Any) -> None:
    """Raise UserError if the step would train the model, and `owner` has not been deleted."""
    groups = optimizer.param_groups
    if all(float(group.get("lr", 1)) == 0 for group in groups):
        return  # libraries take such a step to create an optimizer's state
    has_closure = any(map(callable, [*args[1:], *kwargs.values()]))
    if not has_closure and all(p.grad is None for group in groups for p in group["params"]):
        return
    if owner is not None and owner() is not None:
        gc.collect()  # only reference cycles may be keeping it
    if owner is None or owner() is not None:
        raise UserError(
            "the loop steps the optimizer that it has given to wrap, so the workers would not"
            " average; step the one that wrap returns: optimizer = wrap(model, optimizer, ...). To"
            " continue on each worker alone, first call average() on that one"
        )
