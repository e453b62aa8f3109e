"""Stacks the batches that a `collate` function has made for several workers.

Such a batch is a nest in the user's own form. Batches can be stacked if they differ only in the
values of their tensors. They are never padded, because that could change the results.
"""

from collections import UserDict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from typing import Any

import torch
from torch import Tensor

from decentral.tasks.batches.collation import Nested
from decentral.tasks.batches.nests import is_container, map_leaves, nodes, tensors_in

SCALARS = (bool, int, float, type(None))


def form_of(batch: Nested) -> Hashable:
    """Return a key that is equal for batches that can be stacked."""
    return batch.size, *map(_form_of_part, _parts(batch.value))


def unstackable_part(batch: Nested) -> str | None:
    """Return the class name of a part that no other batch will share, such as a text, or None."""
    for part in _parts(batch.value):
        if not (_is_dense(part) or type(part) in SCALARS or is_container(part)):
            return "sparse tensor" if type(part) is Tensor else type(part).__name__
    return None


def stacked_tensors(batches: Sequence[Nested]) -> tuple[Tensor, ...]:
    """Return each tensor of `batches`, which have one form, stacked over the batches."""
    tensors = (tensors_in(batch.value) for batch in batches)
    return tuple(map(torch.stack, zip(*tensors, strict=True)))


def with_tensors(batch: Nested, tensors: Sequence[Tensor]) -> Nested:
    """Return a copy of `batch` with other `tensors`, in the order of `stacked_tensors`."""
    remaining = iter(tensors)

    def replaced(leaf: Any) -> Any:
        return next(remaining) if isinstance(leaf, Tensor) else leaf

    return Nested(map_leaves(replaced, batch.value), batch.size)


def _parts(nest: Any) -> Iterator[Any]:
    """Yield the nodes of `nest`, and the attributes that containers have besides their entries."""
    for node in nodes(nest):
        yield node
        if not isinstance(node, Tensor) and is_container(node):
            yield from _other_attributes(node)


def _other_attributes(container: Any) -> Iterator[Any]:
    """Yield the attributes that `with_tensors` does not replace.

    Any value other than a scalar becomes a unique object, which prevents stacking.
    """
    entries = container.__dataclass_fields__ if is_dataclass(container) else ()
    if isinstance(container, UserDict):
        entries = ("data",)
    for name, value in getattr(container, "__dict__", {}).items():
        if name not in entries:
            yield value if type(value) in SCALARS else object()


def _form_of_part(part: Any) -> Hashable:
    if _is_dense(part):
        return part.shape, part.dtype, part.device
    if type(part) in SCALARS:
        return type(part), part
    if isinstance(part, Mapping):
        return type(part), *part
    if is_container(part):
        return type(part), len(part) if isinstance(part, Sequence) else None
    return object()


def _is_dense(value: Any) -> bool:
    return type(value) is Tensor and value.layout is torch.strided and not value.is_nested
