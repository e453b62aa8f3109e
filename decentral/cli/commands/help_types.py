"""Shows the types of options in `--help` as users write them, instead of as Python types."""

import re
from functools import partial
from typing import Any

from typer.core import TyperCommand, TyperGroup


def _without_python_types(parameters: list[Any]) -> list[Any]:
    """Show no type for a flag, and the type of one item for a repeatable option."""
    for parameter in parameters:
        parameter.display_type = partial(_plain_type, parameter)
    return parameters


def _plain_type(parameter: Any, ctx: Any) -> str:
    if getattr(parameter, "is_flag", False):
        return ""
    return re.sub(r"list\[(.*)\]", r"\1", type(parameter).display_type(parameter, ctx))


class Command(TyperCommand):
    def get_params(self, ctx: Any) -> list[Any]:
        return _without_python_types(super().get_params(ctx))


class Group(TyperGroup):
    def get_params(self, ctx: Any) -> list[Any]:
        return _without_python_types(super().get_params(ctx))
