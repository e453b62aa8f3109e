"""Quantization after a random rotation: the codec of `compress_gradients` and `parallel_sgd(bits)`.

The codec works on *groups* of at most 192 consecutive numbers x. With random signs s, and a
Hadamard matrix H that mixes each block of up to 32 numbers:

    y    = H (s * x)                        close to normally distributed, whatever x is
    q    = floor(y / step) + 1/2            clamped to 2^bits levels
    Q(x) = scale * s * H^T q                scale = |x|^2 / <y, q>

The rotation and this scale make Q(x) a nearly unbiased estimate of x, so it needs no error
feedback. The idea is that of DRIVE and EDEN (Vargaftik et al., arXiv 2105.08339 and 2108.08842).

A group is encoded as one *record*: its levels, the scale in bfloat16, and one byte that selects the
signs. That byte comes from the lowest bits of |x|. So the codec has no state, and a record does not
depend on which other groups are encoded with it.
"""

from functools import cache
from typing import Literal, NamedTuple, get_args

import torch
from scipy.linalg import hadamard
from torch import Tensor

from decentral.counter_random import hash64, signs

Bits = Literal[1, 2, 4, 8]
BITS: tuple[Bits, ...] = get_args(Bits)

# Numbers that are rotated together. 16 are a tenth faster than 32, but leave more bias.
BLOCK_SIZES = (32, 16, 8)
MAX_GROUP_SIZE = 192
MAX_PADDING = 1 / 8  # of a row, beyond the padding that the smallest block size needs
HEADER_BYTES = 3  # of a record: the scale and the seed of the signs

# The distance between levels with the least squared error for a normal distribution, in standard
# deviations (Max 1960).
_STEPS = {1: 1.596, 2: 0.996, 4: 0.335, 8: 0.031}
# Numbers are rounded to 1 / _GRID of a step before the rotation. Its sums are then exact, and do
# not depend on the order in which a processor adds them.
_GRID = 256
# Dtypes as wide as the levels of one packed byte: with a byte per level, and a float32 per level.
_PACKING_DTYPES = {1: torch.int64, 2: torch.int32, 4: torch.int16}
_LOOKUP_DTYPES = {2: torch.complex128, 4: torch.int64, 8: torch.int32}


