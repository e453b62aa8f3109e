"""Keeps the copies of a model and its own functions in step with the user's objects.

If a loss refers to the model, workers call a copy of it (see own_functions.py). But a callback or
a stream changes the user's objects, such as the weight of a penalty. Such a change is repeated in
all copies in this process.
"""

import copy
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property, partial
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor, nn

from decentral.tasks.object_paths import ABSENT, Path, Step, assign, follow, name_of
from decentral.tasks.snapshot import MODULE_DICTS, PLAIN, Snapshot, is_same
from decentral.tasks.stream import Stream
from decentral.tasks.task import Metric, Task, own_functions
from decentral.training.model.closures import names_used_by
from decentral.training.model.object_changes import COLLECTIONS, Change, ObjectChanges
from decentral.utils.messages import say_once, warn_once

MODEL = "<model>"  # the name of a root, which is not that of a metric
FormerParts = dict[int, dict[int, Any]]  # id of a copy -> id of a user's value -> its version


class OwnFunctions(dict[str, Metric]):
    """The loss and the metrics of one copy, `model`, of the user's `originals`, by name."""

    def __init__(self, model: nn.Module, originals: "UserObjects"):
        super().__init__()
        self.model = model
        self.originals = originals
        originals.copies[id(self)] = self

    @property
    def roots(self) -> dict[str, Any]:
        """The objects at which paths begin."""
        return {MODEL: self.model, **self}

    def __deepcopy__(self, memo: dict[int, Any]) -> "OwnFunctions":
        self.originals.share_in(memo)
        copied = memo[id(self)] = OwnFunctions(copy.deepcopy(self.model, memo), self.originals)
        copied.update({name: copy.deepcopy(function, memo) for name, function in self.items()})
        return copied

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (), None, None, iter(self.items())  # another process lacks the originals


def functions_of(module: nn.Module) -> OwnFunctions | None:
    """Return the functions that belong to this copy of a model, or None if it has none."""
    functions = own_functions(module)
    return functions if isinstance(functions, OwnFunctions) else None


def following_stream(task: Task, module: nn.Module) -> AbstractContextManager[list[Path]]:
    """Return the context in which to read a batch for `module`. A stream may change the loss."""
    functions = functions_of(module)
    if functions is None or not isinstance(task.train, Stream):
        return nullcontext([])
    return functions.originals.repeating_changes(functions, is_quick=True)


