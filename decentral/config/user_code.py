"""Imports a user's own task or method, and finds the user's lines in a stack."""

import importlib
import os
import runpy
import sys
import sysconfig
import traceback
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

import torch

from decentral.config.given import FUNCTION_SECTIONS, is_user_defined
from decentral.config.objects import ObjectName
from decentral.config.options import becomes_float, bind, call, untyped_parameters
from decentral.config.paths import expand_home
from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.utils.generators import generator_states, set_generator_states
from decentral.utils.signatures import signature

# Stack frames in decentral and torch do not help to explain an error in the user's code.
_PACKAGES = tuple(
    os.path.join(folder, "")
    for folder in (os.path.dirname(os.path.dirname(__file__)), os.path.dirname(torch.__file__))
)
_LIBRARIES = tuple(os.path.join(sysconfig.get_path(name), "") for name in ("stdlib", "purelib"))
_FALSE = ("no", "n", "off", "false", "f", "0", "none", "null", "disabled")


def call_named(
    table: Mapping[str, Callable[..., Any]],
    name: str,
    options: Mapping[str, Any],
    key: str,
    beside: Collection[str],
    **given: Any,
) -> Any:
    """Call the built-in or user-defined function `name`, after validating its options.

    Args:
        table: the built-in functions, by name.
        name: a key of `table`, a user's `module:function`, or an ObjectName (a name that holds a
            Python object). If that object is not callable, it is returned as it is.
        options: the function's options from the config.
        key: the config key of the section with the options, for error messages.
        beside: other keys that the same section allows, for error messages.
        **given: further arguments, which the config cannot set.
    """
    if ":" not in name:
        return call(table, name, options, key, key, beside, **given)
    function = named_object(name, f"{key}.name")
    if not callable(function):
        if options:
            option = next(iter(options))
            message = f"{name} is no function, so it takes no options; remove it"
            raise UserError(message, f"{key}.{option}")
        return function
    parameters = signature(function).parameters
    missing = [parameter for parameter in given if parameter not in parameters]
    if missing and not any(p.kind is p.VAR_KEYWORD for p in parameters.values()):
        raise UserError(f"{name} must have the parameter {missing[0]}; add it", f"{key}.name")

    def attempt(integers: Mapping[str, int]) -> Any:
        bound = bind(function, options, key, given, name, beside)  # a call may modify its options
        try:
            return function(**given, **{**bound, **integers})
        except UserError, MemoryError:
            raise
        except Exception as error:
            raise UserError(f"{name} failed: {error_with_frames(error)}", f"{key}.name") from error

    defaults = untyped_parameters(function)
    integers = {name: n for name, n in options.items() if becomes_float(n, defaults.get(name))}
    return _retry_with_integers(attempt, integers, key)


def _retry_with_integers[T](
    attempt: Callable[[Mapping[str, int]], T], integers: Mapping[str, int], key: str
) -> T:
    """Return `attempt({})`, or `attempt(integers)` if that raises UserError.

    A parameter with a float default may also take a count, as `test_size` does in scikit-learn.
    Both attempts begin with the same states of the random generators.

    Args:
        attempt: calls a user's function, with the given values in place of its converted options.
        integers: the options that the function gets as floats. Without any, there is no retry.
        key: the config key of the section with the options, for error messages.

    Raises:
        UserError: if both attempts fail. It has both errors if they differ, because either of them
            may result from the wrong type and hide the real fault.
    """
    if not integers:
        return attempt({})
    states = generator_states()
    try:
        return attempt({})
    except UserError as error:
        with_floats = error.message  # the traceback would keep the data of this call in memory
    set_generator_states(states)
    try:
        return attempt(integers)
    except UserError as error:
        if error.message == with_floats:
            raise
        floats = ", ".join(f"{key}.{name}={float(n)}" for name, n in integers.items())
        counts = ", ".join(f"{key}.{name}={n}" for name, n in integers.items())
        raise UserError(
            f"with {floats}: {with_floats}\nwith {counts}: {error.message}\n"
            "A parameter with a float default gets an integer as a float, and unchanged if that"
            " fails. To settle the type, annotate the parameter",
            error.key,
        ) from error


def user_function(config: Config, key: str) -> Callable[..., Any] | None:
    """Return the user's function that the section `key` names, or None if it names none."""
    name = getattr(getattr(config, key), "name", None)
    if name is None or not is_user_defined(name):
        return None
    function = named_object(name, f"{key}.name")
    return function if callable(function) else None


def check_flags(config: Config) -> None:
    """Raise UserError if a user's function would take a text such as "no" for true."""
    for key in FUNCTION_SECTIONS:
        if (function := user_function(config, key)) is None:
            continue
        for name, default in untyped_parameters(function).items():
            value = getattr(config, key).options.get(name)
            if isinstance(default, bool) and isinstance(value, str) and value.lower() in _FALSE:
                raise UserError(
                    f"must be true or false; got the text {value!r}, which Python counts as true."
                    " Set false, or annotate the parameter if it takes a text",
                    f"{key}.{name}",
                )


