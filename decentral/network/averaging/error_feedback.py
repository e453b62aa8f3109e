"""Error feedback for the global means with 2 bits: what a message loses goes into the next.

    v = u + beta e,    send Q(v),    e <- v - Q(v)

u is a worker's gradient, or its change since the last global average. With more than two workers,
it is also the mean of the worker's piece, in the second stage. See Tang et al. 2019, arXiv
1905.05957. Q is unbiased here, because with beta < 1 a contracting codec would shorten the mean.

One bit has no feedback. Its errors are so large that they grow if local steps reach an optimum.
Measuring them from a shortened Q(v) prevents that, but delays a part of u, which made a GPT with
AdamW learn more slowly than without feedback.

A group of the codec whose u is zero sends zeros, and keeps its e for later. So a row without a
gradient stays still. Any other group sends its e, however small its u is.
"""

from functools import partial
from typing import Literal

import torch
from torch import Tensor

from decentral.core.averaging.codec_state import CodecState
from decentral.network.codecs.chunks import Chunk
from decentral.network.codecs.encoding import Codec, Encoding
from decentral.network.codecs.quantization import Quantizer
from decentral.network.codecs.quantization_kernels import next_error, with_error

# beta. Local steps that reach an optimum undo the last error themselves. Adding all of it again
# would then make the errors grow.
SHARE = 0.6
MAX_GROWTH = 10.0  # of the mean gradient's norm in one step; more is a spike
PREFIX = "feedback_"  # of the names in the `CodecState`
NORM = f"{PREFIX}norm"  # of the last mean gradient
DTYPE = torch.bfloat16


def feeding(errors: CodecState, encoding: Encoding, stage: Literal["own", "mean"]) -> Encoding:
    """Return `encoding` with error feedback, for one `stage` of a mean."""
    return encoding._replace(encoder=partial(_encode, errors, stage))


def finish_mean(errors: CodecState) -> None:
    """End a mean. This drops the errors of chunks that a resumed run no longer has."""
    errors.keep_only({NORM, *errors.used})


def check_scale(errors: CodecState, gradient: Tensor) -> None:
    """Drop the errors if this worker's next `gradient` is far shorter than the last mean.

    A user's loop may have lowered its loss scale, or gone back to earlier weights. The errors
    would then outweigh the gradient. A gradient of zero sends no errors anyway.
    """
    if NORM in errors.tensors:
        norm = _norm(gradient)
        errors.clear_if(((norm > 0) & (MAX_GROWTH * norm < errors.tensors[NORM])).all())


def check_gradient(errors: CodecState, mean: Tensor) -> None:
    """Drop the errors of the `mean` gradient, [..., D], if it is a spike, or is the first one.

    A loop clips or discards such a gradient, so its error must not enter the next one.
    """
    norm = _norm(mean)
    errors.clear_if(~(norm <= MAX_GROWTH * errors.tensors.pop(NORM, 0)).all())
    errors.tensors[NORM] = norm.nan_to_num_(0.0, 0.0).to(DTYPE)


def _encode(errors: CodecState, stage: str, chunk: Codec, values: Tensor) -> Tensor:
    """Encode the `values` of `chunk`, [..., M], with its last error, and keep the new one."""
    assert isinstance(chunk, Chunk), "bits encodes in chunks"
    if not isinstance(chunk.codec, Quantizer):
        return chunk.encode(values)
    name = f"{PREFIX}{stage}_{chunk.start}_{chunk.groups}"
    groups = values.float().reshape(-1, chunk.codec.size)
    error = errors.tensors.get(name)
    if error is None or error.numel() != groups.numel():
        error = torch.zeros_like(groups, dtype=DTYPE)
    error = error.view_as(groups)
    is_used = (groups.amax(-1, keepdim=True) != 0) | (groups.amin(-1, keepdim=True) != 0)
    share = is_used * SHARE
    groups = with_error(groups, error, share)
    message = chunk.encode(groups.view(values.shape))
    lost = next_error(groups, chunk.decode(message).view_as(groups), error, share)
    lost.nan_to_num_(0.0, 0.0, 0.0)  # the compiler makes this ten times slower
    # An axis after that of the workers, so that no error has the shape of the model.
    errors.tensors[name] = lost.view(*values.shape, 1)
    errors.used.add(name)
    return message


def _norm(gradient: Tensor) -> Tensor:
    dtype = torch.promote_types(gradient.dtype, torch.float32)
    return torch.linalg.vector_norm(gradient, dim=-1, keepdim=True, dtype=dtype)
