"""Nests of tensors: dicts, lists, tuples and dataclasses, which may also hold other values."""

import copy
import dataclasses
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence

from decentral.errors import UserError


def map_leaves(function: Callable[..., Any], nest: Any, *others: Any) -> Any:
    """Return a copy of `nest` with `function(leaf, *other_leaves)` in place of each leaf."""
    if (children := _children(nest)) is None:
        return function(nest, *others)
    rest = [_children(other) or {} for other in others]
    if any(other.keys() != children.keys() for other in rest):
        raise UserError("the samples of a batch must have one structure; give the Task a `collate`")
    new = {
        key: map_leaves(function, child, *(other[key] for other in rest))
        for key, child in children.items()
    }
    if isinstance(nest, list | tuple):
        return getattr(nest, "_make", type(nest))(new.values())  # a named tuple has `_make`
    if isinstance(nest, Mapping) and not isinstance(nest, MutableMapping):
        return new
    result = copy.copy(nest)
    for key, child in new.items():
        if isinstance(result, MutableMapping):
            result[key] = child
        else:
            object.__setattr__(result, key, child)  # a dataclass may be frozen
    return result


def nodes(nest: Any) -> Iterator[Any]:
    """Yield `nest`, and all containers and leaves in it."""
    yield nest
    for child in (_children(nest) or {}).values():
        yield from nodes(child)


def tensors_in(nest: Any) -> list[Tensor]:
    """Return the tensors in `nest`."""
    return [node for node in nodes(nest) if isinstance(node, Tensor)]


def is_container(value: Any) -> bool:
    """Return whether `value` is an inner node of a nest, and not a leaf."""
    return _children(value) is not None


def is_object(value: Any) -> bool:
    """Return whether `value` is a leaf of an unknown kind, such as a graph or an image."""
    if is_container(value) or is_numeric(value):
        return False
    return not isinstance(value, str | bytes | None)


def _children(nest: Any) -> Mapping[Any, Any] | None:
    """Return the entries of a container by their keys, or None for a leaf."""
    if isinstance(nest, Tensor | PackedSequence):
        return None
    if isinstance(nest, Mapping):
        return nest
    if isinstance(nest, list | tuple):
        return dict(enumerate(nest))
    if dataclasses.is_dataclass(nest) and not isinstance(nest, type):
        return {field.name: getattr(nest, field.name) for field in dataclasses.fields(nest)}
    return None


def moved(nest: Any, device: str, dtype: torch.dtype) -> Any:
    """Move the tensors in `nest` to `device`, and cast the floating-point ones to `dtype`."""
    if isinstance(nest, Tensor):
        # A copy from a GPU must block, or the host would read it before it has arrived.
        return nest.to(
            device, dtype if nest.is_floating_point() else None, non_blocking=nest.is_cpu
        )
    if isinstance(nest, PackedSequence):  # it keeps its batch sizes on the CPU
        packed = nest.to(device)  # pyright: ignore[reportArgumentType]
        return packed.to(dtype) if nest.data.is_floating_point() else packed
    if is_container(nest):
        return map_leaves(lambda leaf: moved(leaf, device, dtype), nest)
    return nest.to(device) if device != "cpu" and hasattr(nest, "to") else nest


def cloned(nest: Any) -> Any:
    """Return `nest` with copies of its tensors."""
    return map_leaves(lambda leaf: leaf.clone() if isinstance(leaf, Tensor) else leaf, nest)


def pinned(nest: Any) -> Any:
    """Return `nest` with its CPU tensors in pinned memory."""

    def pin(leaf: Any) -> Any:
        if not (isinstance(leaf, Tensor) and leaf.is_cpu):
            return leaf
        is_expanded = leaf.layout is torch.strided and 0 in leaf.stride()  # which cannot be pinned
        return (leaf.contiguous() if is_expanded else leaf).pin_memory()

    return map_leaves(pin, nest)


def stack(values: Sequence[Any]) -> Tensor:
    """Stack one element of several samples. Raise UserError if their shapes differ."""
    tensors = [
        torch.as_tensor(value, dtype=torch.float64 if type(value) is float else None)
        for value in values
    ]
    if other := [each.shape for each in tensors if each.shape != tensors[0].shape]:
        raise UserError(
            f"the samples of a batch must have one shape; got {[*tensors[0].shape]} and"
            f" {[*other[0]]}. Give the Task a `collate` function that pads them"
        )
    return torch.stack(tensors)


def stack_nests(samples: Sequence[Any]) -> Any:
    """Stack samples leaf by leaf, as a DataLoader does. A list of numbers counts as one leaf."""

    def join(*leaves: Any) -> Any:
        return stack(leaves) if is_numeric(leaves[0]) else [*leaves]

    def with_arrays(nest: Any, is_sample: bool = False) -> Any:
        if not is_sample and isinstance(nest, list) and is_flat(nest):
            return torch.as_tensor(nest)
        if isinstance(nest, Mapping):
            return {key: with_arrays(value) for key, value in nest.items()}
        if isinstance(nest, list | tuple):
            return getattr(nest, "_make", type(nest))(map(with_arrays, nest))
        return nest

    return map_leaves(join, *(with_arrays(sample, is_sample=True) for sample in samples))


def is_numeric(value: Any) -> bool:
    """Return whether `value` is a number, an array of numbers or nested lists of them."""
    while isinstance(value, list | tuple) and value:
        value = value[0]
    kind = getattr(getattr(value, "dtype", None), "kind", "O")
    return isinstance(value, int | float | Tensor | list | tuple) or kind in "biufc"


def is_flat(value: Any) -> bool:
    """Return whether `value` stands for one tensor: a number, an array, or lists of numbers."""
    if not (is_numeric(value) and isinstance(value, list | tuple)):
        return is_numeric(value)
    if not any(isinstance(each, Tensor) and each.ndim for each in value):
        with suppress(TypeError, ValueError, RuntimeError):
            return torch.as_tensor(value) is not None
    return False
