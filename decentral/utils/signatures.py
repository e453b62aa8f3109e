"""Reads the signatures of functions."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of `function`, also if only type checkers know a name in its hints."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)  # noqa: TID251
