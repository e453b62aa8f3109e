"""Replaces methods of other libraries' objects, one object at a time, and gives them back."""

from collections.abc import Callable
from typing import Any

from decentral.errors import require_attribute


class Replaced:
    """Hooks do not show all that is needed, such as the loss of a step or the source of batches."""

    def __init__(self) -> None:
        self._before: list[tuple[Any, str, Any]] = []

    def add(self, owner: Any, name: str, function: Callable[..., Any]) -> None:
        """Let `function` stand for a method of this one object. It gets the method first."""
        method = require_attribute(owner, name)
        self._before.append((owner, name, vars(owner).get(name)))
        setattr(owner, name, lambda *arguments, **named: function(method, *arguments, **named))

    def release(self) -> None:
        """Give the objects their own methods back."""
        while self._before:
            owner, name, own = self._before.pop()
            delattr(owner, name) if own is None else setattr(owner, name, own)
