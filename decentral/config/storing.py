"""Converts the options of a config to plain data, for config.yaml, checkpoints and comparisons.

From Python, an option may be any object, such as a Namespace, a class or a tensor. config.yaml has
its name. A checkpoint adds hashes of its content, which the object of a resumed run must match.
"""

import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import fields, is_dataclass
from enum import Enum
from typing import Any

import numpy as np
from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from decentral.config.given import (
    DATACLASS,
    FUNCTION_SECTIONS,
    StoredFields,
    as_config,
    as_plain,
    form_of,
    is_user_defined,
)
from decentral.config.limits import check_size
from decentral.config.objects import ObjectName, name_of
from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.utils.masking import MASK, masked, secrets_in
from decentral.utils.messages import say_once, warn_once

HASHES = re.compile(r" #object:(?P<content>[0-9a-f]{16}):(?P<details>[0-9a-z]+)(?P<python>_\w+)?$")
PYTHON = f"_py{sys.version_info.major}{sys.version_info.minor}"  # ends hashes that depend on it
INCOMPLETE = "incomplete"  # in place of the hash of the details
ADDRESS = re.compile(r"[0-9a-fx]{6,}>")

# The stored form of the current run's objects, by id.
_snapshot: ContextVar[Mapping[int, Any] | None] = ContextVar("snapshot", default=None)
# The stored form of an object after and before a run of this process has modified it, by id.
_modified: dict[int, tuple[Any, Any]] = {}


class ObjectChanged(UserError):
    """An option of a resumed run is a different Python object from the stored one."""


def to_json(config: Config, exclude: Collection[str] = ()) -> dict[str, Any]:
    """Return `config` as a checkpoint stores it: without secrets, None and the keys `exclude`."""
    plain = _map_options(config, lambda key, value: _stored(value))
    return masked(plain.model_dump(mode="json", exclude_none=True, exclude=set(exclude)))


def with_names(config: Config) -> Config:
    """Return `config` with a name in place of each object in its options."""
    return _map_options(config, lambda key, value: _map_leaves(_stored(value), _without_hashes))


def options_of(config: Config) -> dict[str, Any]:
    """Return the options of all functions that `config` selects, by dotted key."""
    options: dict[str, Any] = {}
    _map_options(config, options.setdefault)
    return options


def option_forms(config: Config) -> dict[str, str]:
    """Return the `form_of` each option of a user's function, which `to_json` loses, by key."""
    forms = {}
    for key in FUNCTION_SECTIONS:
        section = getattr(config, key)
        if section is not None and is_user_defined(section.name):
            forms |= {f"{key}.{name}": form_of(value) for name, value in section.options.items()}
    return forms


def with_forms(config: Config, forms: Mapping[str, str]) -> Config:
    """Return `config` with the `option_forms` that its run has had. Warn if that is impossible."""

    def convert(key: str, option: Any) -> Any:
        form = form_of(option)
        if forms.get(key, form) == form or form == DATACLASS:
            return option
        if forms[key] == DATACLASS and isinstance(option, dict):
            return as_config(StoredFields(option))
        if form_of(plain := as_plain(option)) == forms[key]:
            say_once(f"{key} is passed as plain data, without {form:.200}, as it is stored")
            return plain
        warn_once(
            f"{key} was passed with {forms[key] or 'plain data':.200}, and is now passed with"
            f" {form or 'plain data':.200}. If that matters to your function, resume from"
            f" Python with the original value: **{{{key!r}: ...}}"
        )
        return option

    return _map_options(config, convert)


def object_keys(config: Config) -> list[str]:
    """List the keys whose Python objects cannot be restored from config.yaml."""
    sections = dict(config) | config.optimizer.each
    keys = [
        f"{key}.name"
        for key, section in sections.items()
        if isinstance(getattr(section, "name", None), ObjectName)
    ]
    keys += [key for key, value in options_of(config).items() if _hashes_in(_stored(value))]
    if any(isinstance(logger.name, ObjectName) for logger in config.loggers or ()):
        keys.append("loggers")
    return list(dict.fromkeys(map(_override_key, keys)))


def secrets_of(config: Config) -> list[tuple[str, str]]:
    """List the texts of `config` that are stored with a mask, each after its override's key."""
    return secrets_in(config.model_dump())


