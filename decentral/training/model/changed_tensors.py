"""Finds the tensors that training has changed outside of the flat parameters and buffers.

Examples are a momentum teacher in frozen parameters, and the buffers of a loss. Such a tensor
belongs to one worker, only training changes it, and it goes wherever the weights go: into
checkpoints, to new and repaired workers, and into each model that the user gets. Unchanged
tensors, such as the frozen base of a fine-tuned model, stay where they are. The Python values of
changed_values.py travel in the same states.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from decentral.compat.workers import with_current_paths
from decentral.core.averaging.checksums import digest
from decentral.core.comm import all_finite
from decentral.core.extensions import Extension
from decentral.inspection.snapshot import Snapshot
from decentral.tasks.task import OWN_FUNCTIONS, functions_of, shown_path
from decentral.training.model.changed_values import ChangedValues, load_values
from decentral.training.model.flat_model import (
    load_unsaved_buffers,
    local,
    queues_of,
    unsaved_buffers,
)
from decentral.training.model.module_copies import is_expanded

# `without_large_base` keeps untrained tensors, such as moving averages, up to MAX_COPIES times the
# size of the trained parameters, plus one of the limits in bytes.
MAX_COPIES = 2
MAX_BYTES = 2**27  # for all tensors
MAX_PART_BYTES = 2**23  # for the smallest tensors of a larger model


@dataclass
class WorkerTensors(Extension):
    """Reads and loads the changed tensors of the worker in a given row of a replica.

    `in_step_hook` returns the context in which a task's hooks run.
    """

    read: Callable[[int], dict[str, Any]]
    load: Callable[[int, Mapping[str, Any]], None]
    in_step_hook: Callable[[], AbstractContextManager[None]] = nullcontext


class ChangedTensors:
    """Compares a model and its loss, or copies of them, with their state before training.

    Attributes:
        values: Compares their Python values, and describes the argument `frozen`.
    """

    def __init__(self, model: nn.Module, loss: Any):
        held = _HeldTensors(model, loss)
        self._shapes = {name: tensor.shape for name, tensor in held.dense().items()}
        self._aliases = held.aliases()
        # torch's version counter would miss changes through `.data`.
        self._sums = {n: digest(t) for n, t in held.dense().items() if n not in self._aliases}
        self.values = ChangedValues(model, loss)

    def of_worker(
        self, model: nn.Module, loss: Any, frozen: Callable[[], Collection[str]]
    ) -> WorkerTensors:
        """Return access to the tensors of a process's only worker."""
        return WorkerTensors(
            read=lambda row: self.state_dict(model, loss, frozen()),
            load=lambda row, state: self.load_state_dict(model, loss, state),
            in_step_hook=partial(self.values.in_step_hook, model, loss),
        )

    def state_dict(
        self, model: nn.Module, loss: Any, frozen: Collection[str] = ()
    ) -> dict[str, Any]:
        """Return the changed tensors and Python values. A new or reshaped tensor is a cache."""
        tensors = self._changed_in(_HeldTensors(model, loss))
        return tensors | self.values.state_dict(model, loss, frozen)

    def attributes(self, model: nn.Module, frozen: Collection[str] = ()) -> dict[str, Any]:
        """Return the part of `state_dict` that the model's own state_dict lacks."""
        held = _HeldTensors(model, None, with_parameters=False)
        return self._changed_in(held) | self.values.state_dict(model, None, frozen, for_cpu=True)

    def _changed_in(self, held: _HeldTensors) -> dict[str, Tensor]:
        still_aliases = dict(held.aliases().items() & self._aliases.items())
        return {
            name: tensor.contiguous()  # `load_safely` refuses a tensor that is much expanded
            for name, tensor in held.dense().items()
            if name not in still_aliases and tensor.shape == self._shapes.get(name)
            if digest(tensor) != self._sums.get(name)
        }

    def load_state_dict(self, model: nn.Module, loss: Any, state: Mapping[str, Any]) -> None:
        """Load the result of `state_dict`, and count its tensors as changed from now on."""
        tensors, values = _tensors_and_values(state)
        known = _HeldTensors(model, loss).by_name
        if not tensors.keys() <= known.keys():
            through_loss = _HeldTensors(nn.Module(), loss).by_name
            tensors = with_current_paths(tensors, known, through_loss, f"model.{OWN_FUNCTIONS}.")
        load_tensors(model, loss, tensors)
        self.values.load_state_dict(model, loss, values)
        for name in tensors:
            self._sums.pop(name, None)


