"""The config keys of each kind of fault that a run can simulate (docs/faults.md)."""

from typing import Annotated, Any, Literal

from pydantic import Field, create_model, model_validator

from decentral.config.types import Keys
from decentral.utils.numbers import AtLeastOne, Count, PositiveInt, Probability


class KillFault(Keys):
    """A worker dies, and `on_worker_failure` determines what happens next."""

    kind: Literal["kill"]
    worker: Count
    """The worker that dies."""
    step: Count
    """The step before which it dies."""


class JoinFault(Keys):
    """An absent worker rejoins the run."""

    kind: Literal["join"]
    worker: Count
    """The worker that rejoins."""
    step: Count
    """The step before which it rejoins."""


class _Window(Keys):
    """A fault that lasts from one step to another."""

    start: Count = 0
    """The first step with the fault."""
    stop: PositiveInt | None = None
    """The first step after the fault; by default the fault lasts to the end of the run."""

    @model_validator(mode="after")
    def _check_not_empty(self) -> _Window:
        if self.stop is not None and self.stop <= self.start:
            raise ValueError(
                f"steps are start .. stop-1, so stop must be above start; stop is {self.stop} and"
                f" start {self.start}"
            )
        return self

    def covers(self, step: int) -> bool:
        return self.start <= step and (self.stop is None or step < self.stop)


class CutFault(_Window):
    """Two workers cannot reach each other."""

    kind: Literal["cut"]
    link: Annotated[list[Count], Field(min_length=2, max_length=2)]
    """The two workers."""


class SlowFault(_Window):
    """A worker computes slowly."""

    kind: Literal["slow"]
    worker: Count
    """The slow worker."""
    factor: AtLeastOne
    """The duration of its steps, as a multiple of a normal step."""


class LoseFault(_Window):
    """Messages between neighbours are lost."""

    kind: Literal["lose"]
    probability: Probability
    """The probability that a message is lost."""
    of: Literal["exchanges", "messages"] = "exchanges"
    """`exchanges` loses both messages between two neighbours together; `messages` loses each
    independently."""


class DelayFault(_Window):
    """Messages between neighbours arrive late; in the simulator only."""

    kind: Literal["delay"]
    probability: Probability
    """The probability that a message is delayed."""
    steps: PositiveInt
    """The delay, in steps."""


_RETURN: dict[str, Any] = {  # `return` cannot be the name of an attribute in a class body
    "return": (Probability, Field(description="The probability per step that a worker returns."))
}


class ChurnFault(create_model("_Churn", __base__=_Window, **_RETURN)):
    """Workers leave and return at random; in the simulator only."""

    kind: Literal["churn"]
    leave: Probability
    """The probability per step that a worker leaves."""

    @property
    def return_(self) -> float:
        """The probability per step that an absent worker returns (the config key `return`)."""
        return getattr(self, "return")


Fault = Annotated[
    KillFault | JoinFault | CutFault | SlowFault | LoseFault | DelayFault | ChurnFault,
    Field(discriminator="kind"),
]
