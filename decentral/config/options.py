"""Validates the options of tasks, topologies, optimizers and other components.

A config names a function or class, and its options are the parameters of that callable, so the
signature is the schema.
"""

import difflib
import json
from annotationlib import Format, ForwardRef
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Literal, get_args, get_type_hints

from pydantic import BaseModel, ConfigDict, ValidationError, create_model

from decentral.config.given import DATACLASS, as_given, as_plain, form_of
from decentral.config.wording import REQUIRED, broken_rules
from decentral.errors import UserError
from decentral.utils.signatures import signature
from decentral.utils.units import first_few

UNIMPORTABLE = "__main__:<"  # begins the stored name of an object; see objects.py
MAX_OWNERS = 3  # that an error names
# Less similar options, such as `sync_period` and `gossip_period`, mean different things.
MIN_OPTION_SIMILARITY = 0.75


class UnknownOption(UserError):
    """The error for an `option` that is not among the `known` parameters of function `name`.

    `owners` are the alternatives to `name` that have the option. It is then no misspelling, and a
    similar name, such as `gossip_period` for `period`, would have another meaning.
    """

    def __init__(
        self, name: str, option: str, known: Collection[str], key: str, owners: Sequence[str] = ()
    ):
        self.name, self.option, self.known, self.owners = name, option, known, owners
        if owners:
            own = f"; its options: {', '.join(known)}" if known else ""
            hint = f", which belongs to {first_few(owners, MAX_OWNERS)}{own}"
        else:
            hint = f"; {allowed(option, known, MIN_OPTION_SIMILARITY)}"
        self.rule = f"{name} takes no option {option!r}{hint}"
        super().__init__(f"{self.rule}. To remove it: {key}=null", key)

    def __reduce__(self) -> tuple[Any, ...]:
        return UnknownOption, (self.name, self.option, self.known, self.key, self.owners)


def bind(
    function: Callable[..., Any],
    options: Mapping[str, Any],
    key: str,
    given: Collection[str] = (),
    name: str | None = None,
    beside: Collection[str] = (),
    alternatives: Mapping[str, Callable[..., Any]] | None = None,
) -> dict[str, Any]:
    """Validate `options` against the signature of `function`.

    In a user's function, a parameter without an annotation gets its option unchanged, except that
    an integer becomes a float if the default is a float. In any other function, it has the type of
    its default.

    Args:
        function: the function or class that takes the options.
        options: the values from the config.
        key: the config key of the section with the options, for error messages.
        given: parameters that the caller supplies, and that are therefore not options.
        name: the function's name in a config, for error messages; by default its `__name__`.
        beside: other keys that the same section allows, for error messages.
        alternatives: the functions that the section could name instead, for error messages.

    Returns:
        The options, converted to the parameters' types.

    Raises:
        UserError: if an option is unknown, missing or invalid. The message names the key, its value
            and what is allowed.
    """
    name = name or function.__name__
    parameters = _options(function, given)
    for option in options:
        if option not in parameters:
            owners = [
                other
                for other, each in (alternatives or {}).items()
                if option not in given and option in signature(each).parameters
            ]
            known = [*parameters] if owners else [*beside, *parameters]
            raise UnknownOption(name, option, known, f"{key}.{option}", owners)
    unchanged = untyped_parameters(function).keys() & options.keys() if ":" in name else set()
    types = tuple(
        (option, kind)
        for option, (kind, default) in parameters.items()
        if option not in unchanged and (option in options or default is ...)  # not the defaults
    )
    typed = {option: options[option] for option in options if option not in unchanged}
    bound = _validated(types, typed, key)
    arguments = {}
    for option, value in options.items():
        _, default = parameters[option]
        if option in unchanged:
            arguments[option] = float(value) if becomes_float(value, default) else as_given(value)
        else:
            arguments[option] = getattr(bound, option)
    return arguments


def becomes_float(value: Any, default: Any) -> bool:
    """Return whether an unannotated parameter with this `default` gets `value` as a float."""
    return type(value) is int and isinstance(default, float)


def _validated(
    types: tuple[tuple[str, Any], ...], options: Mapping[str, Any], key: str
) -> BaseModel:
    """Convert `options` to their `types`. Raise UserError for the section `key` if that fails."""
    values = {name: as_plain(value, keeps_keys=True) for name, value in options.items()}
    try:
        return _schema(types)(**values)
    except ValidationError as error:
        refused = {str(fault["loc"][0]) for fault in error.errors()} & options.keys()
    for name in refused:
        values[name] = _accepted_form(name, dict(types)[name], options[name])
    try:
        return _schema(types)(**values)
    except ValidationError as error:
        raise validation_error(error, key) from None


def _accepted_form(name: str, kind: Any, option: Any) -> Any:
    """Return `option` in a form that has the type `kind`, or as plain data if there is none."""
    plain = as_plain(option, keeps_nulls=form_of(option) == DATACLASS)
    for value in plain, as_given(option):
        with suppress(ValidationError):
            _schema(((name, kind),))(**{name: value})
            return value
    return _from_plain(name, kind, plain)


def _from_plain(name: str, kind: Any, value: Any) -> Any:
    """Convert the form in which YAML stores an option to `kind`, such as a dataclass or a Path.

    Return `value` itself if that is impossible.
    """
    with suppress(TypeError, ValueError):  # ValidationError is a ValueError
        text = json.dumps({name: value})
        if UNIMPORTABLE not in text:  # the name of an object must not become a path
            return getattr(_schema(((name, kind),), "forbid").model_validate_json(text), name)
    return value


