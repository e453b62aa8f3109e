"""Finds the fastest way to multiply many small matrices, for replay.py.

numpy's BLAS has kernels for small matrices. On some processors they take half the time of torch's,
if the matrices lie in memory as the kernels expect. They can also write into the rows of a larger
tensor. A way is only taken if it gives the bits of torch.bmm, so the choice changes no result.
"""

import itertools
import math
import time
from collections.abc import Callable, Hashable
from functools import partial
from typing import TypeAlias

import numpy as np
import torch
from torch import Tensor

Call: TypeAlias = Callable[[], object]
# For batches of matrices a, b and out: the calls that compute out = a b.
Product: TypeAlias = Callable[[Tensor, Tensor, Tensor], list[Call]]

# Whether OpenBLAS has fast kernels for small matrices on this processor.
HAS_KERNELS = torch.backends.cpu.get_cpu_capability() == "AVX512"
# Multiplications in a batch. With fewer there is little to gain, and ways could agree by chance.
MIN_WORK = 2**15
# Multiplications in the product of two matrices. With more, OpenBLAS starts threads of its own.
MAX_WORK = 100**3 if HAS_KERNELS else 2**18
TRIALS = 4
# New tensors start at a multiple of this many bytes. MKL may round differently at other addresses.
ALIGNMENT = 64


def layout(x: Tensor) -> Hashable:
    """The properties of a batch of matrices that can change how its products are rounded."""
    starts = {matrix.data_ptr() % ALIGNMENT for matrix in x[:ALIGNMENT]}
    return x.shape, x.stride(), x.dtype, frozenset(starts)


def fastest_product(a: Tensor, b: Tensor, out: Tensor) -> Product:
    """The fastest way for tensors with the `layout` of these.

    numpy may warn of what is not finite, so make its calls inside `np.errstate`.
    """
    plain = partial(_with_torch, out.new_empty(out.shape))
    work = a.shape[1] * a.shape[2] * b.shape[2]
    is_worth_trying = len(a) * work >= MIN_WORK and work <= MAX_WORK
    if not is_worth_trying or a.dtype not in (torch.float32, torch.float64):
        return plain
    a, b, out = map(_like, (a, b, out))
    calls = {way: way(a, b, out) for way in (plain, *ways_of_numpy(a, b, out))}
    seconds = dict.fromkeys(calls, math.inf)
    draws = torch.Generator().manual_seed(0)
    for _ in range(TRIALS):
        for factor in (a, b):
            _each_once(factor).uniform_(-1, 1, generator=draws)
        expected = torch.bmm(a, b)
        for way in list(seconds):
            seconds[way] = min(seconds[way], _time_calls(calls[way]), _time_calls(calls[way]))
            if way is not plain and not torch.equal(out, expected):
                del seconds[way]
    return min(seconds, key=seconds.__getitem__)


def ways_of_numpy(a: Tensor, b: Tensor, out: Tensor) -> list[Product]:
    """All ways in which numpy might be fast for such tensors."""
    choices = (None, _turned(a)), (None, _turned(b)), (None, out.new_empty(out.shape).numpy())
    return [
        partial(_with_numpy, (copy_of_a, copy_of_b), second_half)
        for copy_of_a, copy_of_b, second_half in itertools.product(*choices)
        # OpenBLAS has no small kernel if a is row-major and b is column-major.
        if _by_rows(b) == (copy_of_b is None) or _by_rows(a) != (copy_of_a is None)
    ]


def _with_torch(spare: Tensor, a: Tensor, b: Tensor, out: Tensor) -> list[Call]:
    """spare: takes the result first if `out` has gaps or is not aligned, so the bits stay."""
    if out.is_contiguous() and out.data_ptr() % ALIGNMENT == 0:
        return [partial(torch.bmm, a, b, out=out)]
    return [partial(torch.bmm, a, b, out=spare), partial(out.copy_, spare)]


def _with_numpy(
    copies: tuple[np.ndarray | None, np.ndarray | None],
    second_half: np.ndarray | None,
    a: Tensor,
    b: Tensor,
    out: Tensor,
) -> list[Call]:
    """The calls of one way of numpy.

    copies: for a and for b, an array with the other memory order to copy it to first, or None.
    second_half: if given, each sum is computed in two halves, as MKL does with long sums. This
        array takes the second half.
    """
    pairs = list(zip(copies, (a.numpy(), b.numpy()), strict=True))
    calls: list[Call] = [partial(np.copyto, to, given) for to, given in pairs if to is not None]
    left, right = (given if copy is None else copy for copy, given in pairs)
    result, half = out.numpy(), a.shape[2] // 2
    if second_half is None:
        return [*calls, partial(np.matmul, left, right, out=result)]
    return [
        *calls,
        partial(np.matmul, left[:, :, :half], right[:, :half], out=result),
        partial(np.matmul, left[:, :, half:], right[:, half:], out=second_half),
        partial(np.add, result, second_half, out=result),
    ]


def _by_rows(x: Tensor) -> bool:
    return x.stride(2) == 1


def _turned(x: Tensor) -> np.ndarray:
    """Memory for matrices like x, in the other order: row-major or column-major."""
    return (x.new_empty(x.mT.shape).mT if _by_rows(x) else x.new_empty(x.shape)).numpy()


def _like(x: Tensor) -> Tensor:
    """New memory with the `layout` of x."""
    start = x.data_ptr() % ALIGNMENT // x.itemsize
    last = sum((size - 1) * stride for size, stride in zip(x.shape, x.stride(), strict=True))
    return x.new_empty(start + last + 1).as_strided(x.shape, x.stride(), start)


def _each_once(x: Tensor) -> Tensor:
    """x without repetitions: all workers may share a matrix."""
    return x[tuple(slice(None) if stride else slice(1) for stride in x.stride())]


def _time_calls(calls: list[Call]) -> float:
    began = time.perf_counter()
    for call in calls:
        call()
    return time.perf_counter() - began
