"""The passes over the numbers that `Quantizer` makes, written for `torch.compile`.

G is the number of groups. A rotation returns each block in *slices*. Eager code has one slice,
from a single operation. Compiled code has four, because H_32 = H_4 (x) H_8 needs a quarter of the
arithmetic and fuses with what follows. No sum rounds, so both give the same bits.
"""

from collections.abc import Iterable, Sequence
from functools import cache, reduce

import numpy as np
import torch
from scipy.linalg import hadamard
from torch import Tensor
from torch.nn.functional import embedding_bag

from decentral.network.codecs.compilation import Compilable
from decentral.utils.counter_random import hash64, signs

HEADER_BYTES = 3  # of a record: the scale and the seed of the signs
# Numbers are rounded to 1 / _GRID of a step before the rotation. Its sums are then exact, and do
# not depend on the order in which a processor adds them.
_GRID = 256


@Compilable
def encode(
    x: Tensor,
    norm: Tensor,
    deviation: Tensor,
    sign_table: Tensor,
    matrix: Tensor,
    bits: int,
    unbiased: bool,
) -> Tensor:
    """Return the records of the groups `x`, [G, blocks, block_size], as uint8 [G, bytes]."""
    bits, block_size = _constant(bits), _constant(x.shape[-1])
    half = 2 ** (bits - 1)
    seeds = _stored(norm.view(torch.int32) & 255)
    step = _step(bits, block_size)
    factor = _stored(deviation.reciprocal().mul_(1 / step).nan_to_num_(posinf=0.0))
    scaled = sign_table.index_select(0, seeds.view(-1)).mul_(factor[..., None] * _GRID)
    y = _rotate(_stored(scaled.mul_(x).round_()), matrix, bits)
    levels = [each.floor().clamp_(-half, half - 1) for each in y]
    codes = _pack([part for each in levels for part in each.split(block_size * bits // 8, 2)], bits)

    def total(slices: list[Tensor]) -> Tensor:
        dtype = torch.float64 if bits == 8 else torch.float32  # in which the sum is exact
        return _stored(_sum(slices)).flatten(1).sum(1, keepdim=True, dtype=dtype).float()

    q = [each.add_(0.5) for each in levels]
    product = total([a.mul_(b) for a, b in zip(y, q, strict=True)]).clamp_(min=0.5)
    if unbiased:
        scale = norm * factor * norm / product
    else:
        scale = product / (total([each.square_() for each in q]) * block_size) * deviation * step
    return torch.cat([codes, scale.to(torch.bfloat16).view(torch.uint8), seeds.to(torch.uint8)], 1)


@Compilable
def decode_mean(sign_table: Tensor, table: Tensor, bits: int, *messages: Tensor) -> Tensor:
    """Decode `messages`, uint8 [G, bytes] each, and return their mean, [G, blocks, block_size]."""
    _, blocks, block_size = sign_table.shape
    bits, block_size = _constant(bits), _constant(block_size)
    count = block_size * bits // 8  # bytes of a block

    def decode(records: Tensor) -> list[Tensor]:
        codes = records[:, : blocks * count].view(len(records), blocks, count)
        low, high, seeds = records[:, -HEADER_BYTES:].int().unbind(1)
        scale = (high << 24 | low << 16).view(torch.float32)  # bfloat16 is its upper half
        x = _rotate_back(codes, table, bits)
        s = sign_table.index_select(0, seeds).chunk(len(x), 2)
        return [a.mul_(b).mul_(scale[:, None, None]) for a, b in zip(x, s, strict=True)]

    slices = [_sum(same) for same in zip(*[decode(each) for each in messages], strict=True)]
    if len(messages) > 1:
        slices = [each.mul_(1 / len(messages)) for each in slices]
    return slices[0] if len(slices) == 1 else torch.cat(slices, 2)


@Compilable
def with_error(x: Tensor, error: Tensor, share: Tensor) -> Tensor:
    """Return the groups `x`, [G, size], plus a `share`, [G, 1], of their last `error`."""
    return error.float().mul_(share).add_(x)


@Compilable
def next_error(x: Tensor, decoded: Tensor, error: Tensor, share: Tensor) -> Tensor:
    """Return what `decoded` has lost of `x`. A group of zeros has no `share`, and keeps `error`."""
    return (x - decoded).to(error.dtype).addcmul_(error, (share == 0).to(error.dtype))


def _rotate(x: Tensor, matrix: Tensor, bits: int) -> list[Tensor]:
    """Return the slices of `x @ matrix`, for the `encoding_matrix`."""
    if _uses_slices(matrix) and bits == 2:  # one slice for each of the four places in a byte
        return _times_h4(
            [_sum([x[..., i, None] * matrix[i - j, :8] for i in range(j, 32, 4)]) for j in range(4)]
        )
    return [_product(x, matrix)]


def _rotate_back(codes: Tensor, table: Tensor, bits: int) -> list[Tensor]:
    """Return the slices of H^T q for packed levels, uint8 [G, blocks, bytes of a block].

    The rotation is linear, so a block is the sum of one row of `table` for each of its bytes.
    """
    if bits == 8:  # one product is faster than 32 lookups
        return [_product((codes ^ 128).float().sub_(127.5), table)]
    if _uses_slices(table):
        rows = [table[i % bits, :, :8][codes[..., i].int()] for i in range(4 * bits)]
        return _times_h4([_sum(rows[i : i + bits]) for i in range(0, 4 * bits, bits)])
    count, _, block_size = table.shape
    starts = torch.arange(0, 256 * count, 256, dtype=torch.int32, device=codes.device)
    x = embedding_bag(codes.int().add_(starts).view(-1, count), table.flatten(0, 1), mode="sum")
    return [x.view(*codes.shape[:2], block_size)]


def _uses_slices(table: Tensor) -> bool:
    """Return whether the rotation with `table`, [..., block_size], is split into four slices."""
    return torch.compiler.is_compiling() and table.shape[-1] == 32


def _pack(places: Sequence[Tensor], bits: int) -> Tensor:
    """Pack the levels of each place in a byte, lowest bits first, into uint8 [G, bytes]."""
    # For two's complement, add the value of each level's sign bit, and then flip that bit.
    sign_bits = sum(1 << bits * (place + 1) - 1 for place in range(len(places)))
    packed = places[0] + sign_bits
    for place in range(1, len(places)):
        packed.add_(places[place], alpha=2 ** (bits * place))
    return packed.int().bitwise_xor_(sign_bits).to(torch.uint8).flatten(1)


def _times_h4(slices: Sequence[Tensor]) -> list[Tensor]:
    """Combine four slices by the Hadamard matrix of order 4."""
    a, b, c, d = slices
    a, b, c, d = a + b, a - b, c + d, c - d
    return [a + c, b + d, a - c, b - d]


def _product(x: Tensor, matrix: Tensor) -> Tensor:
    """Multiply `x` by a square `matrix` in float32: autocast ignores operations with `out`."""
    rows = x.view(-1, x.shape[-1])
    return torch.mm(rows, matrix, out=torch.empty_like(rows)).view(x.shape)


def _sum(terms: Iterable[Tensor]) -> Tensor:
    """Add `terms` in their order. The first term is overwritten."""
    return reduce(lambda total, term: total.add_(term), terms)


def _stored(x: Tensor) -> Tensor:
    """Make the compiler store `x`, instead of computing it again wherever it is used."""
    return x.as_strided(x.shape, x.stride()) if torch.compiler.is_compiling() else x


def _step(bits: int, block_size: int) -> float:
    """Return the distance between levels after the rotation, in standard deviations before it.

    These distances have the least squared error for a normal distribution (Max 1960). The matrix of
    +1 and -1 makes vectors sqrt(block_size) times as long.
    """
    return {1: 1.596, 2: 0.996, 4: 0.335, 8: 0.031}[bits] * block_size**0.5


def _constant(number: int) -> int:
    """Return `number`, a power of two up to 32, as a constant that the compiler specializes on."""
    return next(each for each in (1, 2, 4, 8, 16, 32) if each == number)


@cache
def encoding_matrix(bits: int, block_size: int, device: torch.device) -> Tensor:
    """Return the Hadamard matrix over `_GRID`, with its columns sorted by their place in a byte."""
    order = np.arange(block_size).reshape(-1, 8 // bits).T.flatten()
    matrix = np.ascontiguousarray(hadamard(block_size)[:, order] / _GRID)
    return torch.tensor(matrix, dtype=torch.float32, device=device)


@cache
def sign_table(size: int, block_size: int, device: torch.device) -> Tensor:
    """Return random signs for each of the 256 seeds, float32 [256, blocks, block_size]."""
    table = signs(hash64(torch.arange(256, device="cpu")), size, torch.float32)
    return table.reshape(256, -1, block_size).contiguous().to(device)


@cache
def decoding_table(bits: int, block_size: int, device: torch.device) -> Tensor:
    """Return what each value of each byte adds to a decoded block, [bytes, 256, block_size].

    With 8 bits, return the Hadamard matrix instead.
    """
    if bits == 8:
        return torch.tensor(hadamard(block_size), dtype=torch.float32, device=device)
    half = 2 ** (bits - 1)
    codes = (np.arange(256)[:, None] >> np.arange(0, 8, bits)) & (2 * half - 1)
    levels = (codes ^ half) - half + 0.5  # codes are in two's complement
    table = levels @ hadamard(block_size).reshape(-1, 8 // bits, block_size)
    return torch.tensor(table, dtype=torch.float32, device=device)
