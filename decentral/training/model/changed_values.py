"""Finds the Python values that training has changed in a model and its loss, such as a counter.

A number may describe other state: the length of a cached table, or an index into a list. So the
lists and new tensors that have changed in its object are stored with it. changed_tensors.py adds
these values to its states.

A flag may also guard a cache, which here means any change that cannot be stored, such as a new
layer. Restoring the flag alone would keep the model from building that cache again. The first row
that applies decides whether a changed value is stored:

    the value or its object                          is stored
    was set by a step hook or a checkpoint           always
    has a cache, or is the nearest object above      if it is an evolving float
      one that has a changed number, string or flag
    is further above a cache, or is the loss, a      if it is evolving, or has no number, string
      hook or a metric of a model with a cache         or flag
    is unrelated to any cache                        always

A value is evolving if it has changed between two observations while no cache has. Tensors are
stored only together with a number, a string or a flag of their object, or of one above it.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributions import Distribution
from torch.utils.data import Dataset

from decentral.core.averaging.checksums import digest
from decentral.inspection.object_walk import MAX_ITEMS, PLAIN, TORCH_ATTRIBUTES
from decentral.inspection.snapshot import NOT_STATE, RANDOM_STATES, is_library_class
from decentral.tasks.task import OWN_FUNCTIONS
from decentral.training.model.buffer_caches import CACHE_KEYS
from decentral.training.model.flat_model import is_persistent
from decentral.utils.generators import load_state_text, state_text

MODE = "training"
_SCALARS = (bool, int, float, str, type(None), torch.Size, torch.dtype)
MAX_COMPARED = 2**14, 2**4, 2**2  # evenly spaced items of a container, by its depth
_INTERNALS = TORCH_ATTRIBUTES - {MODE}
_TENSOR_KEYS = {"tensor", "is_cpu"}  # of a stored tensor
_CONTAINER_KEYS = {"container", "argument", "items"}  # of a stacked list, a deque, a kind of dict
_DICTS = {kind.__name__: kind for kind in (Counter, OrderedDict)}
_FACTORIES = {kind.__name__: kind for kind in (bool, int, float, str, list, dict)}
_HOOK_DICTS = "_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks"
_OWN_HOOKS = "decentral.", "torch.distributed."  # the modules whose hooks are not the user's


class _Holder(NamedTuple):
    """The attributes of an object, or a dict in such an attribute. `owner` names that object."""

    entries: dict[str, Any]
    owner: str


class _Changes(NamedTuple):
    """The changes of a model and its loss since the start of training.

    Attributes:
        values: The owner and the stored form of each value that can be stored, by path.
        caches: A summary of each change that cannot be stored, by its owner and its path.
        modes: The changed `training` flags, by path.
        with_cache_keys: The owners in which a known key of a cache has changed.
    """

    values: dict[str, tuple[str, Any]]
    caches: dict[tuple[str, str], Any]
    modes: dict[str, bool]
    with_cache_keys: set[str]


class _CannotStore(Exception):
    """A value contains an object that a checkpoint cannot hold."""


class ChangedValues:
    """Compares the attributes of a model and its loss, or of copies, with those before training.

    The argument `frozen` of the methods names the trained parameters that passes have frozen.
    """

    def __init__(self, model: nn.Module, loss: Any):
        holders = _holders(model, loss)
        self._forms = {
            name: {key: _form(value) for key, value in _entries(holder)}
            for name, holder in holders.items()
        }
        self._types = {
            f"{name}.{key}": type(value)
            for name, holder in holders.items()
            for key, value in _entries(holder)
            if isinstance(value, dict) or type(value) in RANDOM_STATES
        }
        self._layers = _layer_forms(model, loss, ())
        self._assigned: set[str] = set()  # the paths that a step hook or a checkpoint has set
        self._evolving: set[str] = set()  # the paths that have changed while no cache has
        self._steps = 0
        # The id of the observed model, the forms of its changed values, and its caches.
        self._observed: tuple[int, dict[str, Any], dict[tuple[str, str], Any]] | None = None

    def state_dict(
        self, model: nn.Module, loss: Any, frozen: Collection[str] = (), for_cpu: bool = False
    ) -> dict[str, Any]:
        """Return the changed numbers, strings and modes by path, and the state beside them.

        Values that may be the keys of a cache are left out: see the table above. With `for_cpu`, a
        tensor on a GPU counts as a cache, because it would not follow the model back there.
        """
        changes = self._compare(model, loss, frozen, for_cpu)
        guards = _possible_guards(changes)
        above = {parent for owner, _ in changes.caches for parent in _parents(owner)}

        def is_kept(path: str, owner: str, value: Any) -> bool:
            if path in self._assigned:
                return True
            if owner in guards:  # even a counter may be an index into the cache
                return path in self._evolving and isinstance(value, float)
            is_function = f"{owner}.".startswith((f"model.{OWN_FUNCTIONS}.", "loss."))
            if owner in above or (is_function and changes.caches):
                # Without observations, a float is more likely a schedule than a key.
                is_schedule = not self._steps and isinstance(value, float)
                return path in self._evolving or is_schedule or not _has_scalar(value)
            return True

        kept = {path: each for path, each in changes.values.items() if is_kept(path, *each)}
        owners = tuple({f"{owner}." for owner, value in kept.values() if _has_scalar(value)})
        return changes.modes | {path: kept[path][1] for path in kept if path.startswith(owners)}

    def load_state_dict(self, model: nn.Module, loss: Any, state: Mapping[str, Any]) -> None:
        """Load the result of `state_dict`, and keep its values in later states."""
        load_values(model, loss, state)
        self._assigned.update(state)
        self._observed = None

    def is_due(self) -> bool:
        """Count a step, and return whether to `observe`. That is slow, so intervals double."""
        self._steps += 1
        return self._steps <= 4 or self._steps.bit_count() == 1

    def observe(self, model: nn.Module, loss: Any, frozen: Collection[str] = ()) -> None:
        """Note the values that have changed since the last call, unless a cache has changed too.

        Such values, for example counters, are not cache keys. A bool never counts, because code
        may reset a flag long before it builds the cache again.
        """
        changes = self._compare(model, loss, frozen, for_cpu=True)
        values = {path: value for path, (_, value) in changes.values.items()}
        forms = {
            path: _form(_items_of(v), 1) for path, v in values.items() if not isinstance(v, bool)
        }
        if self._observed is not None:
            observed, earlier, caches = self._observed
            if observed == id(model) and caches == changes.caches:
                self._evolving.update(path for path in forms if forms[path] != earlier.get(path))
        self._observed = id(model), forms, changes.caches

    @contextmanager
    def in_step_hook(self, model: nn.Module, loss: Any) -> Iterator[None]:
        """Note the values that change in the context, so that all later states have them."""
        holders = _holders(model, loss)
        before = {name: _shallow_forms(holder) for name, holder in holders.items()}
        yield
        for name, holder in holders.items():
            for key, form in _shallow_forms(holder).items():
                if form != before[name].get(key):
                    self._assigned.add(f"{name}.{key}")

    def _compare(
        self, model: nn.Module, loss: Any, frozen: Collection[str], for_cpu: bool
    ) -> _Changes:
        """Sort all changes into values, caches and modes."""
        changes = _Changes({}, {}, {}, set())
        for name, form in _layer_forms(model, loss, frozen).items():
            if form != self._layers.get(name, form):
                changes.caches[name, name] = form
        activations = []
        for holder, key, path in self._changes(model, loss):
            value = holder.entries[key]
            if _is_activation(value):
                activations.append((holder.owner, path, value))
            elif key == MODE:
                changes.modes[path] = bool(value)
            elif key in holder.entries.get(CACHE_KEYS, ()):
                changes.with_cache_keys.add(holder.owner)
            else:
                try:
                    changes.values[path] = holder.owner, self._stored(path, value, for_cpu)
                except _CannotStore:
                    changes.caches[holder.owner, path] = _form(value)
        # Most activations are recomputed, but a number may describe one, such as a hidden state.
        with_scalar = _owners_of_scalars(changes)
        for owner, path, value in activations:
            if owner in with_scalar and isinstance(value, Tensor):
                try:
                    changes.values[path] = owner, _stored(value, for_cpu)
                except _CannotStore:
                    changes.caches[owner, path] = Tensor
        return changes

    def _stored(self, path: str, value: Any, for_cpu: bool) -> Any:
        """Return the stored form of `value`. Every copy has the objects in `_types` already."""
        if type(value) is self._types.get(path):
            value = dict(value) if isinstance(value, dict) else state_text(value)
        return _stored(value, for_cpu)

    def differences(self, model: nn.Module) -> dict[str, Any]:
        """Return all changed values of `model` that can be stored, in the form of `state_dict`."""
        state = {}
        for holder, key, path in self._changes(model, None):
            if _is_activation(holder.entries[key]):
                continue
            with suppress(_CannotStore):
                state[path] = self._stored(path, holder.entries[key], for_cpu=True)
        return state

    def _changes(self, model: nn.Module, loss: Any) -> Iterator[tuple[_Holder, str, str]]:
        """Yield the holder, the key and the path of each value that has changed."""
        for name, holder in _holders(model, loss).items():
            if name not in self._forms:  # a new object is a change of the one that holds it
                continue
            for key, value in _entries(holder):
                if self._forms[name].get(key) != _form(value):
                    yield holder, key, f"{name}.{key}"


def load_values(model: nn.Module, loss: Any, state: Mapping[str, Any]) -> None:
    """Load the result of `ChangedValues.state_dict`, except for objects that are absent here."""
    holders = _holders(model, loss) if state else {}
    for path, stored in state.items():
        name = path
        while name and (name == path or name not in holders):  # a key may contain dots
            name = name.rpartition(".")[0]
        key = path.removeprefix(f"{name}.")
        if not name or key in _INTERNALS:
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
        elif isinstance(current, list | deque) and type(value) is type(current):
            current.clear()
            current.extend(value)
        elif type(current) in RANDOM_STATES:
            load_state_text(current, value)
        else:
            entries[key] = value


def stored_attributes(obj: Any) -> dict[str, Any]:
    """Return copies of those attributes of `obj` that a checkpoint can hold."""
    stored = {}
    for name, value in vars(obj).items():
        with suppress(_CannotStore):
            stored[name] = _stored(value, for_cpu=False)
    return stored


def restore_attributes(obj: Any, stored: Mapping[str, Any], device: torch.device) -> None:
    """Give `obj` its `stored_attributes`. Tensors that were not on the CPU go to `device`."""
    vars(obj).update({name: _loaded(value, device) for name, value in stored.items()})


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


def _is_activation(value: Any) -> bool:
    """Return whether `value` is a tensor of a pass's graph, or a distribution of such tensors."""
    if isinstance(value, Distribution):
        return any(map(_is_activation, vars(value).values()))
    return isinstance(value, Tensor) and value.requires_grad


