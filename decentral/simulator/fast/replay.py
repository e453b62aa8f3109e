"""Runs a recording again, as a list of calls whose tensors all exist already.

This is to a CPU what a CUDA graph is to a GPU: no call makes a view or takes memory, as far as
torch allows. After a large operation, a small one costs several times its usual time, because its
code has left the processor's caches.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from torch import _VF, Tensor, UntypedStorage
from torch._ops import OpOverload
from torch.utils._pytree import tree_leaves, tree_map_only

from decentral.simulator.fast.recording import Memory, Operation, Recording, View
from decentral.simulator.fast.small_products import Call, Product, fastest_product, layout
from decentral.training.flat_model import Tensors

aten = torch.ops.aten

# Operations for which torch has no form with `out`, or one that copies.
WITH_OUT: dict[OpOverload, Callable[..., Call]] = {
    aten.relu.default: lambda x, out: partial(torch.clamp_min, x, 0, out=out),
    aten.clone.default: lambda x, out, **options: partial(out.copy_, x),
    aten._to_copy.default: lambda x, out, **options: partial(out.copy_, x),
}


class Replay:
    """A recording with memory for all that it computes. All results of `bind` share it."""

    def __init__(self, recording: Recording):
        self._recording = recording
        self._blocks = _plan_memory(recording)
        self._products: dict[tuple[Any, ...], Product] = {}

    def bind(self, arguments: Tensors, places: Tensors) -> tuple[list[Call], Tensors]:
        """The calls for these arguments, and the tensors that have the results afterwards.

        arguments: like those of the recording. If several share memory, they must be as far
            apart as they were there.
        places: tensors for the last results.
        """
        recording = self._recording
        homes = {memory: (block, 0) for memory, block in self._blocks.items()}
        for view, given in zip(recording.arguments, arguments, strict=True):
            homes[view.memory] = given.untyped_storage(), int(given.storage_offset()) - view.offset

        def tensor(view: View) -> Tensor:
            constant = view.memory.constant
            return view.tensor(*homes[view.memory]) if constant is None else view.tensor(constant)

        others = len(recording.results) - len(places)
        wanted = list(zip(recording.results[others:], places, strict=True))
        direct = self._written_directly(wanted)
        calls = []
        for operation in recording.operations:
            args, kwargs = tree_map_only(View, tensor, (operation.args, operation.kwargs))
            out = [view and direct.get(view.memory, tensor(view)) for view in operation.made]
            if operation.function is aten.bmm.default:
                calls += self._product(*args, *out)
            elif "empty" not in operation.function.overloadpacket.__name__:
                calls.append(_call(operation.function, args, kwargs, out))
        calls += [partial(to.copy_, tensor(of)) for of, to in wanted if of.memory not in direct]
        return calls, (*map(tensor, recording.results[:others]), *places)

    def _written_directly(self, wanted: list[tuple[View, Tensor]]) -> dict[Memory, Tensor]:
        """The products that can be written into their places, because nothing else needs them."""
        operations, results = self._recording.operations, self._recording.results
        products = {each.made[0] for each in operations if each.function is aten.bmm.default}
        uses = Counter(view.memory for each in operations for view in each.given)
        uses.update(view.memory for view in results)
        return {of.memory: to for of, to in wanted if of in products and uses[of.memory] == 1}

    def _product(self, a: Tensor, b: Tensor, out: Tensor) -> list[Call]:
        key = tuple(map(layout, (a, b, out)))
        if key not in self._products:
            self._products[key] = fastest_product(a, b, out)
        return self._products[key](a, b, out)


def _plan_memory(recording: Recording) -> dict[Memory, UntypedStorage]:
    """Give each new tensor a block of memory. Blocks are reused soon, so they stay in caches."""
    last = {view.memory: at for at, each in enumerate(recording.operations) for view in each.given}
    last |= {view.memory: len(recording.operations) for view in recording.results}
    blocks: dict[Memory, UntypedStorage] = {}
    free: dict[int, list[UntypedStorage]] = defaultdict(list)  # by their bytes
    for at, operation in enumerate(recording.operations):
        used = dict.fromkeys(view.memory for view in (*operation.given, *operation.made) if view)
        ending = [memory for memory in used if last.get(memory, at) == at]
        for view in filter(None, operation.made):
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
    """Whether the result of an operation can lie in the memory of one of its arguments."""
    result, *others = operation.made
    if result is None or others or torch.Tag.pointwise not in operation.function.tags:
        return False
    return memory.nbytes == result.memory.nbytes and all(
        (view.offset, view.shape, view.stride, view.dtype)
        == (result.offset, result.shape, result.stride, result.dtype)
        for view in operation.given
        if view.memory is memory
    )


def _call(
    function: OpOverload, args: tuple[Any, ...], kwargs: dict[str, Any], out: list[Tensor | None]
) -> Call:
    """A call of `function` that leaves its new results in `out`."""
    if all(tensor is None for tensor in out):
        return partial(function, *args, **kwargs)
    if function in WITH_OUT:
        return WITH_OUT[function](*args, **kwargs, out=out[0])
    # Only for one result: with `out`, torch's batch normalisation gives wrong numbers.
    form = _form_with_out(function) if len(out) == 1 else None
    if form is None:
        return partial(_call_and_copy, partial(function, *args, **kwargs), out)
    # torch.add takes half as long to start as torch.ops.aten.add.
    short = getattr(_VF, function.overloadpacket.__name__, form)
    return partial(short, *args, **kwargs, **{form._schema.arguments[-1].name: out[0]})


@cache
def _form_with_out(function: OpOverload) -> OpOverload | None:
    """The same operation with an argument for its result, unless that would only copy it."""

    def inputs(form: OpOverload) -> list[tuple[str, str]]:
        return [(a.name, str(a.type)) for a in form._schema.arguments if not a.is_out]

    packet = function.overloadpacket
    for form in (getattr(packet, name) for name in packet.overloads()):
        has_out = any(argument.is_out for argument in form._schema.arguments)
        if has_out and torch.Tag.generated not in form.tags and inputs(form) == inputs(function):
            return form
    return None


def _call_and_copy(call: Callable[[], Any], out: list[Tensor | None]) -> None:
    found = call()
    for place, part in zip(out, tree_leaves(found), strict=True):
        if place is not None:
            place.copy_(part)
