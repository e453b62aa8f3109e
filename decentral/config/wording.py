"""Converts pydantic's validation errors to messages that state the rule and the given value."""

import re
from collections.abc import Mapping
from datetime import date
from typing import Any

from pydantic import ValidationError

REQUIRED = "is required; set it"
PARENTHESES = "YAML has no parentheses; write a list as [0.9, 0.99]"
SECTION = "a section of keys, written as {key: value}"
# What a value must be, by the type of pydantic's fault.
TYPES = {
    "int_type": "an integer",
    "int_parsing": "an integer",
    "int_from_float": "an integer",
    "float_type": "a number",
    "float_parsing": "a number",
    "bool_type": "true or false",
    "bool_parsing": "true or false",
    "string_type": "a text",
    "list_type": "a list, written as [a, b]",
    "sequence_str": "a list, written as [a, b]",
    "tuple_type": "a tuple",
    "dataclass_exact_type": "an instance of its dataclass, or a section with that class's fields",
    "set_type": "a set",
    "dict_type": SECTION,
    "mapping_type": SECTION,
    "model_type": SECTION,
    "model_attributes_type": SECTION,
    "none_required": "null",
    "callable_type": "a function",
    "path_type": "a path",
}
# The same for the limits of a value that has the right type. The fault's context fills the fields.
LIMITS = {
    "greater_than": "greater than {gt}",
    "greater_than_equal": "at least {ge}",
    "less_than": "less than {lt}",
    "less_than_equal": "at most {le}",
    "multiple_of": "a multiple of {multiple_of}",
    "finite_number": "a finite number",
    "literal_error": "{expected}",
    "enum": "{expected}",
    "is_instance_of": "an instance of {class}",
    "too_short": "a list of {min_length} or more values",
    "too_long": "a list of {max_length} or fewer values",
    "string_too_short": "a text of {min_length} or more characters",
    "string_too_long": "a text of {max_length} or fewer characters",
}
# Parts of a fault's location that name an alternative of a union, and not a key.
ALTERNATIVE = re.compile(r"int|float|str|bool|none|callable|constrained-\w+|[\w-]*\[.*\]")
CHARACTERS = re.compile(r"\^\[\\w ([._-]+)\]\+\$")  # the patterns of names


def broken_rules(error: ValidationError, prefix: str = "") -> dict[str, str]:
    """Map each invalid key, dotted and with `prefix`, to its rule and the received value."""
    by_key: dict[str, list[Mapping[str, Any]]] = {}
    for fault in error.errors():
        parts = [prefix, *map(str, fault["loc"])]
        parts[2:] = [part for part in parts[2:] if not ALTERNATIVE.fullmatch(part)]
        if fault["type"].startswith("union_tag"):  # of faults, which differ by their `kind`
            parts.append(fault.get("ctx", {})["discriminator"].strip("'"))
        by_key.setdefault(".".join(filter(None, parts)), []).append(fault)
    parents = {key.rpartition(".")[0] for key in by_key if key}
    # A union has a fault for each alternative. Of an allowed list, only the items matter.
    return {key: _rule(faults) for key, faults in by_key.items() if key not in parents}


def _rule(faults: list[Mapping[str, Any]]) -> str:
    """Return the message for one key, from its error or from one error per member of a union."""
    kind, value, context = faults[0]["type"], faults[0]["input"], faults[0].get("ctx", {})
    if kind == "extra_forbidden":
        return "is not a known key; correct or remove it"
    if kind in ("missing", "union_tag_not_found"):
        return REQUIRED
    if kind == "union_tag_invalid":
        return f"must be one of {context['expected_tags']}; got {context['tag']!r}"
    for fault in faults:
        if fault["type"] in ("value_error", "assertion_error"):  # worded by a validator
            return f"{fault['ctx']['error']}; got {value!r}"
    wanted = dict.fromkeys(map(_wanted, faults))
    if TYPES["float_type"] in wanted:
        wanted.pop(TYPES["int_type"], None)
    hint = _spelling_hint({fault["type"] for fault in faults}, value)
    return f"must be {' or '.join(wanted)}; got {value!r}{hint}"


def _wanted(fault: Mapping[str, Any]) -> str:
    """Describe the values that are allowed, given one validation error."""
    kind = fault["type"]
    context = {
        name: int(limit) if isinstance(limit, float) and limit.is_integer() else limit
        for name, limit in fault.get("ctx", {}).items()
    }
    if kind in LIMITS:
        return LIMITS[kind].format(**context)
    if kind == "string_pattern_mismatch":
        if name := CHARACTERS.fullmatch(str(context["pattern"])):
            return f"a name of only letters, digits, spaces and the characters {' '.join(name[1])}"
        return "a text of the form that the option's annotation describes"
    return TYPES.get(kind, "a value that the option's annotation allows")


def has_parentheses(value: Any) -> bool:
    """Return whether `value` is a tuple of numbers that YAML has read as a text."""
    return isinstance(value, str) and re.match(r"\(\s*[-+.\d]", value) is not None


def _spelling_hint(kinds: set[str], value: Any) -> str:
    """Return advice for a value that YAML has read as another type than the user meant, or ""."""
    if kinds & {"list_type", "tuple_type", "sequence_str"} and has_parentheses(value):
        return f". {PARENTHESES}"
    if "string_type" in kinds and isinstance(value, int | float | date):
        return ". Put it in quotes"
    if kinds & {"int_type", "float_type"} and re.fullmatch(r"0[0-9]+", str(value)):
        return f". Write it as {str(value).lstrip('0') or 0}"
    if (
        "int_type" in kinds
        and isinstance(value, float)
        and value.is_integer()
        and abs(value) < 1e15
    ):
        return f". Write it as {int(value)}"
    return ""
