"""Overrides methods of individual objects of other libraries, and restores them."""

from collections.abc import Callable
from typing import Any

from decentral.errors import require_attribute


class Replaced:
    """Temporarily overrides (monkey-patches) methods of other libraries' objects."""

    def __init__(self) -> None:
        self._before: list[tuple[Any, str, Any]] = []

    def add(self, owner: Any, name: str, function: Callable[..., Any]) -> None:
        """Override `owner.name` with `function`, whose first argument is the original method."""
        method = require_attribute(owner, name)
        self._before.append((owner, name, vars(owner).get(name)))
        setattr(owner, name, lambda *arguments, **named: function(method, *arguments, **named))

    def release(self) -> None:
        """Restore the original methods."""
        while self._before:
            owner, name, original = self._before.pop()
            delattr(owner, name) if original is None else setattr(owner, name, original)