def load_attributes(model: nn.Module, state: Mapping[str, Any]) -> None:
    """Load the result of `ChangedTensors.attributes`, except for the parts that `model` lacks."""
    tensors, values = _tensors_and_values(state)
    names = attribute_tensors(model).keys() & tensors.keys()
    load_unsaved_buffers(model, {name.removeprefix("model."): t for name, t in tensors.items()})
    load_tensors(model, None, {name: tensors[name] for name in sorted(names)})
    load_values(model, None, values)


def _tensors_and_values(state: Mapping[str, Any]) -> tuple[dict[str, Tensor], dict[str, Any]]:
    tensors = {name: value for name, value in state.items() if isinstance(value, Tensor)}
    return tensors, {name: value for name, value in state.items() if name not in tensors}


def load_tensors(model: nn.Module, loss: Any, state: Mapping[str, Tensor]) -> None:
    """Load changed tensors into the model and the loss.

    Values are copied in place, so that views stay views. That is impossible if a tensor is
    expanded, has another dtype than the saved value, or shares memory with a tensor that now
    differs. Such a tensor gets its own memory.
    """
    held = _HeldTensors(model, loss)
    for name in held.aliases().keys() & state.keys():
        held.separate(name)
        held = _HeldTensors(model, loss)  # the tuples may be new
    tensors, aliases = held.dense(), held.aliases()
    # Skip a tensor that has a gradient function here. Each pass computes it again.
    state = {name: state[name] for name in state if name in tensors or name not in held.by_name}
    written = {_memory(tensors[name]) for name in state}
    unchanged = {
        name: tensor.clone()
        for name, tensor in tensors.items()
        if name not in state and name not in aliases and _memory(tensor) in written
    }
    for name, value in state.items():
        if _is_alike(tensors[name], value) and not is_expanded(tensors[name]):
            tensors[name].copy_(value)
    for name, saved in {**unchanged, **state}.items():
        tensor, value = tensors[name], saved.to(tensors[name].device)
        if not _is_alike(tensor, value) or digest(tensor) != digest(value):
            held.by_name[name].data = value.clone()


def untrained_tensors(model: nn.Module, loss: Any = None) -> dict[str, Tensor]:
    """Return the dense frozen parameters of `model`, and the tensors in attributes, by path."""
    held = _HeldTensors(model, loss)
    aliases = held.aliases()
    return {name: held.by_name[name] for name in held.dense() if name not in aliases}


def shared_tensors(model: nn.Module, loss: Any) -> dict[str, Tensor]:
    """Return the `untrained_tensors` that all copies of a loss that refers to `model` share."""
    functions = functions_of(model)
    if functions is None:
        return {}
    shared = {*map(id, functions.originals.shared)}
    return {name: t for name, t in untrained_tensors(model, loss).items() if id(t) in shared}


def attribute_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return the dense tensors of `model` that are neither parameters nor buffers, by path."""
    return _HeldTensors(model, None, with_parameters=False).dense()


def changed_attributes(model: nn.Module, initial: nn.Module) -> dict[str, Any]:
    """Return the values that a state_dict lacks, if they differ from the `initial` model's."""
    before = attribute_tensors(initial)
    tensors = {
        name: tensor.contiguous()
        for name, tensor in attribute_tensors(model).items()
        if name in before and digest(tensor) != digest(before[name])
    }
    buffers = unsaved_buffers(initial)
    for name, buffer in unsaved_buffers(model).items():
        if name in buffers and digest(buffer) != digest(buffers[name].to(buffer.dtype)):
            tensors[f"model.{name}"] = buffer.contiguous()
    return tensors | ChangedValues(initial, None).differences(model)


