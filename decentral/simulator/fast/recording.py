"""Writes down the tensor operations of a function, and the memory that each reads and writes.

Views are not recorded as operations: they only say where a tensor lies in memory. replay.py runs a
recording again.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, UntypedStorage
from torch._ops import OpOverload
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from decentral.training.flat_model import Tensors


@dataclass(eq=False)
class Memory:
    """A block of memory. `constant`: the block itself, if it has the same numbers in each call."""

    nbytes: int
    constant: UntypedStorage | None = None


@dataclass(frozen=True)
class View:
    """Where a tensor lies in a block of memory, counted in elements."""

    memory: Memory
    offset: int
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: torch.dtype

    def tensor(self, block: UntypedStorage, shift: int = 0) -> Tensor:
        """This view of `block`, moved by `shift` elements."""
        empty = torch.empty(0, dtype=self.dtype)
        return empty.set_(block, self.offset + shift, self.shape, self.stride)


class Operation(NamedTuple):
    """A call of `function`, with a `View` for each tensor.

    made: the view of each result, or None for a result that needs no new memory.
    changed: the memory that it overwrites.
    """

    function: OpOverload
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    made: tuple[View | None, ...]
    changed: frozenset[Memory]

    @property
    def given(self) -> list[View]:
        return [leaf for leaf in tree_leaves((self.args, self.kwargs)) if isinstance(leaf, View)]

    @property
    def written(self) -> set[Memory]:
        return {view.memory for view in self.made if view is not None} | self.changed


class Recording(NamedTuple):
    arguments: list[View]
    operations: list[Operation]
    results: list[View]


def record(do: Callable[..., Tensors], tensors: Tensors) -> Recording:
    """The operations of `do(*tensors)` that its results need, without those that give constants.

    Raises RuntimeError if the next call may need other operations.
    """
    recorder = _Recorder()
    arguments = [recorder.view(tensor, is_constant=False) for tensor in tensors]
    with recorder:
        results = [recorder.view(tensor) for tensor in do(*tensors)]
    needed, operations = {view.memory for view in results}, []
    for operation in reversed(recorder.operations):
        varies = any(memory.constant is None for memory in operation.written & needed)
        if varies or _draws(operation.function):
            operations.append(operation)
            needed |= {view.memory for view in operation.given}
    return Recording(arguments, operations[::-1], results)


def _draws(function: OpOverload) -> bool:
    return torch.Tag.nondeterministic_seeded in function.tags


def _needs_shapes_only(function: OpOverload) -> bool:
    name = function.overloadpacket.__name__
    return name.startswith("new_") or name.endswith("_like")


class _Recorder(TorchDispatchMode):
    """Writes down each tensor operation inside `with`, also those of vmap and of autograd."""

    def __init__(self) -> None:
        super().__init__()
        self.operations: list[Operation] = []
        self._memory: dict[StorageWeakRef, Memory] = {}

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # else torch first imports its compiler, which takes more than a second

    def view(self, tensor: Tensor, is_constant: bool = True) -> View:
        """Where `tensor` lies. Memory that was not seen before counts as constant by default."""
        block = tensor.untyped_storage()
        new = Memory(block.nbytes(), block if is_constant else None)
        memory = self._memory.setdefault(StorageWeakRef(block), new)
        offset = int(tensor.storage_offset())
        return View(memory, offset, tuple(tensor.shape), tensor.stride(), tensor.dtype)

    def __torch_dispatch__(
        self,
        func: OpOverload,
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        if torch.Tag.data_dependent_output in func.tags:
            raise RuntimeError("the model needs the value of a tensor")
        views, named = tree_map_only(Tensor, self.view, (args, kwargs or {}))
        operation = Operation(func, views, named, (), _changed(func, views, named))
        self._no_longer_constant(operation.changed)
        given = {view.memory for view in operation.given}
        is_constant = not (_draws(func) or operation.changed) and (
            _needs_shapes_only(func) or all(memory.constant is not None for memory in given)
        )
        found = func(*args, **(kwargs or {}))
        parts = tree_leaves(found)
        after = [self.view(t, is_constant) if isinstance(t, Tensor) else None for t in parts]
        made = tuple(None if view is None or view.memory in given else view for view in after)
        if any(made) or operation.changed:
            self.operations.append(operation._replace(made=made))
        return found

    def _no_longer_constant(self, changed: frozenset[Memory]) -> None:
        """What is overwritten, such as a mask for dropout, must be made anew in each call."""
        for memory in changed:
            if memory.constant is not None:
                if not any(memory in operation.written for operation in self.operations):
                    raise RuntimeError("the model changes a tensor of its own")
                memory.constant = None


def _changed(
    function: OpOverload, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> frozenset[Memory]:
    """The memory that a call overwrites."""
    if torch.Tag.inplace_view in function.tags:  # it changes a shape
        return frozenset()
    formal = function._schema.arguments
    given = dict(zip((argument.name for argument in formal), args, strict=False)) | kwargs
    written = [given.get(argument.name) for argument in formal if argument.is_write]
    return frozenset(leaf.memory for leaf in tree_leaves(written) if isinstance(leaf, View))