class UserObjects:
    """The user's `model`, and the `functions` that refer to it.

    Attributes:
        shared: The parts of the functions that are never copied.
        moved: The names of the functions whose copies move to the GPU with the model.
        copies: The copies that exist in this process.
    """

    def __init__(
        self,
        model: nn.Module,
        functions: Mapping[str, Metric],
        shared: Sequence[Any],
        moved: Sequence[str] = (),
    ):
        self.functions = functions
        self.moved = moved
        self.roots: dict[str, Any] = {MODEL: model, **functions}
        self.shared = shared
        self.copies: WeakValueDictionary[int, OwnFunctions] = WeakValueDictionary()
        self._model = model
        self._trained = {id(p) for p in model.parameters() if p.requires_grad}
        self._does_inference = False  # whether a callback has used the model for that
        self._assigned: dict[Path, list[Any]] = {}  # objects that the copies share from then on

    def share_in(self, memo: dict[int, Any]) -> None:
        """Make a `copy.deepcopy` with this `memo` keep the shared parts."""
        for parts in self.shared, *self._assigned.values():
            memo.update({id(part): part for part in parts})

    @contextmanager
    def repeating_changes(
        self,
        reference: OwnFunctions,
        is_kept: Callable[[Path], bool] | None = None,
        is_quick: bool = False,
    ) -> Iterator[list[Path]]:
        """Repeat in all copies what the context changes in the user's objects.

        Trained parameters, modes and hooks are left out. Once a callback has used the model for
        inference, so are the attributes of the model that the functions do not name.

        Args:
            reference: A copy that trains.
            is_kept: Says whether training changes the value at a path. Each copy keeps its own.
            is_quick: Whether to leave out large data, and the layers inside the model.

        Yields:
            A list that receives the changed paths on exit.
        """
        ignored = self._trained
        if is_quick:
            owners = {id(getattr(each, "__self__", each)) for each in self.functions.values()}
            ignored = ignored | ({*map(id, self._model.children())} - owners)
        watch = ObjectChanges(self.roots, reference.roots, ignored, with_data=not is_quick)
        paths: list[Path] = []
        with nullcontext() if is_quick else self._noticing_inference():
            yield paths
        changes = [*watch]
        self._does_inference |= any(_is_reshaped(change, reference) for change in changes)
        former = self._moved_parts(watch.paths) if changes else {}
        for change in changes:
            if is_kept is not None and is_kept(change.path):
                if not self._does_inference:
                    say_once("workers keep the values that both training and a callback change")
            elif self._applies(change, watch.paths, reference):
                self._repeat(change, watch.paths, former)
                paths.append(change.path)

    @contextmanager
    def _noticing_inference(self) -> Iterator[None]:
        """Note whether the context loads weights into the user's model, or switches its mode."""
        modes = {layer: layer.training for layer in self._model.modules()}
        last = [p for p in self._model.parameters() if id(p) in self._trained][-1:]
        weights = Snapshot(weights=last)
        yield
        has_switched = any(layer.training != mode for layer, mode in modes.items())
        are_replaced = not {*last} <= {*self._model.parameters()}
        self._does_inference |= has_switched or are_replaced or bool(weights.changes())

    def _applies(self, change: Change, paths: Mapping[int, Path], reference: OwnFunctions) -> bool:
        """Return whether `change` is meant for training, and can be repeated in the copies."""
        current = follow(reference.roots, change.path)
        if _is_reshaped(change, reference) or _is_rounded(change.value, current):
            return False
        is_in_model = change.layer in {*self._model.modules()}
        if is_in_model and self._does_inference:
            # Inference leaves caches, merged weights and flags in the model.
            steps = change.path[len(paths[id(change.layer)]) :]
            if steps[0].key in ("_parameters", "_modules"):
                return False
            if steps[steps[0].key == "_buffers"].key not in self._names_in_functions:
                if type(change.value) is float:
                    say_once(
                        f"the change of {name_of(change.path)} does not reach the workers, because"
                        " a callback uses that model for inference; use progress.model for that"
                    )
                return False
        parts = {*map(id, reference.model.modules()), *map(id, reference.model.parameters())}
        replaces_part = id(current) in parts and id(change.value) not in paths
        if not change.is_in_place and (replaces_part or (is_in_model and _alters_layout(change))):
            warn_once(
                "a callback or a stream has replaced the model, a layer or a parameter, but workers"
                " keep those with which the run began"
            )
            return False
        return True

    @cached_property
    def _names_in_functions(self) -> set[str]:
        """The names that the functions use, also through the methods that they call."""
        return names_used_by(self.functions.values(), self._model.modules())

    def _moved_parts(self, paths: Mapping[int, Path]) -> FormerParts:
        """Look up each copy's version of the values that the user has moved, such as by a swap.

        Call this before any change is repeated, while the copies still match `paths`.
        """
        moved = {key: path for key, path in paths.items() if id(follow(self.roots, path)) != key}
        return {
            id(functions): {key: follow(functions.roots, path) for key, path in moved.items()}
            for functions in [*self.copies.values()]
        }

    def _repeat(self, change: Change, paths: Mapping[int, Path], former: FormerParts) -> None:
        """Make `change` in all copies. `paths` locates the user's parts that have copies."""
        shared: dict[int, Any] = {}
        for functions in [*self.copies.values()]:
            roots, parts = functions.roots, former.get(id(functions), {})
            copy_of = partial(_copy_of, roots=roots, paths=paths, former=parts)
            convert = partial(_converted, copy_of=copy_of, shared=shared)
            if change.is_in_place:
                _change_content(follow(roots, change.path), change, convert)
            else:
                _change_part(follow(roots, change.path[:-1]), change, convert)
        earlier = self._assigned.get(change.path, []) if change.is_in_place else []
        self._assigned[change.path] = [*earlier, *shared.values()]


