"""Small helpers for tensors."""

from collections.abc import Sequence

from torch import Tensor


def by_dtype(*lists: Sequence[Tensor]) -> list[tuple[list[Tensor], ...]]:
    """Split parallel `lists` of tensors into groups, in which each list has one dtype.

    On CUDA, a `_foreach_` operation launches a kernel for each tensor if the dtypes are mixed.
    """
    groups: dict[object, list[tuple[Tensor, ...]]] = {}
    for tensors in zip(*lists, strict=True):
        groups.setdefault(tuple(tensor.dtype for tensor in tensors), []).append(tensors)
    return [tuple(map(list, zip(*group, strict=True))) for group in groups.values()]


def nonzero(count: Tensor) -> Tensor:
    """Return `count` with 1 in place of 0, as the divisor of a sum that is then 0 too."""
    return count + (count == 0)
