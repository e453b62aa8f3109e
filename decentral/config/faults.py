"""The faults that a run can simulate: the keys of each kind (docs/faults.md)."""

from typing import Annotated, Any, Literal

from pydantic import Field, create_model, model_validator

from decentral.config.types import Count, Keys, PositiveInt, Probability


class KillFault(Keys):
    """A worker dies; `on_worker_failure` decides what follows."""

    kind: Literal["kill"]
    worker: Count
    """The worker that dies."""
    step: Count
    """The step before which it dies."""


class JoinFault(Keys):
    """A worker that is away comes back."""

    kind: Literal["join"]
    worker: Count
    """The worker that comes."""
    step: Count
    """The step before which it comes."""


class _Window(Keys):
    """A fault that lasts from one step to another."""

    start: Count = 0
    """The first step with the fault."""
    stop: PositiveInt | None = None
    """The first step without it again; by default it lasts to the end of the run."""

    @model_validator(mode="after")
    def _some_step(self) -> "_Window":
        if self.stop is not None and self.stop <= self.start:
            raise ValueError(
                f"steps are start .. stop-1, so stop must be above start; stop is {self.stop} and"
                f" start {self.start}"
            )
        return self

    def covers(self, step: int) -> bool:
        """Whether `step` is one of them."""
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
    factor: Annotated[float, Field(ge=1, allow_inf_nan=False)]
    """How many times as long its steps take."""


class LoseFault(_Window):
    """Messages between neighbours are lost."""

    kind: Literal["lose"]
    probability: Probability
    """How likely it is that a message is lost."""
    of: Literal["exchanges", "messages"] = "exchanges"
    """Lose both messages of two neighbours together, or each message by itself."""


class DelayFault(_Window):
    """Messages between neighbours arrive late; in the simulator only."""

    kind: Literal["delay"]
    probability: Probability
    """How likely a delay is."""
    steps: PositiveInt
    """How many steps late the message arrives."""


_RETURN: dict[str, Any] = {  # `return` cannot be the name of an attribute in a class body
    "return": (Probability, Field(description="How likely an absent worker returns at a step."))
}


class ChurnFault(create_model("_Churn", __base__=_Window, **_RETURN)):
    """Workers leave and return at random; in the simulator only."""

    kind: Literal["churn"]
    leave: Probability
    """How likely a worker leaves at a step."""

    @property
    def return_(self) -> float:
        return getattr(self, "return")


Fault = Annotated[
    KillFault | JoinFault | CutFault | SlowFault | LoseFault | DelayFault | ChurnFault,
    Field(discriminator="kind"),
]