def masks_of(config: Config) -> dict[str, str]:
    """Map each of the `secrets_of` a config to its stored form."""
    return {text: MASK if masked(text) == text else masked(text) for _, text in secrets_of(config)}


def require_secrets(config: Config) -> None:
    """Raise UserError if `config` has a mask in place of a secret, because a run has stored it."""
    stored = [key for key, text in secrets_of(config) if MASK in text and masked(text, key) == text]
    if missing := [*dict.fromkeys(stored)]:
        prefix = "task.arguments." if config.engine == "launch" else ""
        overrides = " ".join(f"{key.removeprefix(prefix)}=..." for key in missing)
        raise UserError(
            f"has a secret, which runs do not store; got {MASK} in its place. Pass the value"
            f" again: {overrides}",
            missing[0],
        )


@contextmanager
def snapshot_of_objects(config: Config) -> Iterator[None]:
    """Within the context, store the objects in `config` as they are now.

    A task may modify its options, but a restarted program passes them in their original state.
    """
    objects = [leaf for leaf in _leaves(options_of(config)) if not _is_scalar(leaf)]
    snapshot = {}
    for value in objects:
        current = _stored(value)
        after, before = _modified.get(id(value), (current, current))
        snapshot[id(value)] = before if current == after else current
    token = _snapshot.set(snapshot)
    try:
        to_json(config)  # any error must come before the first step
        yield
    finally:
        _snapshot.reset(token)
        for value in objects:
            current = _stored(value)
            if current != snapshot[id(value)]:
                _modified[id(value)] = current, snapshot[id(value)]


def with_objects(stored: Config, given: Config, unchecked: Collection[str] = ()) -> Config:
    """Return `stored` with the objects of `given` in place of their stored forms.

    The objects at the keys in `unchecked`, and those of loggers, may have changed.

    Raises:
        UserError: If `given` has only the name of an object.
        ObjectChanged: If it has a different object.
    """
    options = options_of(given)

    def restore(key: str, old: Any) -> Any:
        if key not in options:
            return old
        old = masked(_stored(old), key)
        new = masked(_stored(options[key]), key)
        old_hashes = _hashes_in(old)
        new_hashes = _hashes_in(new)
        if _is_same(old, new):
            if len(new_hashes) < len(old_hashes):
                raise UserError(
                    "is a Python object, and the stored config has only its name; resume from"
                    f" Python, and pass the object again: **{{{_override_key(key)!r}: ...}}",
                    key,
                )
            _warn_of_details(key, old_hashes, new_hashes)
            return options[key]
        if not (old_hashes and new_hashes) or _override_key(key) == "loggers":
            return old
        if key in unchecked:
            warn_once(f"{key} has changed since the checkpoint")
            return options[key]
        kept, got = (_map_leaves(value, _without_hashes) for value in (old, new))
        raise ObjectChanged(
            f"a resumed run keeps its {key}, which is {kept!s:.200}; got an object with other"
            f" content, {got!s:.200}. Pass the original object, or start a new run",
            key,
        )

    return _map_options(stored, restore)


def _warn_of_details(key: str, old: list[re.Match[str]], new: list[re.Match[str]]) -> None:
    details = {hashes["details"] for hashes in old}
    is_unmatched = {hashes["content"] for hashes in old} - {hashes["content"] for hashes in new}
    if INCOMPLETE in details or is_unmatched:
        warn_once(f"cannot verify that all parts of {key} are unchanged since the checkpoint")
    elif details and details != {hashes["details"] for hashes in new}:
        warn_once(
            f"the trainable parameters, code or global variables of {key} have changed; the"
            " checkpoint restores only the parameters of the trained model"
        )


def _override_key(key: str) -> str:
    """Return the key of the override that sets `key`. A list can only be replaced as a whole."""
    return "loggers" if key.startswith("loggers.") else key


