"""Shows the types of options in `--help` as users write them, instead of as Python types."""

import re
from typing import Any

from typer.core import TyperCommand, TyperGroup


def _without_python_types(parameters: list[Any]) -> list[Any]:
    """Show no type for a flag, and the type of one item for a repeatable option.

    Older versions of Typer have no `display_type`, and do this by themselves.
    """
    for parameter in parameters:
        if (display := getattr(type(parameter), "display_type", None)) is not None:

            def plain(ctx: Any, parameter: Any = parameter, display: Any = display) -> str:
                if getattr(parameter, "is_flag", False):
                    return ""
                return re.sub(r"list\[(.*)\]", r"\1", display(parameter, ctx))

            parameter.display_type = plain
    return parameters


class Command(TyperCommand):
    def get_params(self, ctx: Any) -> list[Any]:
        return _without_python_types(super().get_params(ctx))


class Group(TyperGroup):
    def get_params(self, ctx: Any) -> list[Any]:
        return _without_python_types(super().get_params(ctx))
