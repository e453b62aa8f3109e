"""Groups tensors for torch's `_foreach_` operations."""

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