class Quantizer(NamedTuple):
    """Encodes groups of `size` numbers, which are rotated in blocks of `block_size`.

    Attributes:
        unbiased: If False, Q(x) is the projection of x onto the quantized direction. That is
            shorter than x, but never further from x than zero is, as error feedback requires.
    """

    bits: Bits
    size: int
    block_size: int
    unbiased: bool = True

    @classmethod
    def for_rows(cls, bits: Bits, width: int) -> "Quantizer":
        """Return the quantizer that needs the fewest bytes for rows of `width` numbers."""
        limit = round_up(width, min(BLOCK_SIZES)) + MAX_PADDING * width
        block = next(size for size in BLOCK_SIZES if round_up(width, size) <= limit)
        options = [cls(bits, size, block) for size in range(block, MAX_GROUP_SIZE + 1, block)]
        return min(options, key=lambda option: option.row_bytes(width))

    @property
    def record_bytes(self) -> int:
        """The size in bytes of one encoded group: its levels, its scale and its random seed."""
        return self.size * self.bits // 8 + HEADER_BYTES

    def row_bytes(self, width: int) -> int:
        """Return the number of bytes for a row of `width` numbers, padded to whole groups."""
        return round_up(width, self.size) // self.size * self.record_bytes

    def encode(self, groups: Tensor) -> Tensor:
        """Quantize each group of numbers, float32 [..., size], to uint8 [..., record_bytes].

        A group of zeros decodes to zeros. A group with an infinity or a NaN decodes to NaN.
        """
        x = groups.reshape(-1, self.size)
        norm, deviation = self._norm_and_deviation(x)
        seeds = norm.view(torch.int32).to(torch.uint8)
        # The matrix of +1 and -1 makes vectors sqrt(block_size) times as long.
        factor = 1 / (_STEPS[self.bits] * self.block_size**0.5)
        factor = deviation.reciprocal().mul_(factor).nan_to_num_(posinf=0.0)
        scaled = self._signs(seeds).mul_(factor * _GRID).mul_(x).round_()
        y = self._rotate(scaled, 1 / _GRID)
        half = 2 ** (self.bits - 1)
        levels = torch.floor(y, out=scaled).clamp_(-half, half - 1)
        codes = self._pack(levels.to(torch.int8))
        levels += 0.5
        product = y.mul_(levels).sum(dim=-1, keepdim=True).clamp_(min=0.5)
        if self.unbiased:
            scale = norm * factor * norm / product
        else:
            square = levels.square_().sum(dim=-1, keepdim=True) * self.block_size
            scale = product / square * deviation * (_STEPS[self.bits] * self.block_size**0.5)
        records = torch.cat([codes, scale.to(torch.bfloat16).view(torch.uint8), seeds], dim=-1)
        return records.view(*groups.shape[:-1], self.record_bytes)

    def decode(self, records: Tensor) -> Tensor:
        """Decode quantized groups, uint8 [..., record_bytes], to float32 [..., size].

        The result has the same bits on every device, because no operation rounds.
        """
        rows = records.reshape(-1, self.record_bytes)
        codes, scale, seeds = rows.split([self.record_bytes - HEADER_BYTES, 2, 1], dim=-1)
        table = _level_table(self.bits, rows.device)
        levels = table.index_select(0, codes.int().view(-1)).view(torch.float32).view(-1, self.size)
        scale = scale.clone(memory_format=torch.contiguous_format).view(torch.bfloat16).float()
        x = self._rotate(levels, 1.0).mul_(self._signs(seeds, out=levels)).mul_(scale)
        return x.view(*records.shape[:-1], self.size)

    def _norm_and_deviation(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return each row's norm, and the standard deviation that sets its quantization step."""
        if self.bits <= 2:
            norm = torch.linalg.vector_norm(x, dim=-1, keepdim=True)
            return norm, norm / self.size**0.5
        # With many levels, clamping the largest block would be the main error.
        norms = torch.linalg.vector_norm(x.unflatten(-1, (-1, self.block_size)), dim=-1)
        norm = torch.linalg.vector_norm(norms, dim=-1, keepdim=True)
        return norm, norms.amax(dim=-1, keepdim=True) / self.block_size**0.5

    def _signs(self, seeds: Tensor, out: Tensor | None = None) -> Tensor:
        """Return the random signs that `seeds` select, float32 [groups, size]."""
        table = _sign_table(self.size, seeds.device)
        return torch.index_select(table, 0, seeds.int().view(-1), out=out)

    def _rotate(self, x: Tensor, factor: float) -> Tensor:
        """Multiply each block of `x` by the Hadamard matrix, and by `factor`."""
        matrix = _hadamard(self.block_size, factor, x.device)
        result = torch.empty_like(x)
        # Autocast does not change the precision of an operation with `out`.
        torch.mm(x.view(-1, self.block_size), matrix, out=result.view(-1, self.block_size))
        return result

    def _pack(self, levels: Tensor) -> Tensor:
        """Pack int8 quantization levels into bytes, `self.bits` bits each, lowest bits first."""
        if self.bits == 8:
            return levels.view(torch.uint8)
        count = 8 // self.bits
        mask = sum((2**self.bits - 1) << 8 * i for i in range(count))
        # One multiplication moves the bits of all levels of a word into its highest byte.
        shifts = sum(1 << 8 * (count - 1) - (8 - self.bits) * i for i in range(count))
        words = levels.view(_PACKING_DTYPES[self.bits]).bitwise_and_(mask).mul_(shifts)
        return words.view(torch.uint8)[:, count - 1 :: count].contiguous()


def round_up(number: int, multiple: int) -> int:
    """Return the smallest multiple of `multiple` that is at least `number`."""
    return -(-number // multiple) * multiple


@cache
def _hadamard(size: int, factor: float, device: torch.device) -> Tensor:
    """Return the Hadamard matrix of order `size`, multiplied by `factor`, in float32."""
    return torch.tensor(hadamard(size) * factor, dtype=torch.float32, device=device)


@cache
def _sign_table(size: int, device: torch.device) -> Tensor:
    """Return a row of random signs for each of the 256 seeds, float32 [256, size]."""
    return signs(hash64(torch.arange(256, device="cpu")), size, torch.float32).to(device)


@cache
def _level_table(bits: Bits, device: torch.device) -> Tensor:
    """Return a lookup table from each of the 256 byte values to the float32 levels it packs.

    With 2, 4 or 8 `bits`, the table is 1-D, and each entry must be viewed as float32 after the
    lookup. Looking up single elements is three times as fast as looking up rows.
    """
    half = 2 ** (bits - 1)
    byte = torch.arange(256, device=device).unsqueeze(-1)
    codes = (byte >> torch.arange(0, 8, bits, device=device)) & (2 * half - 1)
    levels = ((codes ^ half) - half).float() + 0.5  # codes are in two's complement
    return levels.view(_LOOKUP_DTYPES[bits]).view(-1) if bits in _LOOKUP_DTYPES else levels
