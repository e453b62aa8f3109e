"""Rewords errors for callers of the Python API, who have arguments instead of flags.

Errors are written for the command line, and name flags such as `--out`. `decentral.run` and the
other public functions that have a command are wrapped by `advising_scripts`.
"""

import re
from collections.abc import Callable, Collection
from functools import wraps

from decentral.errors import RunError, UserError
from decentral.utils.signatures import signature

# `--resume` with the run directory, which ends the message, or else alone.
RESUME = re.compile(r"(?:decentral run |(?<=with ))--resume (?P<path>.+)$|(?<!launch )--resume\b")
# Another flag, with a value if the message advises one.
FLAG = re.compile(r"(?<!\S)--(?P<name>[a-z][a-z-]*)(?: (?P<value>(?!(?:or|such|as)\b)[^\s,;]+))?")


def advising_scripts[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Wrap `function`, so that its errors name its arguments instead of the command's flags.

    Only the text of an error changes. Its type, traceback and attributes stay.
    """
    parameters = signature(function).parameters

    @wraps(function)
    def advised(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return function(*args, **kwargs)
        except (UserError, RunError) as error:
            error.args = (_reworded(error, parameters),)
            raise

    advised.__module__ = "decentral"  # where pickle finds it
    return advised


def _reworded(error: UserError | RunError, parameters: Collection[str]) -> str:
    """Return the text of `error` for the caller of a function with these `parameters`."""
    resuming = next((name for name in ("resume", "auto_resume") if name in parameters), None)

    def resume(match: re.Match[str]) -> str:
        if resuming is not None:
            return f"{resuming}=True"
        return f"decentral.resume({match['path']!r})" if match["path"] else "decentral.resume"

    def argument(match: re.Match[str]) -> str:
        name, value = match["name"].replace("-", "_"), match["value"]
        if name == "auto_resume":
            return " ".join(filter(None, ["auto_resume=True", value]))
        if name not in parameters:  # of another program, such as `ray start --head`
            return match[0]
        return f"`{name}`" if value is None else f"{name}={value!r}"

    if isinstance(error, RunError):  # it may quote the user's code, which has its own flags
        return RESUME.sub(resume, str(error))
    key = error.key or ""
    text = FLAG.sub(argument, RESUME.sub(resume, str(error).removeprefix(f"{key}: ")))
    key = resuming or "directory" if key == "--resume" else FLAG.sub(argument, key).strip("`")
    return f"{key}: {text}" if key else text