def _is_registered(change: Change) -> bool:
    """Return whether `change` assigns a layer, a parameter or a buffer of a module."""
    return not change.is_in_place and change.path[-2].key in MODULE_DICTS


def _alters_layout(change: Change) -> bool:
    """Return whether `change` replaces a layer or a parameter."""
    return _is_registered(change) and change.path[-2].key != "_buffers"


def _is_reshaped(change: Change, reference: OwnFunctions) -> bool:
    """Return whether `change` adds, removes or resizes a buffer."""
    if change.path[-2:-1] != (Step("_buffers", True),):
        return False
    pair = change.value, follow(reference.roots, change.path)
    return not all(isinstance(each, Tensor) for each in pair) or pair[0].shape != pair[1].shape


def _is_rounded(value: Any, current: Any) -> bool:
    """Return whether `value` is the tensor `current`, in another dtype."""
    if not (isinstance(value, Tensor) and isinstance(current, Tensor)):
        return False
    is_dense = value.layout is current.layout is torch.strided
    return is_dense and value.dtype != current.dtype and value.equal(current.to(value))


def _copy_of(
    value: Any, roots: Mapping[str, Any], paths: Mapping[int, Path], former: Mapping[int, Any]
) -> Any:
    """Return the object in `roots` that corresponds to the user's `value`.

    Return `ABSENT` if `value` is new, or if its path no longer exists, as after `list.pop()`.
    """
    found = follow(roots, paths[id(value)]) if id(value) in paths else ABSENT
    # An earlier change may have put another value at that path.
    return ABSENT if found is ABSENT else former.get(id(value), found)


def _converted(value: Any, copy_of: Callable[[Any], Any], shared: dict[int, Any]) -> Any:
    """Convert the user's `value` for one copy. Uncopied objects are added to `shared`."""
    if isinstance(value, PLAIN) or value is ABSENT:
        return value
    if (known := copy_of(value)) is not ABSENT:
        return known
    if type(value) is Tensor:
        return value.detach().clone()
    if type(value) is np.ndarray:
        return value.copy()
    if type(value) in (list, tuple, set):
        return type(value)(_converted(item, copy_of, shared) for item in value)
    if type(value) is dict:
        return {key: _converted(item, copy_of, shared) for key, item in value.items()}
    shared[id(value)] = value
    return value


def _change_part(owner: Any, change: Change, convert: Callable[[Any], Any]) -> None:
    """Repeat an assignment in a copy, `owner`, of the object that holds the value."""
    step = change.path[-1]
    if owner is ABSENT or not (step.is_attribute or isinstance(owner, dict)):
        return
    old, value = follow(owner, [step]), convert(change.value)
    if _is_registered(change) and isinstance(old, Tensor) and type(value) is Tensor:
        value = value.to(old)  # the copy may have another dtype and device
    assign(owner, step, value)


@torch.no_grad()
def _change_content(target: Any, change: Change, convert: Callable[[Any], Any]) -> None:
    """Repeat a change in place in `target`, a copy of a tensor, an array or a collection."""
    value = change.value
    if target is value:
        return
    if isinstance(value, Tensor) and isinstance(target, Tensor):
        try:
            target.copy_(value.view_as(target))
        except RuntimeError:  # the tensor was resized, or its copy is expanded
            target.data = value.to(target, copy=True)
    elif isinstance(value, np.ndarray) and np.shape(target) == value.shape:
        target[...] = value
    elif isinstance(value, np.ndarray) and isinstance(target, np.ndarray):
        warn_once(
            "a callback or a stream has changed the shape of a NumPy array in place, but workers"
            " keep the old array; if the loss reads it, assign a new array instead"
        )
    elif isinstance(value, list) and isinstance(target, list):
        pairs = enumerate(zip(value, change.old, strict=False))
        common = min(len(value), len(change.old))
        first = next((place for place, pair in pairs if not is_same(*pair)), common)
        target[first:] = [convert(item) for item in value[first:]]
    elif isinstance(value, COLLECTIONS) and isinstance(target, deque | set):
        items = [convert(item) for item in value]
        target.clear()
        (target.update if isinstance(target, set) else target.extend)(items)
