"""Finds the Python values that training has changed in a model and its loss, such as a counter.

A number may describe other state: the length of a cached table, or an index into a list. So the
lists and new tensors that have changed in its object are stored with it. changed_tensors.py adds
these values to its states.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import islice
from types import MethodType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from decentral.network.checksums import digest
from decentral.tasks.snapshot import NOT_STATE, is_library_class
from decentral.training.model.buffer_caches import CACHE_KEYS
from decentral.training.model.flat_model import is_persistent
from decentral.utils.object_walk import MAX_ITEMS, PLAIN

MODE = "training"
_SCALARS = (bool, int, float, str, type(None), torch.Size, torch.dtype)
MAX_COMPARED = 2**14, 2**4, 2**2  # evenly spaced items of a container, by its depth
_TORCH_ATTRIBUTES = vars(nn.Module()).keys() - {MODE}
_TENSOR_KEYS = {"tensor", "is_cpu"}  # of a stored tensor


class _Holder(NamedTuple):
    """The attributes of an object, or a dict in such an attribute. `owner` names that object."""

    entries: dict[str, Any]
    owner: str


class _CannotStore(Exception):
    """A value contains an object that a checkpoint cannot hold."""


class ChangedValues:
    """Compares the attributes of a model and its loss, or of copies, with those before training."""

    def __init__(self, model: nn.Module, loss: Any):
        self._forms = {
            name: {key: _form(value) for key, value in _entries(holder)}
            for name, holder in _holders(model, loss).items()
        }
        self._buffers = _buffer_forms(model, loss)

    def state_dict(self, model: nn.Module, loss: Any, for_cpu: bool = False) -> dict[str, Any]:
        """Return the changed numbers, strings and modes by path, and the state beside them.

        If an object has a change that cannot be stored, only its floats are returned, because its
        other values may be the keys of that cache. With `for_cpu`, that includes a tensor on a GPU,
        which would not follow the model back there.
        """
        buffers = _buffer_forms(model, loss).items()
        with_cache = {name for name, form in buffers if form != self._buffers.get(name, form)}
        modes: dict[str, Any] = {}
        changed: dict[str, tuple[str, Any]] = {}  # the owner and the stored value, by path
        for holder, key, path in self._changes(model, loss):
            if key == MODE:
                modes[path] = bool(holder.entries[key])
            elif key not in holder.entries.get(CACHE_KEYS, ()):
                try:
                    changed[path] = holder.owner, _stored(holder.entries[key], for_cpu)
                except _CannotStore:
                    with_cache.add(holder.owner)
        changed = {
            path: (owner, value)
            for path, (owner, value) in changed.items()
            if owner not in with_cache or isinstance(value, float)
        }
        owners = tuple({f"{owner}." for owner, value in changed.values() if _has_scalar(value)})
        return modes | {path: changed[path][1] for path in changed if path.startswith(owners)}

    def differences(self, model: nn.Module) -> dict[str, Any]:
        """Return all changed values of `model` that can be stored, in the form of `state_dict`."""
        state = {}
        for holder, key, path in self._changes(model, None):
            try:
                state[path] = _stored(holder.entries[key], for_cpu=True)
            except _CannotStore:
                continue
        return state

    def _changes(self, model: nn.Module, loss: Any) -> Iterator[tuple[_Holder, str, str]]:
        """Yield the holder, the key and the path of each value that has changed."""
        for name, holder in _holders(model, loss).items():
            if name not in self._forms:  # a new object is a change of the one that holds it
                continue
            for key, value in _entries(holder):
                is_recomputed = isinstance(value, Tensor) and value.requires_grad
                if not is_recomputed and self._forms[name].get(key) != _form(value):
                    yield holder, key, f"{name}.{key}"


def load_values(model: nn.Module, loss: Any, state: Mapping[str, Any]) -> None:
    """Load the result of `ChangedValues.state_dict`, except for objects that are absent here."""
    holders = _holders(model, loss) if state else {}
    for path, stored in state.items():
        name = path
        while name and (name == path or name not in holders):  # a key may contain dots
            name = name.rpartition(".")[0]
        key = path.removeprefix(f"{name}.")
        if not name or key in _TORCH_ATTRIBUTES:
            continue
        entries = holders[name].entries
        is_attribute = holders[name].owner == name
        if is_attribute and "." in key:
            continue
        value = _loaded(stored, next(model.parameters()).device)
        current = entries.get(key)
        # Containers are filled in place, since other objects may refer to them.
        if isinstance(current, dict) and isinstance(value, dict):
            current.clear()
            current.update(value)
        elif isinstance(current, list | deque) and isinstance(value, list):
            current.clear()
            current.extend(value)
        else:
            entries[key] = value


def _holders(model: nn.Module, loss: Any) -> dict[str, _Holder]:
    """Return the attributes of the layers and of the user's other objects, and their dicts."""
    holders = {}
    seen = set()
    # Layers come first, so that their paths do not depend on which other objects refer to them.
    layers = model.named_modules(prefix="model")
    pending: deque[tuple[str, Any, str]] = deque((name, layer, name) for name, layer in layers)
    pending.append(("loss", loss.__self__ if isinstance(loss, MethodType) else loss, "loss"))
    while pending:
        name, obj, owner = pending.popleft()
        if id(obj) in seen or isinstance(obj, (*NOT_STATE, Tensor, Dataset)):
            continue
        seen.add(id(obj))
        parts: list[tuple[Any, Any]] = []
        if _is_namespace(obj):
            holders[name] = _Holder(obj, owner)
            parts += obj.items()
        elif isinstance(obj, list | tuple):
            parts += enumerate(obj if len(obj) <= MAX_ITEMS else ())
        elif isinstance(obj, nn.Module) or not is_library_class(type(obj)):
            owner = name
            holders[name] = _Holder(getattr(obj, "__dict__", {}), owner)
            parts += _entries(holders[name])
            parts += obj.named_children() if isinstance(obj, nn.Module) else ()
        pending += [(f"{name}.{key}", v, owner) for key, v in parts if not isinstance(v, PLAIN)]
    return holders


