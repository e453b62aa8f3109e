"""Warns if a loop steps its original optimizer instead of the one that `wrap` returned.

The workers would never average, and nothing else would reveal it.
"""

from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

from decentral.utils.messages import warn

STEPS = 3  # before the warning: libraries take single steps to create an optimizer's state
_hooks: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()  # by optimizer, which may be wrapped anew


def watch(optimizers: Iterable[Any]) -> None:
    """Add hooks that warn if the loop steps these optimizers instead of the result of `wrap`."""
    for optimizer in optimizers:
        stop_watching([optimizer])
        with suppress(AttributeError):  # not all call torch's __init__
            _hooks[optimizer] = optimizer.register_step_pre_hook(_Warning())


def stop_watching(optimizers: Iterable[Any]) -> None:
    """Remove the warning hooks that `watch` added to these optimizers."""
    for optimizer in optimizers:
        if (hook := _hooks.pop(optimizer, None)) is not None:
            hook.remove()


class _Warning:
    """A step hook that warns if the loop steps its original optimizer, not the wrapped one."""

    def __init__(self) -> None:
        self._steps = count(1)

    def __call__(self, *_: Any) -> None:
        """Count a direct step of the unwrapped optimizer, and warn when the count is `STEPS`."""
        if next(self._steps) == STEPS:
            warn(
                "The loop steps the optimizer that it has given to wrap, so the workers do not"
                " average. Call step on the one that wrap has returned: opt = wrap(model, opt, ...)"
            )
