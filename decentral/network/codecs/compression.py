"""Codecs (compressors), which shrink messages by quantization or sparsification.

`encode` turns floats [..., D] into bytes, uint8 [..., M], and `decode` turns them back to Q(x).
Every codec is a contraction, in expectation if Q is random: ||x - Q(x)||^2 <= (1 - delta) ||x||^2
with delta > 0. CHOCO converges under this condition (Koloskova et al. 2019, assumption 1).
"""

from collections.abc import Callable

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.network.codecs.encoding import Compressor
from decentral.network.codecs.quantization import Bits, Quantizer
from decentral.utils.counter_random import hash64
from decentral.utils.numbers import Share


class Identity(Compressor):
    """Send each number without compression."""

    def encode(self, x: Tensor, key: Tensor) -> Tensor:
        """Return the raw bytes of `x`. `key` is unused."""
        return _bytes(x)

    def decode(self, message: Tensor, like: Tensor) -> Tensor:
        """Reinterpret the bytes of `message` as the dtype of `like`."""
        return message.view(like.dtype)


class BFloat16(Compressor):
    """Send each number as bfloat16, in two bytes."""

    def encode(self, x: Tensor, key: Tensor) -> Tensor:
        """Round `x` to bfloat16, and return its bytes. `key` is unused."""
        return _bytes(x.to(torch.bfloat16))

    def decode(self, message: Tensor, like: Tensor) -> Tensor:
        """Read `message` as bfloat16 values, and convert them to the dtype of `like`."""
        return message.view(torch.bfloat16).to(like.dtype)


