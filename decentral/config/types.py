"""The building blocks of the config schema: bounded numbers, sections and named components."""

import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    PlainSerializer,
    WrapValidator,
    model_serializer,
    model_validator,
)

from decentral.config.objects import validate_name
from decentral.utils.numbers import PositiveInt

# A name, or a Python object that replaces it.
Name = Annotated[str, WrapValidator(validate_name), PlainSerializer(str, return_type=str)]
EPOCH = "epoch"


class OneEpoch(int):
    """The steps of an interval that the user has given as EPOCH."""


def _validate_steps_or_share(value: Any) -> Any:
    is_steps = type(value) is int and value >= 0
    if not (is_steps or (type(value) is float and 0 <= value < 1)):
        raise ValueError("must be a whole number of steps, or a share of the run below 1")
    return value


StepsOrShare = Annotated[int | float, BeforeValidator(_validate_steps_or_share)]


def _stored_interval(value: Any) -> Any:
    return int(value) if isinstance(value, OneEpoch) else value


# A number of steps. It may be given as EPOCH, which epochs.py replaces before a run starts.
Interval = Annotated[
    PositiveInt,
    WrapValidator(lambda value, validate: value if value == EPOCH else validate(value)),
    PlainSerializer(_stored_interval),
]
NEVER = "never"
_DURATION = re.compile(r"(\d+(?:\.\d+)?) ?(s|m|min|h)")
_UNIT_S = {"s": 1, "m": 60, "min": 60, "h": 3600}


def duration_s(text: str) -> float | None:
    """Return the seconds of a duration such as `90s`, `5m` or `1.5h`, or None for another text."""
    match = _DURATION.fullmatch(text)
    return None if match is None else float(match[1]) * _UNIT_S[match[2]]


def _validate_checkpoint_interval(value: Any, validate: Callable[[Any], Any]) -> Any:
    if not isinstance(value, str):
        return validate(value)
    text = value.strip().lower()
    if text not in (EPOCH, NEVER) and not duration_s(text):
        raise ValueError(
            f"must be a number of steps, a duration such as 90s, 5m or 2h, {EPOCH} or {NEVER}"
        )
    return text


# An `Interval`, a duration, or NEVER.
if TYPE_CHECKING:
    CheckpointInterval = int | str
else:
    CheckpointInterval = Annotated[
        PositiveInt,
        WrapValidator(_validate_checkpoint_interval),
        PlainSerializer(_stored_interval),
    ]


if TYPE_CHECKING:

    class Section[Held, Other]:
        """Describes a key of `Config(...)` to type checkers.

        The attribute has the type `Held`. The constructor also accepts a mapping or an `Other`.
        `Other` is `object` if the key takes classes of higher layers, such as a Task.
        """

        def __get__(self, config: object, owner: Any) -> Held: ...
        def __set__(self, config: object, value: Held | Mapping[str, Any] | Other) -> None: ...

else:

    class Section:
        def __class_getitem__(cls, kinds):
            """Make `Section[Held, Other]` evaluate to the plain type `Held` at run time."""
            return kinds[0]


def default(value: Any) -> Any:
    """Return `value` unchanged, typed as Any so that type checkers accept it as a field default."""
    return value


class Keys(BaseModel):
    """A config section with fixed keys. The docstring under a key describes it in the manual."""

    model_config = ConfigDict(
        extra="forbid", strict=True, frozen=True, use_attribute_docstrings=True
    )

    def __setstate__(self, state: dict[Any, Any]) -> None:
        """Load a pickled section. The keys that have been added since then get their defaults."""
        values = dict(state["__dict__"])
        for key, field in type(self).model_fields.items():
            if key not in values:
                values[key] = field.get_default(call_default_factory=True)
        super().__setstate__(state | {"__dict__": values})


class Choice(BaseModel):
    """A config section that selects a function. Its extra keys are the function's options."""

    model_config = ConfigDict(
        extra="allow", strict=True, frozen=True, use_attribute_docstrings=True
    )

    @property
    def options(self) -> dict[str, Any]:
        """The section's undeclared keys, which are passed to the function that it selects."""
        return dict(self.model_extra or {})

    @model_serializer(mode="wrap")
    def _serialize(self, serialize: Callable[[Any], dict[str, Any]]) -> dict[str, Any]:
        """Keep the options that are None, even with `exclude_none`: a user's function gets them."""
        return serialize(self) | {name: None for name, each in self.options.items() if each is None}


class Kind(Choice):
    """A config section that selects a function by `kind`. A kind alone is short for the section."""

    @model_validator(mode="before")
    @classmethod
    def _written_out(cls, chosen: Any) -> Any:
        return {"kind": chosen} if isinstance(chosen, str) else chosen


class Component(Choice):
    """A config section that selects a function by `name`."""

    name: str
    """The name of the component. Its options go in the same section."""

    @property
    def is_own(self) -> bool:
        """Whether `name` selects the user's own code, as `module:function`, and no built-in."""
        return ":" in self.name


# A name alone is a component without options.
Named = Annotated[
    Component,
    BeforeValidator(lambda chosen: {"name": chosen} if isinstance(chosen, str) else chosen),
]