def call[T](
    table: Mapping[str, Callable[..., T]],
    name: str,
    options: Mapping[str, Any],
    key: str,
    kind: str,
    beside: Collection[str] = (),
    **given: Any,
) -> T:
    """Look up a function by name, validate its options, and call it.

    Args:
        table: the available functions, by name.
        name: the function to call.
        options: its options from the config.
        key: the config key of the section with the options, for error messages.
        kind: what error messages call the entries of `table`, such as "model".
        beside: other keys that the same section allows, for error messages.
        **given: further arguments, which the config cannot set.

    Raises:
        UserError: if the name is unknown or the options are invalid.
    """
    function = choose(table, name, f"{key}.{'kind' if 'kind' in beside else 'name'}", kind)
    return function(**given, **bind(function, options, key, given, name, beside, table))


def call_chosen[T](table: Mapping[str, Callable[..., T]], chosen: Any, key: str, kind: str) -> T:
    """Call the function in `table` that a config section names, with the section's options.

    `chosen` is the section, {name: ..., options}. Error messages use its config `key`, and `kind`
    as the word for an entry of `table`, such as "model".
    """
    name, options = split_name(chosen, key, next(iter(table)))
    return call(table, name, options, key, kind)


def split_name(chosen: Any, key: str, example: str) -> tuple[str, dict[str, Any]]:
    """Split the config section `chosen`, {name: ..., options}, into (name, options).

    If it has no name, raise a UserError for the config `key` that suggests the name `example`.
    """
    if not isinstance(chosen, Mapping) or not isinstance(chosen.get("name"), str):
        raise UserError(f"needs a name, such as {{name: {example}}}", key)
    return chosen["name"], {option: value for option, value in chosen.items() if option != "name"}


def choose[T](table: Mapping[str, T], name: str, key: str, kind: str) -> T:
    """Return `table[name]`, or raise a UserError that lists the valid names.

    The error names the config `key`. `kind` is its word for an entry, such as "model".
    """
    if name not in table:
        raise UserError(f"there is no {kind} {name!r}; {allowed(name, table)}", key)
    return table[name]


def validation_error(
    error: ValidationError, prefix: str = "", missing: Collection[str] = ()
) -> UserError:
    """Convert a pydantic error to a UserError with one line for each invalid or `missing` key."""
    rules = dict.fromkeys(missing, REQUIRED) | broken_rules(error, prefix)
    if len(rules) > 1:
        return UserError("\n".join(f"{key}: {rule}" for key, rule in rules.items()))
    ((key, rule),) = rules.items()
    return UserError(rule, key)


def keep_results[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Cache the results of `function`, like `lru_cache`, but allow unhashable arguments.

    Calls with unhashable positional arguments bypass the cache.
    """
    cached = lru_cache(1000)(function)

    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            hash(args)
        except TypeError:
            return function(*args, **kwargs)
        return cached(*args, **kwargs)

    return call


@keep_results
def _schema(
    types: tuple[tuple[str, Any], ...], extra: Literal["ignore", "forbid"] = "ignore"
) -> type[BaseModel]:
    """Create a strict pydantic model with a required field for each (name, type) pair.

    `extra` applies to the undeclared keys of a TypedDict or a dataclass.
    """
    return create_model(
        "Options",
        __config__=ConfigDict(
            strict=True, extra=extra, arbitrary_types_allowed=True, protected_namespaces=()
        ),
        **{option: (kind, ...) for option, kind in types},  # type: ignore[call-overload]
    )


def _options(function: Callable[..., Any], given: Collection[str]) -> dict[str, tuple[Any, Any]]:
    """Map the name of each parameter of `function` to (type, default), skipping those in `given`.

    The default of a required parameter is `...`.
    """
    annotated = function.func if isinstance(function, partial) else function
    annotated = annotated.__init__ if isinstance(annotated, type) else annotated
    hints = {}
    if not _is_from_torch(function):
        hints = get_type_hints(annotated, include_extras=True, format=Format.FORWARDREF)
    options = {}
    for parameter in signature(function).parameters.values():
        if parameter.name in given or parameter.kind in (
            parameter.VAR_POSITIONAL,
            parameter.VAR_KEYWORD,
        ):
            continue
        default = ... if parameter.default is parameter.empty else parameter.default
        kind = hints.get(parameter.name, _type_of(default))
        options[parameter.name] = (Any if _is_unresolved(kind) else kind, default)
    return options


def _is_unresolved(kind: Any) -> bool:
    """Return whether the annotation `kind` has a name that only type checkers know."""
    return isinstance(kind, ForwardRef) or any(map(_is_unresolved, get_args(kind)))


def untyped_parameters(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the default of each parameter of a user's `function` that has no annotation."""
    parameters = () if _is_from_torch(function) else signature(function).parameters.values()
    return {each.name: each.default for each in parameters if each.annotation is each.empty}


def _is_from_torch(function: Callable[..., Any]) -> bool:
    """Return whether `function` is torch's, whose defaults show its types better than its hints."""
    function = function.func if isinstance(function, partial) else function
    return (function.__module__ or "").startswith("torch.")


def _type_of(default: object) -> Any:
    """Infer the type of an unannotated parameter from its default."""
    if isinstance(default, bool):
        return bool
    return float if isinstance(default, int | float) else Any


def allowed(word: str, words: Collection[str], cutoff: float = 0.6) -> str:
    """Return a hint for an unknown `word`: the closest match in `words`, and the full list.

    A match has a similarity of at least `cutoff`, or else one word begins with the other.
    """
    related = [each for each in words if each.startswith(word) or word.startswith(each)]
    close = difflib.get_close_matches(word, words, 1, cutoff)
    close = close or difflib.get_close_matches(word, related, 1)
    hint = f"did you mean {close[0]!r}? " if close else ""
    return f"{hint}allowed: {', '.join(words) or 'none'}"
