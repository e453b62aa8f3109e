"""Quantization after a random rotation: the codec of `compress_gradients` and `parallel_sgd(bits)`.

The codec works on *groups* of at most 192 consecutive numbers x. With random signs s, and a
Hadamard matrix H that mixes each block of up to 32 numbers:

    y    = H (s * x)                        close to normally distributed, whatever x is
    q    = floor(y / step) + 1/2            clamped to 2^bits levels
    Q(x) = scale * s * H^T q                scale = |x|^2 / <y, q>

The rotation and this scale make Q(x) a nearly unbiased estimate of x, as in DRIVE and EDEN
(Vargaftik et al., arXiv 2105.08339 and 2108.08842).

A group is encoded as one *record*: its levels, the scale in bfloat16, and one byte that selects the
signs. That byte comes from the lowest bits of |x|. So the codec has no state, and a record does not
depend on which other groups are encoded with it.

`compile_codec` fuses the passes over the numbers. All sums in these passes are exact, so compiled
and eager code give the same bits. The layout of a record must not change: buckets store records.
"""

from typing import Final, Literal, NamedTuple, get_args

import torch
from torch import Tensor

from decentral.network.codecs import quantization_kernels as kernels
from decentral.network.codecs.compilation import compiling
from decentral.utils.messages import warn

Bits = Literal[1, 2, 4, 8]
BITS: tuple[Bits, ...] = get_args(Bits)
MessageBits = Literal[1, 2, 4, 8, 16]  # the option `bits` of a method
BFLOAT16_BITS: Final = 16  # chunks.py then rounds to bfloat16, instead of using this codec
FEEDBACK_BITS = 2  # with 4 bits, feedback saves no steps on the README's job

# Numbers that are rotated together. 16 are a tenth faster than 32, but leave more bias.
BLOCK_SIZES = (32, 16, 8)
MAX_GROUP_SIZE = 192
MAX_PADDING = 1 / 8  # of a row, beyond the padding that the smallest block size needs

# Compiling takes some seconds, and saves some nanoseconds for each number. It pays from these
# numbers of quantized values in one step, and in a whole training.
MIN_COMPILED_SIZE = 10**6
MIN_COMPILED_TOTAL = 2 * 10**9
NOT_COMPILED = "The codec runs more slowly, because torch.compile has failed"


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
    def for_rows(cls, bits: Bits, width: int) -> Quantizer:
        """Return the quantizer that needs the fewest bytes for rows of `width` numbers."""
        limit = round_up(width, min(BLOCK_SIZES)) + MAX_PADDING * width
        block = next(size for size in BLOCK_SIZES if round_up(width, size) <= limit)
        options = [cls(bits, size, block) for size in range(block, MAX_GROUP_SIZE + 1, block)]
        return min(options, key=lambda option: option.row_bytes(width))

    @property
    def record_bytes(self) -> int:
        """The size in bytes of one encoded group: its levels, its scale and its random seed."""
        return self.size * self.bits // 8 + kernels.HEADER_BYTES

    def row_bytes(self, width: int) -> int:
        """Return the number of bytes for a row of `width` numbers, padded to whole groups."""
        return round_up(width, self.size) // self.size * self.record_bytes

    def encode(self, groups: Tensor) -> Tensor:
        """Quantize each group of numbers, float32 [..., size], to uint8 [..., record_bytes].

        A group of zeros decodes to zeros. A group with an infinity or a NaN decodes to NaN.
        """
        x = groups.reshape(-1, self.size)
        records = kernels.encode(
            x.contiguous().view(len(x), self.size // self.block_size, self.block_size),
            *self._norm_and_deviation(x),  # not compiled: these sums depend on their order
            kernels.sign_table(self.size, self.block_size, x.device),
            kernels.encoding_matrix(self.bits, self.block_size, x.device),
            self.bits,
            self.unbiased,
        )
        return records.view(*groups.shape[:-1], self.record_bytes)

    def decode(self, records: Tensor) -> Tensor:
        """Decode quantized groups, uint8 [..., record_bytes], to float32 [..., size].

        The result has the same bits on every device, because no operation rounds.
        """
        return self.decode_mean(records)

    def decode_mean(self, *messages: Tensor) -> Tensor:
        """Return the mean of the decoded `messages`, added up in their order."""
        first = messages[0]
        x = kernels.decode_mean(
            kernels.sign_table(self.size, self.block_size, first.device),
            kernels.decoding_table(self.bits, self.block_size, first.device),
            self.bits,
            *(each.contiguous().view(-1, self.record_bytes) for each in messages),
        )
        return x.view(*first.shape[:-1], self.size)

    def _norm_and_deviation(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return each row's norm, and the standard deviation that sets its quantization step."""
        if self.bits <= 2:
            norm = torch.linalg.vector_norm(x, dim=-1, keepdim=True)
            return norm, norm / self.size**0.5
        # With many levels, clamping the largest block would be the main error.
        norms = torch.linalg.vector_norm(x.unflatten(-1, (-1, self.block_size)), dim=-1)
        norm = torch.linalg.vector_norm(norms, dim=-1, keepdim=True)
        return norm, norms.amax(dim=-1, keepdim=True) / self.block_size**0.5


def has_feedback(bits: int) -> bool:
    """Return whether global means with these `bits` use error feedback."""
    return bits == FEEDBACK_BITS


def is_worth_compiling(size: int, steps: int | None = None) -> bool:
    """Return whether to compile for `size` numbers in each of `steps` steps (None: unknown)."""
    return size >= MIN_COMPILED_SIZE and (steps is None or size * steps >= MIN_COMPILED_TOTAL)


def compile_codec(
    bits: Bits, device: torch.device | str, contracting: bool = False, pairs: bool = False
) -> bool:
    """Compile the codec for this process, and return whether that succeeded.

    The code serves all groups of at least two blocks of the largest size. Other groups belong to
    narrow matrices and run eagerly. So do all groups if compilation fails, or if torch's global
    settings, such as the number of threads, change afterwards.

    Args:
        bits: Bits for each number.
        device: The device of the tensors to encode.
        contracting: Whether to compile for `unbiased=False` too.
        pairs: Whether to compile `decode_mean` for two messages too.
    """
    # Dimensions of equal size in this example would have to be equal in all later calls.
    example = torch.ones(4099, 5 * BLOCK_SIZES[0], dtype=torch.float32, device=device)
    try:
        with compiling(f"the {bits}-bit codec"):
            for unbiased in (True, False) if contracting else (True,):
                codec = Quantizer(bits, example.shape[1], BLOCK_SIZES[0], unbiased)
                records = codec.encode(example)
                codec.decode(records)
                if pairs:
                    codec.decode_mean(records, records.clone())
            if has_feedback(bits):
                error, share = example.bfloat16(), example[:, :1].clone()
                kernels.next_error(example, kernels.with_error(example, error, share), error, share)
    except Exception as error:  # the type depends on what is missing, and on torch's version
        warn(
            f"{NOT_COMPILED}. It requires a C++ compiler, or Triton on a GPU. The error was: %s",
            str(error).strip().partition("\n")[0],
        )
        return False
    return True


def round_up(number: int, multiple: int) -> int:
    """Return the smallest multiple of `multiple` that is at least `number`."""
    return -(-number // multiple) * multiple