def _owners_of_scalars(changes: _Changes) -> set[str]:
    return {owner for owner, value in changes.values.values() if _has_scalar(value)}


def _possible_guards(changes: _Changes) -> set[str]:
    """Return the owners of caches, and the objects above each up to one with a changed scalar."""
    with_key = _owners_of_scalars(changes) | changes.with_cache_keys
    guards = set()
    for owner, _ in changes.caches:
        for each in (owner, *_parents(owner)):
            guards.add(each)
            if each in with_key:
                break
    return guards


def _parents(path: str) -> Iterator[str]:
    """Yield the paths of all objects that contain the object at `path`."""
    while path := path.rpartition(".")[0]:
        yield path


def _entries(holder: _Holder) -> list[tuple[str, Any]]:
    return [item for item in holder.entries.items() if item[0] not in _INTERNALS]


def _shallow_forms(holder: _Holder) -> dict[str, Any]:
    """Summarize the entries of `holder` quickly, with only a few items of each container."""
    return {key: _form(value, depth=1) for key, value in _entries(holder)}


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
    if isinstance(value, FunctionType | BuiltinFunctionType):
        return value.__qualname__
    if isinstance(value, Distribution):
        tensors = [each for each in vars(value).values() if isinstance(each, Tensor)]
        return type(value), *map(_rough_digest, tensors)
    if isinstance(value, set):
        return set, len(value)
    if not depth and type(value) in RANDOM_STATES:
        return hash(state_text(value))
    if not depth and _is_namespace(value):  # it is compared as a holder
        return dict
    if depth < len(MAX_COMPARED) and isinstance(value, dict | list | tuple | deque):
        items = value.items() if isinstance(value, dict) else value
        sample = islice(items, 0, None, len(value) // MAX_COMPARED[depth] + 1)
        return len(value), hash(tuple(_form(item, depth + 1) for item in sample))
    return type(value)


def _layer_forms(model: nn.Module, loss: Any, frozen: Collection[str]) -> dict[str, Any]:
    """Summarize each layer's buffers, children, hooks and frozen parameters, to show its caches."""
    layers = dict(model.named_modules(prefix="model"))
    if isinstance(loss, nn.Module):
        layers |= loss.named_modules(prefix="loss")
    with_frozen = {f"model.{name}".rpartition(".")[0] for name in frozen}
    forms = {}
    for name, layer in layers.items():
        buffers = [
            _form(buffer) if is_persistent(layer, key) else _rough_digest(buffer)
            for key, buffer in layer.named_buffers(recurse=False)
        ]
        children = [(key, type(child).__name__) for key, child in layer.named_children()]
        forms[name] = buffers, children, _count_hooks(layer), name in with_frozen
    return forms


def _rough_digest(buffer: Tensor) -> int:
    """Return a digest that mostly ignores the rounding of an average or of another precision."""
    return digest(buffer.bfloat16() if buffer.is_floating_point() else buffer)


def _count_hooks(layer: nn.Module) -> int:
    """Return the number of the user's hooks on `layer` and on its parameters."""
    hooks = [hook for name in _HOOK_DICTS for hook in getattr(layer, name).values()]
    for parameter in layer.parameters(recurse=False):
        hooks += (parameter._backward_hooks or {}).values()
    functions = [hook.func if isinstance(hook, partial) else hook for hook in hooks]
    modules = [getattr(function, "__module__", None) or "" for function in functions]
    return sum(not module.startswith(_OWN_HOOKS) for module in modules)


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
    if type(value) is dict:
        return {stored(key): stored(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(stored, value))
    if type(value) is deque:
        argument = value.maxlen
        items = stored(list(value))
    elif type(value) is defaultdict and value.default_factory in _FACTORIES.values():
        argument = cast(type, value.default_factory).__name__
        items = stored(dict(value))
    elif type(value) in _DICTS.values():
        argument = None
        items = stored(dict(cast(Mapping[Any, Any], value)))
    else:
        raise _CannotStore
    return {"container": type(value).__name__, "argument": argument, "items": items}


def _loaded(stored: Any, device: torch.device) -> Any:
    """Undo `_stored`. Tensors that were not on the CPU go to `device`."""
    if isinstance(stored, dict) and stored.keys() == _TENSOR_KEYS:
        return stored["tensor"].to("cpu" if stored["is_cpu"] else device, copy=True)
    if isinstance(stored, dict) and stored.keys() == _CONTAINER_KEYS:
        items = _loaded(stored["items"], device)
        if stored["container"] == "list":  # release 0.15 stacked long lists of tensors
            return list(items)
        if stored["container"] == "deque":
            return deque(items, stored["argument"])
        if stored["container"] == "defaultdict":
            return defaultdict(_FACTORIES[stored["argument"]], items)
        return _DICTS[stored["container"]](items)
    if isinstance(stored, dict):
        return {key: _loaded(item, device) for key, item in stored.items()}
    if isinstance(stored, list | tuple):
        return type(stored)(_loaded(item, device) for item in stored)
    return stored


def _items_of(stored: Any) -> Any:
    """Return `stored` without the description of its container's type."""
    if isinstance(stored, dict) and stored.keys() == _CONTAINER_KEYS:
        return stored["items"]
    return stored


def _has_scalar(stored: Any) -> bool:
    stored = _items_of(stored)
    if isinstance(stored, dict):
        return stored.keys() != _TENSOR_KEYS and any(map(_has_scalar, stored.values()))
    if isinstance(stored, list | tuple):
        return any(map(_has_scalar, stored))
    return stored is not None
