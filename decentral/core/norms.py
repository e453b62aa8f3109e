"""The Euclidean norm of a whole model, or of a large tensor.

On a CPU, torch adds the squares one after the other in the tensor's precision. In float32, the norm
of 16 million numbers is then wrong by 0.07%, and that of 335 million by several percent.
"""

import torch
from torch import Tensor

from decentral.core.comm import accumulation_dtype

MAX_DIRECT_SIZE = 2**20  # numbers for which torch's own norm is typically accurate to 1e-5
BLOCK_SIZE = 2**14  # numbers per partial norm of a larger tensor


def norm(x: Tensor) -> Tensor:
    """Return the norm over the last axis of x, [...], in at least float32."""
    dtype = accumulation_dtype(x.dtype)
    if x.shape[-1] <= MAX_DIRECT_SIZE or not x.is_cpu:
        return torch.linalg.vector_norm(x, dim=-1, dtype=dtype)
    blocks = []
    # torch copies a tensor to convert it, so it gets only a part at a time.
    for part in x.split(MAX_DIRECT_SIZE, dim=-1):
        size = BLOCK_SIZE if part.shape[-1] % BLOCK_SIZE == 0 else part.shape[-1]
        blocks.append(torch.linalg.vector_norm(part.unflatten(-1, (-1, size)), dim=-1, dtype=dtype))
    return torch.linalg.vector_norm(torch.cat(blocks, -1), dim=-1, dtype=torch.float64).to(dtype)
