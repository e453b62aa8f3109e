"""Finds out whether workers have the same tensor, without sending it."""

import torch
from torch import Tensor

from decentral.core.comm import Comm, blocks_at_once

BLOCK_SIZE = 2**16  # checksums are comparable only if their block sizes are equal
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32}  # by item size


def checksum(v: Tensor, block_size: int = BLOCK_SIZE) -> Tensor:
    """Return a checksum of the bits of `v`, [..., D], as int64 [...]."""
    if v.itemsize > 4:  # in a 64-bit sum of 64-bit values, two changed signs would cancel
        v = v.unsqueeze(-1).view(torch.int32).flatten(-2)
    size = max(1, min(v.shape[-1], block_size))
    # Each position has its own factor. In a plain sum, differences of rounding often cancel.
    factors = torch.arange(1, 2 * size, 2, device=v.device) ** 3
    total = torch.zeros(v.shape[:-1], dtype=torch.int64, device=v.device)
    values = v.view(_INTEGERS[v.itemsize])
    if not v.is_cpu and (count := blocks_at_once(v.shape[-1] // size)) > 1:
        values = _add_blocks_(total, values, factors, count)
    # New memory for each block would fragment the heap.
    buffer = total.new_empty(*total.shape, size)
    for block in values.split(size, dim=-1) if values.shape[-1] else ():
        length = block.shape[-1]
        products = buffer[..., :length].copy_(block).mul_(factors[:length])
        total.mul_(31).add_(products.sum(dim=-1))
    return total


def _add_blocks_(total: Tensor, values: Tensor, factors: Tensor, count: int) -> Tensor:
    """Add the whole blocks of `values` to a `checksum`, `count` at a time, and return the rest."""
    size = len(factors)
    whole = values.shape[-1] // size * size
    # 31^count, ..., 31, 1. The powers wrap around, as the sums do.
    powers = torch.cat([total.new_full((count,), 31).cumprod(0).flip(0), total.new_ones(1)])
    buffer = total.new_empty(*total.shape, count, size)
    for blocks in values[..., :whole].unflatten(-1, (-1, size)).split(count, dim=-2):
        number = blocks.shape[-2]
        sums = buffer[..., :number, :].copy_(blocks).mul_(factors).sum(dim=-1)
        total.mul_(powers[-number - 1]).add_(sums.mul_(powers[-number:]).sum(dim=-1))
    return values[..., whole:]


def digest(tensor: Tensor, every: int = 1) -> int:
    """Return a checksum of evenly spaced values of a tensor of any dtype and layout.

    A large tensor has different digests on a CPU and on a GPU.
    """
    if tensor.layout is not torch.strided:
        tensor = tensor.to_sparse().coalesce().values()
    values = tensor.flatten()[::every].resolve_conj().resolve_neg()
    # A GPU is faster with few large operations, and a CPU with blocks that fit into its cache.
    return int(checksum(values, BLOCK_SIZE if values.is_cpu else 2**22))


def checksum_bits(v: Tensor) -> Tensor:
    """Return the bits of the checksum of `v`, [..., D], as float32 [..., 64]."""
    return ((checksum(v).unsqueeze(-1) >> torch.arange(64, device=v.device)) & 1).float()


def is_unanimous(mean: Tensor, n: int) -> bool:
    """Return whether up to `n` workers have the same bits, given the `mean` of these bits."""
    return bool(((mean - mean.round()).abs() < 0.5 / n).all())


def is_equal(v: Tensor, comm: Comm, step: int) -> bool:
    """Return whether `v`, [..., D], is the same on all workers. The traffic is not counted."""
    return is_unanimous(comm.mean(checksum_bits(v), step, counted=False), comm.n)


def make_equal_(v: Tensor, comm: Comm, step: int) -> Tensor:
    """Replace `v`, [..., D], by its mean over all workers unless it is equal on all. Return `v`.

    Workers first compare a checksum, so equal tensors are not sent. The traffic is not counted.
    """
    if not is_equal(v, comm, step):
        v.copy_(comm.mean(v, step, counted=False))
    return v