def _entries(holder: _Holder) -> list[tuple[str, Any]]:
    return [item for item in holder.entries.items() if item[0] not in _TORCH_ATTRIBUTES]


def _is_namespace(obj: Any) -> bool:
    """Return whether `obj` is a dict whose entries are treated like attributes."""
    return isinstance(obj, dict) and len(obj) <= MAX_ITEMS and all(type(k) is str for k in obj)


def _form(value: Any, depth: int = 0) -> Any:
    """Return a summary of `value` that is equal in copies. Of a tensor, it has only the shape."""
    if isinstance(value, (*PLAIN, *_SCALARS, np.number, np.bool_)):
        return type(value), value if value == value else "nan"
    if isinstance(value, Tensor) and not value.is_nested:
        return Tensor, value.shape
    if isinstance(value, np.ndarray) and not value.dtype.hasobject:
        return value.shape, hash(value.flat[:: value.size // MAX_COMPARED[0] + 1].tobytes())
    if isinstance(value, set):
        return set, len(value)
    if not depth and _is_namespace(value):  # it is compared as a holder
        return dict
    if depth < len(MAX_COMPARED) and isinstance(value, dict | list | tuple | deque):
        items = value.items() if isinstance(value, dict) else value
        sample = islice(items, 0, None, len(value) // MAX_COMPARED[depth] + 1)
        return len(value), hash(tuple(_form(item, depth + 1) for item in sample))
    return type(value)


def _buffer_forms(model: nn.Module, loss: Any) -> dict[str, list[Any]]:
    """Summarize the buffers of each layer, to show the caches that `BufferCaches` does not mark."""
    layers = dict(model.named_modules(prefix="model"))
    if isinstance(loss, nn.Module):
        layers |= loss.named_modules(prefix="loss")
    forms: dict[str, list[Any]] = {name: [] for name in layers}
    for name, layer in layers.items():
        for key, buffer in layer.named_buffers(recurse=False):
            is_unsaved = not (buffer.is_floating_point() or is_persistent(layer, key))
            forms[name].append(digest(buffer) if is_unsaved else _form(buffer))
    return forms


def _stored(value: Any, for_cpu: bool, depth: int = 0) -> Any:
    """Return a copy of `value` that `load_safely` accepts. Raise _CannotStore if there is none."""
    if type(value) in _SCALARS or isinstance(value, np.number | np.bool_):
        return value
    if type(value) is Tensor and value.layout is torch.strided and not value.is_nested:
        if for_cpu and not value.is_cpu:
            raise _CannotStore
        return {"tensor": value.detach().to("cpu", copy=True).contiguous(), "is_cpu": value.is_cpu}
    if depth > 8:  # it may contain itself
        raise _CannotStore
    stored = partial(_stored, for_cpu=for_cpu, depth=depth + 1)
    # `load_values` keeps the type of an attribute's container, but not of the containers within.
    if type(value) is dict or (isinstance(value, dict) and not depth):
        return {stored(key): stored(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(stored, value))
    if type(value) is deque and not depth:
        return [*map(stored, value)]
    raise _CannotStore


def _loaded(stored: Any, device: torch.device) -> Any:
    """Undo `_stored`. Tensors that were not on the CPU go to `device`."""
    if isinstance(stored, dict) and stored.keys() == _TENSOR_KEYS:
        return stored["tensor"].to("cpu" if stored["is_cpu"] else device, copy=True)
    if isinstance(stored, dict):
        return {key: _loaded(item, device) for key, item in stored.items()}
    if isinstance(stored, list | tuple):
        return type(stored)(_loaded(item, device) for item in stored)
    return stored


def _has_scalar(stored: Any) -> bool:
    if isinstance(stored, dict):
        return stored.keys() != _TENSOR_KEYS and any(map(_has_scalar, stored.values()))
    if isinstance(stored, list | tuple):
        return any(map(_has_scalar, stored))
    return stored is not None
