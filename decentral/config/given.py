"""Remembers the form in which the user has given an option, for the user's own function.

A config holds dicts with text keys, so that it can be overridden, stored and compared. The classes
here behave as such plain data. `as_given` restores the original from them, and `as_plain` drops it.
"""

import copy
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from typing import Any

import numpy as np
from pydantic import BaseModel

from decentral.config.objects import is_object
from decentral.config.types import Choice, Keys
from decentral.utils.messages import warn

FUNCTION_SECTIONS = ("task", "algorithm", "topology", "lr_schedule")  # may name a user's function
DATACLASS = "a dataclass"  # its `form_of`
# Users' pickles from releases 0.12 to 0.14 name these classes.
EitherKeys = dict
PassedAsFloat = PassedAsInteger = int


class TextKey(str):
    """The text of a mapping's key that is not a string. `original` is the key itself."""

    original: Any


class StoredFields(dict[str, Any]):
    """The stored fields of a dataclass. A None among them is a value, and removes no key."""


class ConfigObject(dict[str, Any]):
    """The entries of a dict subclass, another mapping or a pydantic model.

    Attributes:
        original: A private copy of the object. It is replaced, but never modified.
    """

    def __init__(self, entries: Mapping[str, Any], original: Any):
        super().__init__(entries)
        self.original = original

    def apply_override(self, path: Sequence[str], value: Any, key: str) -> None:
        """Apply the override `key`, which has set the entry at `path`, to the original too."""
        try:
            self.original = _with_entry(_duplicate(self.original), path, as_given(value))
        except Exception:  # a frozen object may raise any error
            kind = type(self.original).__name__
            warn(f"cannot set {key} in a {kind}, so the function gets a dict; change the object")
            self.original = as_given(dict(self))


def is_user_defined(name: Any) -> bool:
    """Return whether `name` is a user's object, or names a user's `module:function`."""
    return is_object(name) or ":" in str(name)


def as_config(value: Any, keeps_classes: bool = True) -> Any:
    """Copy nested mappings, pydantic models and lists to the form that a config holds."""
    if isinstance(value, np.generic):  # from a grid such as np.linspace
        return value.item()
    if isinstance(value, list) or type(value).__name__ == "ListConfig":  # of OmegaConf
        return [as_config(item, keeps_classes and isinstance(value, list)) for item in value]
    if not isinstance(value, Mapping | BaseModel):
        return value
    # In a config from Hydra, every nested mapping is a DictConfig, where YAML would give a dict.
    keeps_inner = keeps_classes and not _is_omegaconf(value)
    entries = {_as_text(key): as_config(item, keeps_inner) for key, item in _items(value)}
    if isinstance(value, ConfigObject):
        return ConfigObject(entries, value.original)
    if keeps_classes and type(value) is not dict and not isinstance(value, Keys | Choice):
        with suppress(Exception):  # some cannot be copied, such as a MappingProxyType
            return ConfigObject(entries, _duplicate(value))
    return entries


def as_given(option: Any) -> Any:
    """Return a copy of a config's `option` in the form in which the user has given it."""
    if isinstance(option, ConfigObject):
        return _duplicate(option.original)
    if type(option) is dict:
        return {original_key(key): as_given(item) for key, item in option.items()}
    return [as_given(item) for item in option] if type(option) is list else option


def as_plain(value: Any, keeps_keys: bool = False, keeps_nulls: bool = False) -> Any:
    """Return `value` with plain dicts. By default, keys are texts, and only lists contain nulls."""
    if isinstance(value, list):
        return [as_plain(item, keeps_keys, keeps_nulls=True) for item in value]
    if not isinstance(value, Mapping):
        return value
    convert_key = original_key if keeps_keys else str
    return {
        convert_key(key): as_plain(item, keeps_keys, keeps_nulls)
        for key, item in value.items()
        if keeps_nulls or item is not None
    }


def form_of(option: Any) -> str:
    """Describe what distinguishes a config's `option` from plain data. Return "" if nothing."""
    original = option.original if isinstance(option, ConfigObject) else option
    if isinstance(original, StoredFields) or is_dataclass(type(original)):
        return DATACLASS
    return ", ".join(sorted(set(_features(option))))


def _features(option: Any) -> Iterator[str]:
    if isinstance(option, ConfigObject):
        yield f"the class {type(option.original).__name__}"
    if isinstance(option, list | tuple):
        for item in option:
            yield from _features(item)
    if isinstance(option, dict):
        for key, item in option.items():
            if type(original_key(key)) is not str:
                yield f"{type(original_key(key)).__name__} keys"
            if item is None:
                yield f"{key}=None"
            yield from _features(item)


def original_key(key: Any) -> Any:
    """Return the key of a mapping as the user has given it."""
    return key.original if isinstance(key, TextKey) else key


def key_in(mapping: Mapping[Any, Any], name: str) -> str:
    """Return the key that an override's `name` means. Among integer keys, 2 is an integer too."""
    for key in mapping:
        if str(key) == name:
            return _as_text(key)
    has_integers = {type(original_key(key)) for key in mapping} == {int}
    return _as_text(int(name)) if has_integers and re.fullmatch(r"-?[0-9]{1,18}", name) else name


def _as_text(key: Any) -> str:
    if type(key) in (str, TextKey):
        return key
    text = TextKey(str(key))
    text.original = key.item() if isinstance(key, np.generic) else key
    return text


def _items(value: Mapping[Any, Any] | BaseModel) -> list[tuple[Any, Any]]:
    if isinstance(value, BaseModel):
        return [(key, item) for key, item in value if key in value.model_fields_set]
    return list(value.items())


def _is_omegaconf(value: Any) -> bool:
    return type(value).__module__.startswith("omegaconf.")


def _duplicate(value: Any) -> Any:
    """Copy nested containers with their classes, but not objects in them, such as tensors."""
    if type(value) is list:
        return [_duplicate(item) for item in value]
    if _is_omegaconf(value):  # resolved here, because other processes lack the script's resolvers
        return type(value)(as_given(as_config(value, keeps_classes=False)))
    if not isinstance(value, Mapping | BaseModel):
        return value
    items = _items(value)
    try:
        return copy.deepcopy(value, {id(item): _duplicate(item) for _, item in items})
    except KeyError:  # from a class with `__getattr__ = dict.__getitem__`
        return type(value)({key: _duplicate(item) for key, item in items})  # type: ignore[call-arg]


def _with_entry(container: Any, path: Sequence[str], value: Any) -> Any:
    """Set the entry at `path` of a mapping or a pydantic model, or remove it if `value` is None."""
    if isinstance(container, BaseModel):
        entries = dict(container) if len(path) > 1 else dict(_items(container))
        changed = type(container)(**_with_entry(entries, path, value))
        if value is not None and path[0] not in changed.model_fields_set:
            raise KeyError(path[0])
        return changed
    key = original_key(key_in(container, path[0]))
    if len(path) > 1:
        inner = container.get(key)
        container[key] = _with_entry({} if inner is None else inner, path[1:], value)
    elif value is None:
        container.pop(key, None)
    else:
        container[key] = value
    return container
