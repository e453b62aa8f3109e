"""Lets a worker's parameters use the memory of its flat vector x, so that it holds them once.

`ModuleGradient` uses it. A parameter that cannot share keeps its own memory, and is copied from x
before the passes of a step, and to x after them.
"""

import weakref
from collections.abc import Collection, Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import Node, increment_version
from torch.utils.hooks import RemovableHandle

from decentral.training.freed_memory import release_freed_memory
from decentral.training.model.flat_model import copy_tensors, is_misaligned_pair
from decentral.training.model.module_copies import hooks_of
from decentral.utils.messages import say_once

GPU_ALIGNMENT = 16  # bytes; kernels with vectorized loads may assume it
OPAQUE_NODES = ("CppFunction", "CopySlices")  # they do not show the tensors that they have saved


class SharedWeights:
    """Keeps a module's `parameters` equal to their `views` of the flat vector `x`.

    Each call checks which parameters still share, because a pass may assign their `.data`.
    """

    def __init__(self, parameters: Sequence[Tensor], x: Tensor, views: Sequence[Tensor]):
        self._parameters = parameters
        self._pairs = [*zip(parameters, views, strict=True)]
        start = x.data_ptr()
        self._addresses = range(start, start + x.nbytes)
        self._may_share = False
        self._next_hook = RemovableHandle.next_id

    def share(self) -> None:
        """Move the parameters into x, where that is possible."""
        self._may_share = True
        for parameter, view in self._pairs:
            is_plain = type(parameter) is nn.Parameter and parameter.dtype == view.dtype
            is_aligned = view.is_cpu or view.data_ptr() % GPU_ALIGNMENT == 0
            is_aligned &= not is_misaligned_pair(view)
            if is_plain and is_aligned and parameter.is_contiguous():
                _move(parameter, view)
        release_freed_memory()

    def load(self) -> None:
        """Give the parameters the values of x."""
        parameters, views = self._separate(slice(None))
        copy_tensors(views, parameters)
        increment_version(self._parameters)  # as an optimizer does; a cache may depend on it
        self._next_hook = RemovableHandle.next_id

    def store(self, bucket: slice) -> None:
        """Give x the values of the parameters in `bucket`, which a forward pass may modify."""
        copy_tensors(*self._separate(bucket))

    def separate_misplaced(self) -> bool:
        """Move out the parameters that a pass has put elsewhere in x. Return whether it has."""
        is_any = any(self._is_in_x(p) and not _is_at(p, view) for p, view in self._pairs)
        if is_any:
            self._separate(slice(None))
        return is_any

    def allow_early_change(self, nodes: Collection[Node]) -> bool:
        """Return whether x may change during a backward pass through the graph `nodes`.

        If not, the parameters get their own memory after this pass, so that later passes allow it.
        """
        reason = self._may_share and self._late_reader(nodes)
        if reason:
            self._may_share = False
            say_once(
                f"workers keep a second copy of the weights, because the model uses {reason};"
                " ray.send_early=false saves that memory"
            )
        return not reason

    def _separate(self, bucket: slice) -> tuple[list[Tensor], list[Tensor]]:
        """Return the parameters of `bucket` that need copying, and their views."""
        parameters, views = [], []
        for parameter, view in self._pairs[bucket]:
            if self._is_in_x(parameter):
                if self._may_share and _is_at(parameter, view):
                    continue
                parameter.data = parameter.data.clone()
            parameters.append(parameter)
            views.append(view)
        return parameters, views

    def _is_in_x(self, tensor: Tensor | None) -> bool:
        if tensor is None or type(tensor) not in (Tensor, nn.Parameter):
            return False
        return tensor.layout is torch.strided and tensor.data_ptr() in self._addresses

    def _late_reader(self, nodes: Collection[Node]) -> str | None:
        """Name what may read a weight after its gradient is final, if anything."""
        has_new_hooks = RemovableHandle.next_id != self._next_hook
        if has_new_hooks or any(any(hooks_of(parameter)) for parameter in self._parameters):
            return "backward hooks"
        for node in nodes:
            if (entries := saved_by(node)) is None:
                return f"the autograd function {node.name()}"
            for _, saved in entries:
                if saved.unpack_hook is not None:
                    return "activation checkpointing or offloading"
                if self._is_in_x(tensor := saved.data) and not _adds_gradient(node, tensor):
                    return "a detached weight"
        return None


def _is_at(parameter: Tensor, view: Tensor) -> bool:
    return parameter.data_ptr() == view.data_ptr() and parameter.is_contiguous()


def _move(parameter: Tensor, view: Tensor) -> None:
    """Let `parameter` use the memory of `view`, unless another tensor uses its present memory.

    That tensor must still follow the parameter, as the flat weights of cuDNN's RNNs do.
    """
    place = parameter.storage_offset(), parameter.shape, parameter.stride()
    old = weakref.ref(parameter.untyped_storage())
    parameter.data = view.as_strided(parameter.shape, parameter.stride())
    if (storage := old()) is not None:
        parameter.data = view.new_empty(0).set_(storage, *place)


def saved_by(node: Node) -> list[tuple[str, Any]] | None:
    """Return the names and `SavedTensor`s of `node`, or None if it may read other tensors."""
    if (names := _saved_names(type(node))) is None:
        return None
    saved = []
    for name in names:
        entry = getattr(node, name)
        saved += [(name, each) for each in entry] if isinstance(entry, tuple) else [(name, entry)]
    return saved


@cache
def _saved_names(kind: type) -> list[str] | None:
    if issubclass(kind, BackwardCFunction) or kind.__name__ in OPAQUE_NODES:
        return None
    return [name for name in dir(kind) if name.startswith("_raw_saved_")]


def _adds_gradient(node: Node, weight: Tensor) -> bool:
    """Return whether the gradient of a parameter waits for `node`. `weight` is it, or its view."""
    inputs = [each for each, _ in node.next_functions]
    if weight.grad_fn is None:
        is_input = any(getattr(each, "variable", None) is weight for each in inputs)
        return is_input and isinstance(weight, nn.Parameter)
    return weight.grad_fn in inputs and isinstance(weight._base, nn.Parameter)
