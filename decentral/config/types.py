"""What the keys of a config are made of: numbers with limits, sections, and things with a name."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, Generic, TypeVar

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, PlainSerializer, WrapValidator

from decentral.config.objects import validate_name

PositiveInt = Annotated[int, Field(gt=0)]
Count = Annotated[int, Field(ge=0)]
Probability = Annotated[float, Field(ge=0, le=1)]
NonNegative = Annotated[float, Field(ge=0, allow_inf_nan=False)]
Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]
AtLeastOne = Annotated[float, Field(ge=1, allow_inf_nan=False)]
Fraction = Annotated[float, Field(ge=0, lt=1)]
Share = Annotated[float, Field(gt=0, le=1)]
Chance = Annotated[float, Field(ge=1e-4, le=1)]  # of something that must happen now and then
# A name, or in Python an object in its place.
Name = Annotated[str, WrapValidator(validate_name), PlainSerializer(str, return_type=str)]

Held = TypeVar("Held")
Other = TypeVar("Other")

if TYPE_CHECKING:

    class Section(Generic[Held, Other]):
        """Tells editors what a key of `Config(...)` takes: what it holds later, its keys as a
        mapping, or something `Other` that stands for it."""

        def __get__(self, config: object, owner: Any) -> Held: ...
        def __set__(self, config: object, value: Held | Mapping[str, Any] | Other) -> None: ...

else:

    class Section:
        def __class_getitem__(cls, kinds):
            return kinds[0]


def default(value: Any) -> Any:
    """`value`. To type checkers, a default of type `Held` is no `Section`."""
    return value


class Keys(BaseModel):
    """The text under each key is its description in the documentation."""

    model_config = ConfigDict(
        extra="forbid", strict=True, frozen=True, use_attribute_docstrings=True
    )


class Choice(BaseModel):
    """Something chosen. Keys beyond the schema are its options, checked against its signature."""

    model_config = ConfigDict(
        extra="allow", strict=True, frozen=True, use_attribute_docstrings=True
    )

    @property
    def options(self) -> dict[str, Any]:
        return dict(self.model_extra or {})


class Component(Choice):
    """Something chosen by name."""

    name: str
    """Which one; its options stand beside the name."""


# A name alone is a component without options.
Named = Annotated[
    Component,
    BeforeValidator(lambda chosen: {"name": chosen} if isinstance(chosen, str) else chosen),
]