def named_object(name: str, key: str) -> Any:
    """Return the object that an ObjectName holds, or else `import_function(name, key)`."""
    return name.object if isinstance(name, ObjectName) else import_function(name, key)


def import_function(path: str, key: str) -> Callable[..., Any]:
    """Import the function that `path` names as `module:function`.

    Raises:
        UserError: for the config key `key`, if the module or function is missing or the import
            fails.
    """
    module_name, _, attribute = path.partition(":")
    if module_name == "__main__" or "<" in attribute:
        raise UserError(
            f"this config has only the name of {attribute}, which cannot be imported; start from"
            f" Python, and give it again: **{{{key!r}: ...}}",
            key,
        )
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        raise UserError(
            f"cannot import {path!r}: {error}; write module:function, with the module in the"
            " working directory or installed",
            key,
        ) from None
    except Exception as error:
        reason = error_with_frames(error)
        raise UserError(f"importing {module_name} failed: {reason}", key) from error
    function = getattr(module, attribute, None)
    if not callable(function):
        raise UserError(f"{module_name} has no function {attribute!r}", key)
    return function


def find_function(path: str, key: str) -> Callable[..., Any]:
    """Load a function from `module:function`, or from a file, as in `train.py:train`.

    Other machines need no copy of the file, because the function is pickled together with
    everything that it uses from the file.
    """
    file, _, name = path.rpartition(":")
    if not file.endswith(".py"):
        return import_function(path, key)
    file = str(expand_home(file))
    sys.path.insert(0, os.path.dirname(os.path.abspath(file)))
    try:
        function = runpy.run_path(file, run_name=Path(file).stem).get(name)
    except OSError as error:
        raise UserError(f"cannot read {file}: {error.strerror}", key) from None
    except Exception as error:
        raise UserError(f"{file} failed: {error_with_frames(error)}", key) from error
    if not callable(function):
        raise UserError(f"{file} has no function {name!r}", key)
    return function


def error_with_line(error: Exception) -> str:
    """Format an exception as one line, with the last line of the user's code that led to it."""
    frame = _own_frames(error)[-1]
    return f"{type(error).__name__}: {error} ({frame.filename}:{frame.lineno})"


def error_with_frames(error: Exception) -> str:
    """Format an exception like `error_with_line`, and add the user's frames below that line.

    A single frame that has raised the exception itself is not repeated.
    """
    frames = _own_frames(error)
    if frames == traceback.extract_tb(error.__traceback__)[-1:] or not has_user_frame(error):
        return error_with_line(error)
    return f"{error_with_line(error)}\n{''.join(traceback.format_list(frames))}".rstrip()


def _own_frames(error: BaseException) -> list[traceback.FrameSummary]:
    """Return the frames of `error` in the user's code. Without any, return the innermost frame."""
    # A TorchFunctionMode only forwards a call, so the error belongs to the line of its caller.
    calls = traceback.extract_tb(error.__traceback__)
    frames = [frame for frame in calls if frame.name != "__torch_function__"]
    own = [frame for frame in frames if _is_users_file(frame.filename)]
    # The user's code may be installed as a package.
    of_libraries = [frame for frame in frames if _is_library_file(frame.filename)]
    return own or of_libraries[-1:] or frames[-1:]


def _is_library_file(path: str) -> bool:
    """Return whether `path` belongs to an installed package other than torch and decentral."""
    return path.startswith(_LIBRARIES[1]) and not path.startswith(_PACKAGES)


def _is_users_file(path: str) -> bool:
    return not path.startswith((*_PACKAGES, *_LIBRARIES, "<frozen"))


def user_traceback(error: BaseException) -> str:
    """Format an exception and its traceback, starting at the first frame in the user's code.

    If no frame is in the user's code, all frames are shown. For a UserError, which explains itself,
    only the user's frames are shown.
    """
    calls = traceback.extract_tb(error.__traceback__)
    user = [n for n, call in enumerate(calls) if not call.filename.startswith(_PACKAGES)]
    if isinstance(error, UserError):
        return "\n".join([str(error), *traceback.format_list([calls[n] for n in user])]).rstrip()
    reason = "".join(traceback.format_exception_only(error)).strip()
    return "\n".join([reason, *traceback.format_list(calls[user[0] if user else 0 :])]).rstrip()


def has_user_frame(error: BaseException) -> bool:
    """Return whether the traceback of `error` passes through the user's code."""
    calls = traceback.extract_tb(error.__traceback__)
    return any(_is_users_file(call.filename) for call in calls)


def user_location(thread: int) -> str | None:
    """Return the innermost line of the user's code that the thread with this id is running."""
    frame = sys._current_frames().get(thread)
    while frame is not None:
        code = frame.f_code
        if _is_users_file(code.co_filename):
            return f"{code.co_name} ({Path(code.co_filename).name}:{frame.f_lineno})"
        frame = frame.f_back
    return None
