"""Replays a recording as a list of calls on preallocated tensors.

This is the CPU counterpart of a CUDA graph: as far as torch allows, no call creates a view or
allocates memory. That matters because a small operation that follows a large one takes several
times as long as usual, since its code has been evicted from the processor's caches.
"""

from collections import defaultdict
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from torch import _VF, Tensor, UntypedStorage
from torch._ops import OpOverload
from torch.utils._pytree import tree_leaves, tree_map_only

from decentral.engines.simulator.fast.recording import Memory, Operation, Recording, View
from decentral.training.model.flat_model import Tensors

aten = torch.ops.aten
type Call = Callable[[], object]

# Operations for which torch has no `out=` overload, or only one that copies the result.
WITH_OUT: dict[OpOverload, Callable[..., Call]] = {
    aten.relu.default: lambda x, out: partial(torch.clamp_min, x, 0, out=out),
    aten.clone.default: lambda x, out, **options: partial(out.copy_, x),
    aten._to_copy.default: lambda x, out, **options: partial(out.copy_, x),
}


class Replay:
    """Replays a `Recording` of tensor operations, with preallocated memory for their results."""

    def __init__(self, recording: Recording):
        self._recording = recording
        self._blocks = _plan_memory(recording)

    def bind(self, arguments: Tensors, places: Tensors) -> tuple[list[Call], Tensors]:
        """Turn the recorded operations into a list of calls on the given tensors.

        Args:
            arguments: Tensors with the layout of the recorded arguments. Arguments that share
                memory must have the same relative offsets as in the recording.
            places: Output tensors that receive the last `len(places)` results.

        Returns:
            The calls to run, and the tensors that hold the results afterwards.
        """
        recording = self._recording
        storages = {memory: (block, 0) for memory, block in self._blocks.items()}
        for view, given in zip(recording.arguments, arguments, strict=True):
            storages[view.memory] = (
                given.untyped_storage(),
                int(given.storage_offset()) - view.offset,
            )

        def tensor(view: View) -> Tensor:
            constant = view.memory.constant
            return (
                view.tensor(*storages[view.memory]) if constant is None else view.tensor(constant)
            )

        others = len(recording.results) - len(places)
        wanted = zip(recording.results[others:], places, strict=True)
        calls = []
        for operation in recording.operations:
            args, kwargs = tree_map_only(View, tensor, (operation.args, operation.kwargs))
            out = [view and tensor(view) for view in operation.outputs]
            if "empty" not in operation.function.overloadpacket.__name__:
                calls.append(_call(operation.function, args, kwargs, out))
        calls += [partial(to.copy_, tensor(of)) for of, to in wanted]
        return calls, (*map(tensor, recording.results[:others]), *places)


def _plan_memory(recording: Recording) -> dict[Memory, UntypedStorage]:
    """Allocate a storage for each tensor that the recorded operations create.

    A storage is reused as soon as its content is no longer needed, so that it stays in the cache.
    """
    last = {view.memory: at for at, each in enumerate(recording.operations) for view in each.inputs}
    last |= {view.memory: len(recording.operations) for view in recording.results}
    blocks: dict[Memory, UntypedStorage] = {}
    free: dict[int, list[UntypedStorage]] = defaultdict(list)  # by size in bytes
    for at, operation in enumerate(recording.operations):
        views = *operation.inputs, *operation.outputs
        used = dict.fromkeys(view.memory for view in views if view)
        ending = [memory for memory in used if last.get(memory, at) == at]
        for view in filter(None, operation.outputs):
            memory = view.memory
            taken = [old for old in ending if old in blocks and _may_overwrite(operation, old)]
            if taken:
                blocks[memory] = blocks[taken[0]]
                ending.remove(taken[0])
            else:
                spare = free[memory.nbytes]
                blocks[memory] = spare.pop() if spare else UntypedStorage(memory.nbytes)
        for memory in ending:
            if memory in blocks:
                free[memory.nbytes].append(blocks[memory])
    return blocks


def _may_overwrite(operation: Operation, memory: Memory) -> bool:
    """Return whether `operation` can write its result into `memory`, which holds an argument."""
    result, *others = operation.outputs
    if result is None or others or torch.Tag.pointwise not in operation.function.tags:
        return False
    return memory.nbytes == result.memory.nbytes and all(
        (view.offset, view.shape, view.stride, view.dtype)
        == (result.offset, result.shape, result.stride, result.dtype)
        for view in operation.inputs
        if view.memory is memory
    )


def _call(
    function: OpOverload, args: tuple[Any, ...], kwargs: dict[str, Any], out: list[Tensor | None]
) -> Call:
    """Return a callable that runs `function(*args, **kwargs)` and stores its results in `out`.

    `out` has one entry per result. None marks a result that needs no storing, such as a view.
    """
    if all(tensor is None for tensor in out):
        return partial(function, *args, **kwargs)
    if function in WITH_OUT:
        return WITH_OUT[function](*args, **kwargs, out=out[0])
    # Use `out=` only for a single result: torch's batch normalisation is wrong with `out=`.
    overload = _out_overload(function) if len(out) == 1 else None
    if overload is None:
        return partial(_call_and_copy, partial(function, *args, **kwargs), out)
    # torch.add has half the call overhead of torch.ops.aten.add.
    short = getattr(_VF, function.overloadpacket.__name__, overload)
    return partial(short, *args, **kwargs, **{overload._schema.arguments[-1].name: out[0]})


@cache
def _out_overload(function: OpOverload) -> OpOverload | None:
    """Return the `out=` overload of `function`, or None if it has none that avoids a copy."""

    def inputs(overload: OpOverload) -> list[tuple[str, str]]:
        return [(a.name, str(a.type)) for a in overload._schema.arguments if not a.is_out]

    packet = function.overloadpacket
    for overload in (getattr(packet, name) for name in packet.overloads()):
        has_out = any(argument.is_out for argument in overload._schema.arguments)
        if (
            has_out
            and torch.Tag.generated not in overload.tags
            and inputs(overload) == inputs(function)
        ):
            return overload
    return None


def _call_and_copy(call: Callable[[], Any], out: list[Tensor | None]) -> None:
    result = call()
    for place, part in zip(out, tree_leaves(result), strict=True):
        if place is not None:
            place.copy_(part)
