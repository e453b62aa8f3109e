"""Counter-based random numbers, which need no generator state.

A draw depends only on its arguments (seed, worker, step, ...), not on earlier draws. The simulator,
a single worker and a resumed run therefore draw the same numbers, and one call can draw for ten
thousand workers. All arithmetic is int64 modulo 2^64, so the values are the same on every device.
Not suitable for cryptography.
"""

import math
from typing import Any

import numpy as np
import torch
from torch import Tensor

SHUFFLE_BLOCK = 2**15  # positions to sort at a time, so that they stay in the cache

FEISTEL_ROUNDS = 6
MIN_FEISTEL_BITS = 4  # smaller networks favour some permutations

NORMAL_BLOCK = 2**18  # pairs of normals drawn at a time

_WEYL = 0x9E3779B97F4A7C15  # odd, 2^64 / golden ratio: spreads successive counters
_MULTIPLIER_1, _MULTIPLIER_2 = 0xBF58476D1CE4E5B9, 0x94D049BB133111EB  # of splitmix64
_MASK_64 = 2**64 - 1


def hash64(*words: int | Tensor) -> Tensor:
    """Hash the integers `words` to 64 pseudo-random bits, returned as an int64 tensor.

    Each word is an int of any size, taken modulo 2^64, or an int64 tensor. Tensors are broadcast
    and hashed elementwise. The order of the words matters. The hash is the finaliser of splitmix64
    (Steele, Lea and Flood 2014), so consecutive values of the last word give that generator's
    output.
    """
    bits = 0
    while words and isinstance(words[0], int):  # Python ints are ten times as fast as tensors
        bits = _finalise((bits + (words[0] + 1) * _WEYL) & _MASK_64)
        words = words[1:]
    state = torch.tensor(_signed(bits))
    for word in words:
        step = _signed((word + 1) * _WEYL) if isinstance(word, int) else (word + 1) * _signed(_WEYL)
        state = state + step
        if state.is_cpu:  # NumPy takes half the time
            _finalise(np.atleast_1d(state.numpy()).view(np.uint64))
        else:
            _finalise_on_gpu(state)
    return state


def uniform_index(bits: Tensor, size: Tensor | int) -> Tensor:
    """Map 64 random `bits` to an index in range(size).

    `size` must be broadcastable with `bits` and at most 2^31, because 32 bits times `size` must fit
    into int64. The probabilities of two indices differ by at most a factor of 1 + size / 2^32.
    """
    return (((bits >> 32) & 0xFFFFFFFF) * size) >> 32


def uniform_float(bits: Tensor) -> Tensor:
    """Map 64 random `bits` to a float64 in (0, 1): the midpoint of one of 2^53 equal intervals."""
    return (((bits >> 11) & ((1 << 53) - 1)).double() + 0.5) / 2.0**53


