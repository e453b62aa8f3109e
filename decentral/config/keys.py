"""Expands abbreviations and rejects unknown keys, before the schema validates a config's values."""

import difflib
from collections.abc import Iterator, Mapping
from typing import Any, get_args

from pydantic import BaseModel

from decentral.config.given import (
    FUNCTION_SECTIONS,
    ConfigObject,
    as_config,
    as_plain,
    is_user_defined,
)
from decentral.config.objects import is_object
from decentral.errors import UserError
from decentral.utils.matrices import as_array

# Options that are not in the schema, and names that other libraries use, with their keys here.
USUAL_NAMES = {
    "lr": "optimizer.lr",
    "learning_rate": "optimizer.lr",
    "momentum": "optimizer.momentum",
    "weight_decay": "optimizer.weight_decay",
    "period": "algorithm.period",
    "method": "algorithm",
    "model": "task.model",
    "batch_size": "task.batch_size",
    "scheduler": "lr_schedule",
    "lr_scheduler": "lr_schedule",
    "num_workers": "workers",
    "n_workers": "workers",
    "max_workers": "workers",
    "world_size": "workers",
    "seeds": "seed (or compare.seeds, in a sweep)",
}
MAX_SUGGESTIONS = 3


def written_out(keys: Mapping[str, Any], schema: type[BaseModel]) -> dict[str, Any]:
    """Return `keys` with null values removed and abbreviations expanded.

    `topology: ring` is short for `topology: {name: ring}`, `ema: 0.9` for `ema: {decay: 0.9}`, and
    `workers: {min: 4, max: 16}` for `workers: 16` with `min_workers: 4`. The options of a user's
    function keep their form, including nulls.
    """
    keys = {**keys, "topology": _with_arrays(keys.get("topology"))}
    of_functions = user_options(keys, schema)
    keys = dict(as_plain(keys))
    for key, options in of_functions.items():
        keys[key] |= {name: as_config(each) for name, each in options.items()}
    for key, value in keys.items():
        field = schema.model_fields.get(key)
        section = section_of(field.annotation) if field is not None else None
        if section is not None and "name" in section.model_fields:
            is_name = isinstance(value, str) or is_object(value)
            keys[key] = {"name": value} if is_name else value
    if isinstance(keys.get("ema"), int | float | str):
        keys["ema"] = {"decay": keys["ema"]}
    workers = keys.get("workers")
    if isinstance(workers, dict):
        if set(workers) != {"min", "max"}:
            raise UserError(
                f"must be a number, or {{min: 4, max: 16}}; got the keys {', '.join(workers)}",
                "workers",
            )
        keys["workers"], keys["min_workers"] = workers["max"], workers["min"]
    return keys


def _with_arrays(topology: Any) -> Any:
    """Return `topology` with each of scipy's DOK matrices converted to an array.

    A DOK matrix is a dict, so it would otherwise be read as a config section.
    """
    if isinstance(topology, list | tuple):
        return [_with_arrays(item) for item in topology]
    if not isinstance(topology, dict):
        return topology
    if "name" in topology:
        return topology | {"name": _with_arrays(topology["name"])}
    array = as_array(topology.original if isinstance(topology, ConfigObject) else topology)
    return topology if array is None else array


def user_options(keys: Mapping[str, Any], schema: type[BaseModel]) -> dict[str, dict[str, Any]]:
    """Return the options of each section in `keys` that names a user's function."""
    options = {}
    for key in schema.model_fields.keys() & FUNCTION_SECTIONS:
        section = keys.get(key)
        kind = section_of(schema.model_fields[key].annotation)
        if kind and isinstance(section, Mapping) and is_user_defined(section.get("name")):
            options[key] = {str(k): v for k, v in section.items() if k not in kind.model_fields}
    return options


def check_keys(raw: Mapping[str, Any], schema: type[BaseModel], path: str = "") -> None:
    """Raise UserError if `raw` has a key that `schema` lacks, and suggest the closest key.

    Nested sections are checked too. `path` is the prefix of the keys in the message, such as
    "task.". pydantic detects unknown keys as well, but does not list the allowed ones.
    """
    fields = schema.model_fields
    for key, value in raw.items():
        if key in fields:
            section = section_of(fields[key].annotation)
            if section is not None and isinstance(value, Mapping):
                check_keys(value, section, f"{path}{key}.")
        elif schema.model_config.get("extra") == "forbid":
            meant = " or ".join(path + each for each in _suggestions(key, raw, schema, path))
            hint = f"did you mean {meant}?" if meant else f"allowed: {', '.join(fields)}"
            raise UserError(f"is not a known key; {hint}", path + key)


def _suggestions(key: str, raw: Mapping[str, Any], schema: type[BaseModel], path: str) -> list[str]:
    """Return the keys that an unknown `key` may stand for: in a deeper section, or misspelt."""
    if not path and key in USUAL_NAMES:
        return [USUAL_NAMES[key]]
    deeper = [dotted for dotted in _dotted_keys(raw, schema) if dotted.endswith(f".{key}")]
    return deeper[:MAX_SUGGESTIONS] or difflib.get_close_matches(key, schema.model_fields, n=1)


def _dotted_keys(raw: Any, schema: type[BaseModel]) -> Iterator[str]:
    """Yield all keys of `schema` and its sections, and the options that are set in `raw`."""
    raw = raw if isinstance(raw, Mapping) else {}
    for name, field in schema.model_fields.items():
        yield name
        if (section := section_of(field.annotation)) is not None:
            yield from (f"{name}.{inner}" for inner in _dotted_keys(raw.get(name), section))
    if schema.model_config.get("extra") == "allow":
        yield from (option for option in raw if option not in schema.model_fields)


def section_of(annotation: Any) -> type[BaseModel] | None:
    """Return the pydantic model in a key's annotation, or None if the key is not a section."""
    for kind in (annotation, *get_args(annotation)):
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            return kind
    return None


def changed_keys(old: Any, new: Any, key: str = "") -> dict[str, tuple[Any, Any]]:
    """Map each dotted key in which two dumped configs differ to its old and new value."""
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return {} if old == new else {key: (old, new)}
    changed = {}
    for name in old | new:
        changed |= changed_keys(old.get(name), new.get(name), f"{key}.{name}".lstrip("."))
    return changed
