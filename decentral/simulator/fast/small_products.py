"""Selects the fastest implementation of a batched product of small matrices, for replay.py.

numpy's BLAS has kernels for small matrices. On some processors they take half the time of torch's,
if the matrices have the memory layout that the kernels expect. They can also write into the rows of
a larger tensor. An implementation is selected only if it matches `torch.bmm` bitwise, so the choice
does not affect results.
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
# Minimum multiplications per batch. Below it the gain is small, and results could match by chance.
MIN_WORK = 2**15
# Maximum multiplications per matrix product. Above it OpenBLAS starts its own threads.
MAX_WORK = 100**3 if HAS_KERNELS else 2**18
TRIALS = 4
# New tensors start at a multiple of this many bytes. MKL may round differently at other addresses.
ALIGNMENT = 64


def layout(x: Tensor) -> Hashable:
    """Return the shape, strides, dtype and memory alignment of a batch of matrices, as a key.

    These properties can affect the rounding of a matrix product.
    """
    starts = {matrix.data_ptr() % ALIGNMENT for matrix in x[:ALIGNMENT]}
    return x.shape, x.stride(), x.dtype, frozenset(starts)


def fastest_product(a: Tensor, b: Tensor, out: Tensor) -> Product:
    """Benchmark implementations of `bmm(a, b, out=out)`, and return the fastest exact one.

    The result is a function that takes tensors of the same layout, and returns the calls that
    compute their product. Run those calls inside `np.errstate`, because numpy may warn about
    non-finite values.
    """
    plain = partial(_with_torch, out.new_empty(out.shape))
    work = a.shape[1] * a.shape[2] * b.shape[2]
    is_worth_trying = len(a) * work >= MIN_WORK and work <= MAX_WORK
    if not is_worth_trying or a.dtype not in (torch.float32, torch.float64):
        return plain
    a, b, out = map(_empty_with_layout, (a, b, out))
    calls = {candidate: candidate(a, b, out) for candidate in (plain, *ways_of_numpy(a, b, out))}
    seconds = dict.fromkeys(calls, math.inf)
    generator = torch.Generator().manual_seed(0)
    for _ in range(TRIALS):
        for factor in (a, b):
            _without_broadcast(factor).uniform_(-1, 1, generator=generator)
        expected = torch.bmm(a, b)
        for candidate in list(seconds):
            seconds[candidate] = min(
                seconds[candidate], _time_calls(calls[candidate]), _time_calls(calls[candidate])
            )
            if candidate is not plain and not torch.equal(out, expected):
                del seconds[candidate]
    return min(seconds, key=seconds.__getitem__)


def ways_of_numpy(a: Tensor, b: Tensor, out: Tensor) -> list[Product]:
    """List the numpy implementations of `bmm(a, b, out=out)` that are worth benchmarking."""
    choices = (
        (None, _empty_in_other_order(a)),
        (None, _empty_in_other_order(b)),
        (None, out.new_empty(out.shape).numpy()),
    )
    return [
        partial(_with_numpy, (copy_of_a, copy_of_b), second_half)
        for copy_of_a, copy_of_b, second_half in itertools.product(*choices)
        # OpenBLAS has no small kernel if a is row-major and b is column-major.
        if _is_row_major(b) == (copy_of_b is None) or _is_row_major(a) != (copy_of_a is None)
    ]


def _with_torch(spare: Tensor, a: Tensor, b: Tensor, out: Tensor) -> list[Call]:
    """Return the calls that compute `bmm(a, b)` into `out` with torch.

    If `out` is non-contiguous or unaligned, torch might round differently. The product is then
    computed into the scratch tensor `spare`, and copied to `out`.
    """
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
    """Return the calls that compute `bmm(a, b)` into `out` with numpy.

    Args:
        copies: Optional scratch arrays into which `a` and `b` are copied first, to switch them
            between row-major and column-major order.
        second_half: An optional scratch array. If given, the inner dimension is summed in two
            halves to match MKL's rounding, and this array receives the second partial product.
        a: The left factors.
        b: The right factors.
        out: Receives the products.
    """
    pairs = list(zip(copies, (a.numpy(), b.numpy()), strict=True))
    calls: list[Call] = [partial(np.copyto, to, given) for to, given in pairs if to is not None]
    left, right = (given if copy is None else copy for copy, given in pairs)
    result = out.numpy()
    half = a.shape[2] // 2
    if second_half is None:
        return [*calls, partial(np.matmul, left, right, out=result)]
    return [
        *calls,
        partial(np.matmul, left[:, :, :half], right[:, :half], out=result),
        partial(np.matmul, left[:, :, half:], right[:, half:], out=second_half),
        partial(np.add, result, second_half, out=result),
    ]


def _is_row_major(x: Tensor) -> bool:
    return x.stride(2) == 1


def _empty_in_other_order(x: Tensor) -> np.ndarray:
    """Allocate an array with the shape of `x` in the other order (row-major or column-major)."""
    return (x.new_empty(x.mT.shape).mT if _is_row_major(x) else x.new_empty(x.shape)).numpy()


def _empty_with_layout(x: Tensor) -> Tensor:
    """Allocate a tensor with the same shape, strides, dtype and memory alignment as `x`."""
    start = x.data_ptr() % ALIGNMENT // x.itemsize
    last = sum((size - 1) * stride for size, stride in zip(x.shape, x.stride(), strict=True))
    return x.new_empty(start + last + 1).as_strided(x.shape, x.stride(), start)


def _without_broadcast(x: Tensor) -> Tensor:
    """Return a view of `x` in which each broadcast dimension (stride 0) has size 1."""
    return x[tuple(slice(None) if stride else slice(1) for stride in x.stride())]


def _time_calls(calls: list[Call]) -> float:
    """Run `calls` in order, and return the elapsed seconds."""
    began = time.perf_counter()
    for call in calls:
        call()
    return time.perf_counter() - began