def shuffled(key: Tensor, size: int) -> Tensor:
    """Return one uniformly random permutation of range(size) for each seed in `key`.

    `key` has the shape [k], and the result is int64 [k, size].
    """
    # Sort the positions by their hashes. The lowest bits of each hash are replaced by the position,
    # so that a plain sort suffices, which numpy does several times faster than an argsort.
    position = torch.arange(size)
    low = (1 << max(1, size - 1).bit_length()) - 1  # mask of the bits that hold the position
    order = torch.empty(len(key), size, dtype=torch.int64)
    block = max(1, SHUFFLE_BLOCK // max(1, size))
    for keys, rows in zip(key.split(block), order.split(block), strict=True):
        torch.bitwise_or(hash64(keys[:, None], position) & ~low, position, out=rows)
        rows.numpy().sort(axis=1)
        rows &= low
    return order


def permuted(key: Tensor, index: Tensor, size: int) -> Tensor:
    """Return element `index` of the pseudo-random permutation of range(size) with the seed `key`.

    `key`, `index` and the result are int64 [k], on the CPU. The cost does not depend on `size`. A
    Feistel network permutes the range up to a power of two, and is applied again to results that
    are too large (cycle walking).
    """
    bits = max(MIN_FEISTEL_BITS, (size - 1).bit_length())
    keys = key.numpy().view(np.uint64)
    values = _feistel(keys, index.numpy().view(np.uint64), bits)
    outside = np.flatnonzero(values >= size)
    while len(outside):
        values[outside] = _feistel(keys[outside], values[outside], bits)
        outside = outside[values[outside] >= size]
    return torch.from_numpy(values.view(np.int64))


def _feistel(keys: np.ndarray, values: np.ndarray, bits: int) -> np.ndarray:
    """Map each of the uint64 `values` with the bijection of range(2^bits) that its key selects."""
    low_bits = bits // 2
    high = values >> low_bits
    low = values & ((1 << low_bits) - 1)
    for number in range(FEISTEL_ROUNDS):
        high_bits = bits - low_bits
        mixed = low + keys
        mixed += (number * _WEYL) & _MASK_64
        mixed *= _MULTIPLIER_1
        mixed ^= mixed >> 32
        mixed *= _MULTIPLIER_2
        mixed >>= 64 - high_bits
        mixed ^= high
        high, low = low, mixed
        low_bits = high_bits
    return (high << low_bits) | low


def normal(key: Tensor, size: int, dtype: torch.dtype) -> Tensor:
    """Draw `size` standard normal samples for each seed in `key`, shape [*key.shape, size].

    Uses the Box-Muller pairs sqrt(-2 ln u) (cos, sin)(2 pi v). u and v have 32 random bits each,
    which limits the magnitude of a sample to 6.8. The samples are computed in float64, in blocks to
    save memory, and then cast to `dtype`.
    """
    half = (size + 1) // 2
    drawn = torch.empty(*key.shape, 2, half, dtype=dtype, device=key.device)
    block = max(1, NORMAL_BLOCK // max(1, key.numel()))
    for counter in torch.arange(half, device=key.device).split(block):
        bits = hash64(key[..., None], counter)
        radius = _unit(bits >> 32).log_().mul_(-2).sqrt_()
        angle = _unit(bits).mul_(2 * math.pi)
        pair = slice(int(counter[0]), int(counter[-1]) + 1)
        drawn[..., 0, pair] = radius * angle.cos()
        drawn[..., 1, pair] = radius * angle.sin()
    return drawn.flatten(-2)[..., :size]


def signs(key: Tensor, size: int, dtype: torch.dtype) -> Tensor:
    """Draw `size` random signs, +1 or -1, for each seed in `key`, shape [*key.shape, size]."""
    bits = hash64(key[..., None], torch.arange(size, device=key.device))
    return ((bits >> 63) * 2 + 1).to(dtype)  # the shift gives -1 or 0


def _unit(bits: Tensor) -> Tensor:
    """Map the lower 32 `bits` to a float64 in (0, 1)."""
    return (bits & 0xFFFFFFFF).double().add_(0.5).mul_(2.0**-32)


def _finalise(z: Any) -> Any:
    """Apply the splitmix64 finaliser to a uint64 array (in place) or an int in [0, 2^64)."""
    z ^= z >> 30
    z *= _MULTIPLIER_1
    z &= _MASK_64
    z ^= z >> 27
    z *= _MULTIPLIER_2
    z &= _MASK_64
    z ^= z >> 31
    return z


def _finalise_on_gpu(z: Tensor) -> None:
    """Apply the splitmix64 finaliser to an int64 tensor in place, treating it as unsigned."""
    # The masks make the shifts logical.
    z ^= (z >> 30).bitwise_and_((1 << 34) - 1)
    z *= _signed(_MULTIPLIER_1)
    z ^= (z >> 27).bitwise_and_((1 << 37) - 1)
    z *= _signed(_MULTIPLIER_2)
    z ^= (z >> 31).bitwise_and_((1 << 33) - 1)


def _signed(word: int) -> int:
    """Return the int64 value that has the same 64 bits as `word`."""
    return (word + 2**63) % 2**64 - 2**63