def not_finite_names(model: nn.Module, loss: Any) -> set[str]:
    """Return the paths of the `untrained_tensors` that contain a NaN or an infinity."""
    tensors = untrained_tensors(model, loss).items()
    floats = {name: local(t) for name, t in tensors if t.is_floating_point()}
    return {shown_path(name) for name, t in floats.items() if not all_finite(t)}


def without_large_base(
    tensors: Mapping[str, Tensor], model: nn.Module, workers: int = 1
) -> dict[str, Tensor]:
    """Return those of the untrained `tensors` of `model` that are small enough to copy.

    The others are its large frozen base. Each of the `workers` in this process needs one copy.
    """
    room = MAX_COPIES * sum(local(p).nbytes for p in model.parameters() if p.requires_grad)
    sizes = {name: local(tensor).nbytes for name, tensor in tensors.items()}
    has_room_for_all = sum(sizes.values()) <= room + MAX_BYTES // workers
    room += (MAX_BYTES if has_room_for_all else MAX_PART_BYTES) // workers
    small = {}
    for name in sorted(sizes, key=sizes.__getitem__):
        room -= sizes[name]
        if room < 0:
            break
        small[name] = tensors[name]
    return small


class _HeldTensors(Snapshot):
    """The tensors of a model and its loss, except trained ones and the model's buffers.

    `with_parameters` says whether the model's frozen parameters and queues are included.

    Attributes:
        by_name: The tensors, each under all of its names.
    """

    def __init__(self, model: nn.Module, loss: Any, with_parameters: bool = True):
        parameters = [p for p in model.parameters() if p.requires_grad or not with_parameters]
        queues = {*queues_of(model).values()} if with_parameters else set()
        ignored = [*parameters, *(buffer for buffer in model.buffers() if buffer not in queues)]
        self.by_name: dict[str, Tensor] = {}
        self._ignored = {*map(id, ignored)}
        self._path: list[tuple[str, Any]] = []  # from the root to the object that is visited
        self._paths: dict[str, list[tuple[str, Any]]] = {}
        super().__init__(ignored, model=model, loss=loss)

    def dense(self) -> dict[str, Tensor]:
        """Return this process's part of each dense tensor, except for the results of a pass."""
        frozen = {name: local(t) for name, t in self.by_name.items() if t.is_leaf}
        return {
            name: t
            for name, t in frozen.items()
            if type(t) is Tensor and t.layout is torch.strided and not (t.is_meta or t.is_quantized)
        }

    def aliases(self) -> dict[str, str]:
        """Map each further name of a tensor to its first name."""
        first = {id(tensor): name for name, tensor in reversed(self.by_name.items())}
        return {name: first[id(t)] for name, t in self.by_name.items() if first[id(t)] != name}

    def separate(self, name: str) -> None:
        """Replace the tensor at `name` with a copy, and rebuild any tuples that contain it."""
        tensor = self.by_name[name]
        new: Any = tensor.detach().clone()
        new = nn.Parameter(new, requires_grad=False) if isinstance(tensor, nn.Parameter) else new
        for (child, _), (outer, parent) in pairwise(self._paths[name][::-1]):
            key = child.removeprefix(f"{outer}.")
            if isinstance(parent, dict):
                parent[next(each for each in parent if str(each) == key)] = new
                return
            if not isinstance(parent, tuple):
                parent[int(key)] = new
                return
            items = [new if str(i) == key else item for i, item in enumerate(parent)]
            new = type(parent)(*items) if hasattr(parent, "_fields") else type(parent)(items)

    def _visit(self, obj: Any, name: str) -> None:
        self._path.append((name, obj))
        if not isinstance(obj, Tensor):
            super()._visit(obj, name)
        elif id(obj) not in self._ignored:
            self.by_name[name], self._paths[name] = obj, [*self._path]
        self._path.pop()


def _is_alike(a: Tensor, b: Tensor) -> bool:
    return (a.dtype, a.shape) == (b.dtype, b.shape)


def _memory(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()
