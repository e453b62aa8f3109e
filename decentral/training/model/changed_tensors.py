"""Finds the tensors that training has changed outside of the flat parameters and buffers.

Examples are a moving average in frozen parameters, and the buffers of a loss. Checkpoints include
them, but not the tensors that are unchanged, such as the frozen base of a fine-tuned model.
"""

from collections.abc import Mapping
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from decentral.network.checksums import digest
from decentral.tasks.snapshot import Snapshot
from decentral.training.model.flat_model import local
from decentral.training.model.module_copies import is_expanded


class ChangedTensors:
    """Compares a model and its loss, or copies of them, with their state before training."""

    def __init__(self, model: nn.Module, loss: Any):
        held = _HeldTensors(model, loss)
        self._shapes = {name: tensor.shape for name, tensor in held.dense().items()}
        self._aliases = held.aliases()
        # torch's version counter would miss changes through `.data`.
        self._sums = {n: digest(t) for n, t in held.dense().items() if n not in self._aliases}

    def state_dict(self, model: nn.Module, loss: Any) -> dict[str, Tensor]:
        """Return the changed tensors. Those that are new or have another shape count as caches."""
        held = _HeldTensors(model, loss)
        still_aliases = dict(held.aliases().items() & self._aliases.items())
        return {
            name: tensor.contiguous()  # `load_safely` refuses a tensor that is much expanded
            for name, tensor in held.dense().items()
            if name not in still_aliases and tensor.shape == self._shapes.get(name)
            if digest(tensor) != self._sums.get(name)
        }

    def load_state_dict(self, model: nn.Module, loss: Any, state: Mapping[str, Tensor]) -> None:
        """Load the result of `state_dict` into the model and the loss.

        Values are copied in place, so that views stay views. But training may have replaced a
        tensor that cannot hold its successor: one that is expanded, has another dtype, or shares
        memory with a tensor that now differs. Such a tensor gets its own memory.
        """
        held = _HeldTensors(model, loss)
        for name in held.aliases().keys() & state.keys():
            held.separate(name)
            held = _HeldTensors(model, loss)  # the tuples may be new
        tensors, aliases = held.dense(), held.aliases()
        written = {_memory(tensors[name]) for name in state}
        unchanged = {
            name: tensor.clone()
            for name, tensor in tensors.items()
            if name not in state and name not in aliases and _memory(tensor) in written
        }
        for name, value in state.items():
            if tensors[name].dtype == value.dtype and not is_expanded(tensors[name]):
                tensors[name].copy_(value)
            self._sums.pop(name, None)
        for name, saved in {**unchanged, **state}.items():
            tensor, value = tensors[name], saved.to(tensors[name].device)
            if tensor.dtype != value.dtype or digest(tensor) != digest(value):
                held.by_name[name].data = value.clone()


def untrained_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return the dense frozen parameters of `model` and the tensors in its attributes, by path."""
    held = _HeldTensors(model, None)
    aliases = held.aliases()
    return {name: held.by_name[name] for name in held.dense() if name not in aliases}


class _HeldTensors(Snapshot):
    """The tensors of a model and its loss, except trained ones and the model's buffers.

    Attributes:
        by_name: The tensors. Unlike `tensors()`, this lists a tensor under each of its names.
    """

    def __init__(self, model: nn.Module, loss: Any):
        ignored = [*(p for p in model.parameters() if p.requires_grad), *model.buffers()]
        self.by_name: dict[str, Tensor] = {}
        self._ignored = {*map(id, ignored)}
        self._path: list[tuple[str, Any]] = []  # from the root to the object that is visited
        self._paths: dict[str, list[tuple[str, Any]]] = {}
        super().__init__(ignored, model=model, loss=loss)

    def dense(self) -> dict[str, Tensor]:
        """Return this process's part of each dense tensor that requires no gradient."""
        frozen = {name: local(t) for name, t in self.by_name.items() if not t.requires_grad}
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
        if isinstance(obj, Tensor) and id(obj) not in self._ignored:
            self.by_name[name], self._paths[name] = obj, [*self._path]
        super()._visit(obj, name)
        self._path.pop()


def _memory(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()
