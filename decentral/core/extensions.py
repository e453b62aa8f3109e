"""The interfaces through which optional features take part in the steps of a replica."""

from contextlib import AbstractContextManager
from typing import Any, Protocol

from decentral.core.replica import Replica
from decentral.core.rule import StepRule
from decentral.core.segment import Segment


class Extension:
    """Acts before or after each step, or adds to the replica's state. By default, it does nothing.

    A task's hooks and the moving average of the model are extensions.
    """

    def before_step(self, segment: Segment, step: int) -> None:
        """Act before the step rule runs."""

    def after_step(self, replica: Replica, segment: Segment, step: int) -> None:
        """Act after the step's average, and before the learning rate changes."""

    def state_dict(self) -> dict[str, Any]:
        """Return the entries for the replica's state. Tensors need not be copied."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the entries of `state_dict` from a replica's state."""


class Recipe(Protocol):
    """Begins a run with another step rule, and adapts the steps after that warm-up."""

    warmup_rule: StepRule

    def is_warmup(self, step: int) -> bool:
        """Return whether the current or a later `step` belongs to the warm-up."""
        ...

    def start(self, replica: Replica) -> None:
        """Initialize the recipe's entries of `replica.state`."""

    def following(self, replica: Replica, step: int) -> AbstractContextManager[None]:
        """Return the context in which `replica` takes `step`."""
        ...
