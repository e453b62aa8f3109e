"""Records the tensor operations of a function, and the memory that each reads and writes.

Views are not recorded as operations, because they only describe where a tensor lies in memory.
replay.py replays a recording.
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

from decentral.training.model.flat_model import Tensors


@dataclass(eq=False)
class Memory:
    """A block of memory. `constant` is its storage if the content is the same in every call."""

    nbytes: int
    constant: UntypedStorage | None = None


@dataclass(frozen=True)
class View:
    """The location of a tensor in a block of memory, in elements."""

    memory: Memory
    offset: int
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: torch.dtype

    def tensor(self, block: UntypedStorage, shift: int = 0) -> Tensor:
        """Create a tensor on the storage `block`, with this view's shape, strides and dtype.

        Its storage offset is this view's offset plus `shift` elements.
        """
        empty = torch.empty(0, dtype=self.dtype)
        return empty.set_(block, self.offset + shift, self.shape, self.stride)


class Operation(NamedTuple):
    """A call of `function`, in which each tensor argument is replaced by a `View`.

    Attributes:
        outputs: The view of each result, or None for a result that needs no new memory.
        changed: The memory that the call overwrites in place.
    """

    function: OpOverload
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    outputs: tuple[View | None, ...]
    changed: frozenset[Memory]

    @property
    def inputs(self) -> list[View]:
        """The memory locations of all tensor arguments of the operation."""
        return [leaf for leaf in tree_leaves((self.args, self.kwargs)) if isinstance(leaf, View)]

    @property
    def written(self) -> set[Memory]:
        """The blocks of memory that the operation writes: new outputs and in-place targets."""
        return {view.memory for view in self.outputs if view is not None} | self.changed


class Recording(NamedTuple):
    arguments: list[View]
    operations: list[Operation]
    results: list[View]


def record(function: Callable[..., Tensors], tensors: Tensors) -> Recording:
    """Record the operations that the results of `function(*tensors)` depend on.

    Operations whose results are constant are left out.

    Raises:
        RuntimeError: If the next call might need different operations.
    """
    recorder = _Recorder()
    arguments = [recorder.view(tensor, is_constant=False) for tensor in tensors]
    with recorder:
        results = [recorder.view(tensor) for tensor in function(*tensors)]
    needed = {view.memory for view in results}
    operations = []
    for operation in reversed(recorder.operations):
        varies = any(memory.constant is None for memory in operation.written & needed)
        if varies or _is_random(operation.function):
            operations.append(operation)
            needed |= {view.memory for view in operation.inputs}
    return Recording(arguments, operations[::-1], results)


def _is_random(function: OpOverload) -> bool:
    return torch.Tag.nondeterministic_seeded in function.tags


def _needs_shapes_only(function: OpOverload) -> bool:
    """Return whether `function` ignores the values of its inputs, as `zeros_like` does."""
    name = function.overloadpacket.__name__
    return name.startswith("new_") or name.endswith("_like")


class _Recorder(TorchDispatchMode):
    """Records every tensor operation in its context, including those of vmap and autograd."""

    def __init__(self) -> None:
        super().__init__()
        self.operations: list[Operation] = []
        self._memory: dict[StorageWeakRef, Memory] = {}

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Return False, so that torch does not import its compiler, which takes over a second."""
        return False

    def view(self, tensor: Tensor, is_constant: bool = True) -> View:
        """Return the memory block, offset and layout of `tensor`.

        If the block is new to the recorder, `is_constant` says whether its content is the same in
        every call of the recorded function.
        """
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
        """Run `func`, and record it if it writes to memory.

        Raise RuntimeError if `func` reads a tensor's value into Python, as `.item()` does.
        """
        if torch.Tag.data_dependent_output in func.tags:
            raise RuntimeError("the model needs the value of a tensor")
        views, named = tree_map_only(Tensor, self.view, (args, kwargs or {}))
        operation = Operation(func, views, named, (), _overwritten_memory(func, views, named))
        self._mark_variable(operation.changed)
        inputs = {view.memory for view in operation.inputs}
        is_constant = not (_is_random(func) or operation.changed) and (
            _needs_shapes_only(func) or all(memory.constant is not None for memory in inputs)
        )
        result = func(*args, **(kwargs or {}))
        parts = tree_leaves(result)
        after = [self.view(t, is_constant) if isinstance(t, Tensor) else None for t in parts]
        outputs = tuple(None if view is None or view.memory in inputs else view for view in after)
        if any(outputs) or operation.changed:
            self.operations.append(operation._replace(outputs=outputs))
        return result

    def _mark_variable(self, changed: frozenset[Memory]) -> None:
        """Mark the memory in `changed`, which an operation overwrites, as no longer constant.

        Raise RuntimeError if it is constant memory that the recorded function did not create.
        """
        for memory in changed:
            if memory.constant is not None:
                if not any(memory in operation.written for operation in self.operations):
                    raise RuntimeError("the model modifies one of its tensors")
                memory.constant = None


def _overwritten_memory(
    function: OpOverload, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> frozenset[Memory]:
    """Return the memory that a call overwrites in place."""
    if torch.Tag.inplace_view in function.tags:  # changes only the shape
        return frozenset()
    formal = function._schema.arguments
    given = dict(zip((argument.name for argument in formal), args, strict=False)) | kwargs
    written = [given.get(argument.name) for argument in formal if argument.is_write]
    return frozenset(leaf.memory for leaf in tree_leaves(written) if isinstance(leaf, View))