class _Levels(Compressor):
    """Base of codecs that round to evenly spaced levels between -m and m, block by block.

    m is the largest magnitude in the block. With a single m for the whole model, layers with small
    values would be rounded to zero.
    """

    block: int  # numbers that share a scale
    top: int  # number of levels above 0

    def _quantize(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Round `x`, [..., D], to evenly spaced levels, with one scale per block.

        Returns:
            The level indices, shifted to be positive, uint8 [..., D], and the scales [..., blocks].
        """
        size = x.shape[-1]
        whole = size - size % self.block
        if 0 < whole < size:  # copy only the last block for padding
            first, last = self._quantize(x[..., :whole]), self._quantize(x[..., whole:])
            return torch.cat([first[0], last[0]], dim=-1), torch.cat([first[1], last[1]], dim=-1)
        blocks = pad(x, (0, -size % self.block)).unflatten(-1, (-1, self.block))
        largest = torch.maximum(blocks.amax(-1, keepdim=True), -blocks.amin(-1, keepdim=True))
        scale = largest.to(torch.float32) / self.top
        # At least float32: bfloat16 rounds the top level of int8 to 256, and float16 overflows.
        dtype = torch.promote_types(x.dtype, torch.float32)
        inverse = torch.where(scale > 0, 1 / scale, 0).to(dtype)
        # Adding a half and truncating rounds to the nearest level.
        quantized = (blocks * inverse).add_(self.top + 1.5).to(torch.uint8)
        return quantized.flatten(-2)[..., :size], scale.squeeze(-1)

    def _dequantize(self, quantized: Tensor, scale: Tensor, like: Tensor) -> Tensor:
        """Convert the level indices and scales of `_quantize` to floats of `like`'s dtype."""
        size = quantized.shape[-1]
        blocks = pad(quantized, (0, -size % self.block)).to(like.dtype)
        blocks = blocks.unflatten(-1, (-1, self.block)).sub_(self.top + 1)
        return blocks.mul_(scale.to(like.dtype).unsqueeze(-1)).flatten(-2)[..., :size]


class Int8(_Levels):
    """Send each number in one byte, and one scale for each block of 1,024 numbers."""

    block = 1024
    top = 127

    def encode(self, x: Tensor, key: Tensor) -> Tensor:
        """Quantize `x` to one byte per number, and append the block scales. `key` is unused."""
        quantized, scale = self._quantize(x)
        return torch.cat([quantized, _bytes(scale)], dim=-1)

    def decode(self, message: Tensor, like: Tensor) -> Tensor:
        """Dequantize an 8-bit message to floats with the length and dtype of `like`."""
        size = like.shape[-1]
        scale = _floats(message[..., size:], torch.float32)
        return self._dequantize(message[..., :size], scale, like)


class Int4(_Levels):
    """Send each number in half a byte, and one scale for each block of 128 numbers."""

    block = 128
    top = 7

    def encode(self, x: Tensor, key: Tensor) -> Tensor:
        """Quantize `x` to 4 bits per number, and append the block scales. `key` is unused."""
        quantized, scale = self._quantize(x)
        quantized = pad(quantized, (0, quantized.shape[-1] % 2)).contiguous()
        words = quantized.view(torch.int16)  # several times as fast as strided indexing
        return torch.cat([(words | words >> 4).to(torch.uint8), _bytes(scale)], dim=-1)

    def decode(self, message: Tensor, like: Tensor) -> Tensor:
        """Dequantize a 4-bit message to floats with the length and dtype of `like`."""
        size = like.shape[-1]
        pairs, scale = message[..., : (size + 1) // 2], message[..., (size + 1) // 2 :]
        words = pairs.to(torch.int16)
        quantized = ((words | words << 4) & 0x0F0F).view(torch.uint8)[..., :size]
        return self._dequantize(quantized, _floats(scale, torch.float32), like)


class Rotated(Compressor):
    """Rotate groups of 128 numbers at random, and send each number with `bits` bits.

    This is the codec of `compress_gradients`. It sends 3 more bytes for each group.
    """

    def __init__(self, bits: Bits = 2):
        self.quantizer = Quantizer(bits, size=128, block_size=32, unbiased=False)

    def encode(self, x: Tensor, key: Tensor) -> Tensor:
        """Rotate and quantize `x` in groups of 128, and return the bytes. `key` is unused."""
        size = self.quantizer.size
        groups = pad(x.float(), (0, -x.shape[-1] % size))
        return self.quantizer.encode(groups.unflatten(-1, (-1, size))).flatten(-2)

    def decode(self, message: Tensor, like: Tensor) -> Tensor:
        """Dequantize `message` and undo the rotation, with the length and dtype of `like`."""
        groups = self.quantizer.decode(message.unflatten(-1, (-1, self.quantizer.record_bytes)))
        return groups.flatten(-2)[..., : like.shape[-1]].to(like.dtype)


class Sign(Compressor):
    """Send the sign of each number, in one bit, and one scale ||x||_1 / D: D / 8 + 4 bytes."""

    def encode(self, x: Tensor, key: Tensor) -> Tensor:
        """Encode `x` as one sign bit per number, plus its mean magnitude. `key` is unused."""
        scale = x.abs().mean(dim=-1, keepdim=True).to(torch.float32)
        return torch.cat([_packed(x >= 0), _bytes(scale)], dim=-1)

    def decode(self, message: Tensor, like: Tensor) -> Tensor:
        """Return the sent signs times the sent magnitude, with the length and dtype of `like`."""
        signs = _unpacked(message[..., :-4])[..., : like.shape[-1]].to(like.dtype) * 2 - 1
        return signs * _floats(message[..., -4:], torch.float32).to(like.dtype)


class TopK(Compressor):
    """Send the largest `fraction` of the numbers by magnitude, and their positions.

    For k sent numbers, a message has (itemsize + 4) k bytes.
    """

    sparse = True

    def __init__(self, fraction: Share):
        self.fraction = fraction

    def encode(self, x: Tensor, key: Tensor) -> Tensor:
        """Encode the largest-magnitude values of `x` and their indices. `key` is unused."""
        places = x.abs().topk(_count(self.fraction, x.shape[-1]), dim=-1).indices
        values = x.gather(-1, places)
        return torch.cat([_bytes(values), _bytes(places.to(torch.int32))], dim=-1)

    def decode(self, message: Tensor, like: Tensor) -> Tensor:
        """Return a tensor as long as `like`, with the sent values and zeros elsewhere."""
        count = _count(self.fraction, like.shape[-1])
        values = _floats(message[..., : -4 * count], like.dtype)
        places = _floats(message[..., -4 * count :], torch.int32).to(torch.int64)
        return _scattered(values, places, like.shape[-1])


class TopKTwoBits(Compressor):
    """Send the largest `fraction` of each block of 4,096 numbers, with two bits per number.

    One bit is the sign. The other selects one of two magnitudes: the mean of the sent magnitudes
    that are above their average, or the mean of the rest. With its position, a number takes 14
    bits, and each block takes 8 more bytes.
    """

    sparse = True
    block = 4096  # so that a position has 12 bits

    def __init__(self, fraction: Share):
        self.fraction = fraction

    def encode(self, x: Tensor, key: Tensor) -> Tensor:
        """Encode each block's largest values as 2 bits and an index each. `key` is unused."""
        block, count = self._sizes(x)
        blocks = pad(x, (0, -x.shape[-1] % block)).unflatten(-1, (-1, block))
        places = blocks.abs().topk(count, dim=-1).indices
        values = blocks.gather(-1, places)
        sizes = values.abs()
        large = sizes > sizes.mean(dim=-1, keepdim=True)
        scales = torch.stack([_mean_where(~large, sizes), _mean_where(large, sizes)], dim=-1)
        quantized = places + self.block * (2 * (values > 0) + large)  # 14 bits
        bits = (quantized.unsqueeze(-1) >> torch.arange(14, device=x.device)) & 1
        return torch.cat([_packed(bits.flatten(-3)), _bytes(scales.float().flatten(-2))], dim=-1)

    def decode(self, message: Tensor, like: Tensor) -> Tensor:
        """Return a tensor as long as `like`, with the dequantized values and zeros elsewhere."""
        block, count = self._sizes(like)
        blocks = -(-like.shape[-1] // block)
        scales = _floats(message[..., -8 * blocks :], torch.float32).to(like.dtype)
        bits = _unpacked(message[..., : -8 * blocks])[..., : 14 * blocks * count]
        weights = 2 ** torch.arange(14, device=message.device)
        quantized = (bits.unflatten(-1, (blocks, count, 14)) * weights).sum(dim=-1)
        signs = quantized // (2 * self.block) * 2 - 1
        large = quantized // self.block % 2
        values = signs * scales.unflatten(-1, (blocks, 2)).gather(-1, large)
        return _scattered(values, quantized % self.block, block).flatten(-2)[..., : like.shape[-1]]

    def _sizes(self, x: Tensor) -> tuple[int, int]:
        """Return the block size for `x`, and the number of elements sent per block."""
        block = min(self.block, x.shape[-1])
        return block, _count(self.fraction, block)


class RandomK(Compressor):
    """Send a random `fraction` of the numbers, and the seed that determines their positions.

    For k sent numbers, a message has itemsize k + 8 bytes.
    """

    sparse = True

    def __init__(self, fraction: Share):
        self.fraction = fraction

    def encode(self, x: Tensor, key: Tensor) -> Tensor:
        """Encode the values of `x` at random indices seeded by `key`, followed by `key`."""
        places = self._places(key.unsqueeze(-1), x)
        return torch.cat([_bytes(x.gather(-1, places)), _bytes(key.unsqueeze(-1))], dim=-1)

    def decode(self, message: Tensor, like: Tensor) -> Tensor:
        """Return a tensor as long as `like`, with the sent values and zeros elsewhere."""
        places = self._places(_floats(message[..., -8:], torch.int64), like)
        return _scattered(_floats(message[..., :-8], like.dtype), places, like.shape[-1])

    def _places(self, key: Tensor, like: Tensor) -> Tensor:
        """Return the indices to send: random indices into `like`'s last axis, seeded by `key`."""
        order = hash64(key, torch.arange(like.shape[-1], device=key.device))
        return order.topk(_count(self.fraction, like.shape[-1]), dim=-1).indices


COMPRESSORS: dict[str, Callable[..., Compressor]] = {
    "none": Identity,
    "bfloat16": BFloat16,
    "int8": Int8,
    "int4": Int4,
    "rotated": Rotated,
    "sign": Sign,
    "top_k": TopK,
    "top_k_2_bits": TopKTwoBits,
    "random_k": RandomK,
}


WIRE = {name: COMPRESSORS[name] for name in ("bfloat16", "int8")}
"""The codecs for models that neighbours average. The other codecs are too coarse for that."""


def _count(fraction: float, size: int) -> int:
    """Return how many of `size` numbers a sparse codec keeps, at least one."""
    return min(size, max(1, round(fraction * size)))


def _packed(bits: Tensor) -> Tensor:
    """Pack bits [..., M] into bytes, the lowest bit first."""
    bits = pad(bits.to(torch.uint8), (0, -bits.shape[-1] % 8))
    weights = 2 ** torch.arange(8, dtype=torch.uint8, device=bits.device)
    return (bits.unflatten(-1, (-1, 8)) * weights).sum(dim=-1, dtype=torch.uint8)


def _unpacked(packed: Tensor) -> Tensor:
    """Unpack bytes [..., M] into bits [..., 8 M], the lowest bit first."""
    places = torch.arange(8, dtype=torch.uint8, device=packed.device)
    return ((packed.unsqueeze(-1) >> places) & 1).flatten(-2)


def _mean_where(chosen: Tensor, x: Tensor) -> Tensor:
    """Return the mean of `x` over the last axis where `chosen` is True, or 0 if it never is."""
    return (x * chosen).sum(dim=-1) / chosen.sum(dim=-1).clamp(min=1)


def _bytes(x: Tensor) -> Tensor:
    """Reinterpret the memory of `x` as uint8."""
    return x.contiguous().view(torch.uint8)


def _floats(message: Tensor, dtype: torch.dtype) -> Tensor:
    """Reinterpret bytes as `dtype`, in a copy so that the memory is aligned."""
    return message.clone(memory_format=torch.contiguous_format).view(dtype)


def _scattered(values: Tensor, places: Tensor, size: int) -> Tensor:
    """Return a dense tensor [..., size], with `values` at `places` and zeros elsewhere."""
    return values.new_zeros(*values.shape[:-1], size).scatter_(-1, places, values)