def _is_same(old: Any, new: Any) -> bool:
    """Compare the stored forms of two options.

    Objects are compared by name if a hash is missing, or if it depends on the version of Python
    and another version may have made it.
    """
    if isinstance(old, dict) and isinstance(new, dict):
        return all(_is_same(old.get(key), new.get(key)) for key in old | new)
    if isinstance(old, list | set) and isinstance(new, set):
        old, new = (sorted(to_jsonable_python(items), key=repr) for items in (old, new))
    if isinstance(old, list | tuple) and isinstance(new, list | tuple):
        return len(old) == len(new) and all(map(_is_same, old, new))
    hashes = _hashes_in([old, new]) if isinstance(old, str) and isinstance(new, str) else []
    if len(hashes) == 2:
        is_equal = hashes[0]["content"] == hashes[1]["content"]
        if is_equal or hashes[1]["python"] in (None, hashes[0]["python"]):
            return is_equal
    if hashes:
        return ADDRESS.sub("", _without_hashes(old)) == ADDRESS.sub("", _without_hashes(new))
    return to_jsonable_python(old) == to_jsonable_python(new)


def _stored(option: Any) -> Any:
    """Return `option` with a name and hashes in place of each object."""
    return _map_leaves(option, _stored_leaf)


def _stored_leaf(value: Any) -> Any:
    if _is_scalar(value):
        return value
    snapshot = _snapshot.get() or {}
    if id(value) in snapshot:
        return snapshot[id(value)]
    if isinstance(value, Enum):
        return _stored(value.value)
    if isinstance(value, np.generic) and _is_scalar(value.item()):
        return value.item()
    if is_dataclass(value) and not isinstance(value, type):
        entries = {field.name: getattr(value, field.name, None) for field in fields(value)}
        return _stored_fields(value, entries)
    if isinstance(value, BaseModel):
        return _stored_fields(value, value.model_dump())
    if not _is_serializable(value):
        return _name_with_hashes(value)
    return set(value) if isinstance(value, set | frozenset) else value


def _stored_fields(value: Any, entries: dict[str, Any]) -> Any:
    """Return the stored `entries` of `value`, or its name if a config file cannot hold them."""
    stored = _stored(entries)
    try:
        check_size(stored)
    except UserError:
        return _name_with_hashes(value)
    return stored


def _is_scalar(value: Any) -> bool:
    return type(value) in (str, int, float, bool, type(None))


def _is_serializable(value: Any) -> bool:
    """Return whether pydantic converts `value` to JSON, as it does a path or a date."""
    if isinstance(value, Iterator):  # the conversion would consume it
        return False
    try:
        to_jsonable_python(value)
    except Exception:  # pydantic reads attributes of the object, which may raise any error
        return False
    return True


def _name_with_hashes(value: Any) -> str:
    from decentral.config.object_hashes import hashes_of  # importing torch is slow

    try:
        name = name_of(value)
    except Exception:  # the description calls methods of the object's attributes
        name = f"__main__:<{type(value).__name__}>"
    hashes = hashes_of(value)
    details = hashes.details if hashes.is_complete else INCOMPLETE
    return f"{name} #object:{hashes.content}:{details}{'' if hashes.is_portable else PYTHON}"


def _without_hashes(value: Any) -> Any:
    return HASHES.sub("", value) if isinstance(value, str) else value


def _hashes_in(option: Any) -> list[re.Match[str]]:
    matches = [HASHES.search(leaf) for leaf in _leaves(option) if isinstance(leaf, str)]
    return [match for match in matches if match is not None]


def _leaves(option: Any) -> list[Any]:
    leaves: list[Any] = []
    _map_leaves(option, leaves.append)
    return leaves


def _map_leaves(value: Any, convert: Callable[[Any], Any]) -> Any:
    if isinstance(value, dict) and _is_serializable(dict.fromkeys(value)):
        return {key: _map_leaves(item, convert) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_map_leaves(item, convert) for item in value]
    return convert(value)


def _map_options(section: Any, convert: Callable[[str, Any], Any], prefix: str = "") -> Any:
    """Return a config or a `section` of it, with `convert(key, option)` for each option."""
    if isinstance(section, list):
        return [_map_options(item, convert, f"{prefix}{i}.") for i, item in enumerate(section)]
    if not isinstance(section, BaseModel):
        return section
    changes = {}
    for name, value in section:
        if name in (section.model_extra or {}):
            changes[name] = convert(prefix + name, value)
        elif name in section.model_fields_set:
            changes[name] = _map_options(value, convert, f"{prefix}{name}.")
    return section.model_copy(update=changes)
