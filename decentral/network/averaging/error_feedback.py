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

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Literal

import torch
from torch import Tensor

from decentral.network.codecs.chunks import Chunk
from decentral.network.codecs.encoding import Codec, Encoding
from decentral.network.codecs.quantization import Quantizer

# beta. Local steps that reach an optimum undo the last error themselves. Adding all of it again
# would then make the errors grow.
SHARE = 0.6
MAX_GROWTH = 10.0  # of the mean gradient's norm in one step; more is a spike
PREFIX = "feedback_"  # of the names in `state_dict`
NORM = f"{PREFIX}norm"  # of the last mean gradient
DTYPE = torch.bfloat16


class ErrorFeedback:
    """The errors of a worker's last mean, or of all simulated workers, by stage and chunk."""

    def __init__(self) -> None:
        self.is_paused = False
        self._errors: dict[str, Tensor] = {}
        self._used = {NORM}  # the names that are used in the current mean

    def feeding(self, encoding: Encoding, stage: Literal["own", "mean"]) -> Encoding:
        """Return `encoding` with error feedback, for one `stage` of a mean."""
        return encoding._replace(encoder=partial(self._encode, stage))

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Turn feedback off within the context, to repeat a mean without a non-finite worker."""
        self.is_paused = True
        try:
            yield
        finally:
            self.is_paused = False

    def finish(self) -> None:
        """End a mean. This drops the errors of chunks that a resumed run no longer has."""
        self._errors = {name: e for name, e in self._errors.items() if name in self._used}
        self._used = {NORM}

    def check_scale(self, gradient: Tensor) -> None:
        """Drop the errors if this worker's next `gradient` is far shorter than the last mean.

        A user's loop may have lowered its loss scale, or gone back to earlier weights. The errors
        would then outweigh the gradient. A gradient of zero sends no errors anyway.
        """
        if NORM in self._errors:
            norm = _norm(gradient)
            self.clear_if(((norm > 0) & (MAX_GROWTH * norm < self._errors[NORM])).all())

    def check_gradient(self, mean: Tensor) -> None:
        """Drop the errors of the `mean` gradient, [..., D], if it is a spike, or is the first one.

        A loop clips or discards such a gradient, so its error must not enter the next one.
        """
        norm = _norm(mean)
        self.clear_if(~(norm <= MAX_GROWTH * self._errors.pop(NORM, 0)).all())
        self._errors[NORM] = norm.nan_to_num_(0.0, 0.0).to(DTYPE)

    def clear(self) -> None:
        """Drop all errors, because the workers, their weights or the kind of message change."""
        self._errors = {}

    def clear_if(self, flag: Tensor) -> None:
        """Set all errors to zero if the bool scalar `flag` is true, without waiting for the GPU."""
        if not flag.is_cpu or flag:
            for error in self._errors.values():
                error.masked_fill_(flag, 0)

    def state_dict(self) -> dict[str, Tensor]:
        """Return the errors, without copying them."""
        return dict(self._errors)

    def load_state_dict(self, state: Mapping[str, Tensor], device: torch.device) -> None:
        """Load a copy of a `state_dict`."""
        self._errors = {name: error.to(device, copy=True) for name, error in state.items()}

    def _encode(self, stage: str, chunk: Codec, values: Tensor) -> Tensor:
        """Encode the `values` of `chunk`, [..., M], with its last error, and keep the new one."""
        assert isinstance(chunk, Chunk), "bits encodes in chunks"
        if not isinstance(chunk.codec, Quantizer):
            return chunk.encode(values)
        name = f"{PREFIX}{stage}_{chunk.start}_{chunk.groups}"
        groups = values.float().reshape(-1, chunk.codec.size)
        error = self._errors.get(name)
        if error is None or error.numel() != groups.numel():
            error = torch.zeros_like(groups, dtype=DTYPE)
        error = error.view_as(groups)
        is_used = groups.any(dim=-1, keepdim=True)
        groups = error.float().mul_(is_used * SHARE).add_(groups)
        message = chunk.encode(groups.view(values.shape))
        lost = chunk.decode(message).view_as(groups).neg_().add_(groups).to(DTYPE)
        lost = lost.nan_to_num_(0.0, 0.0, 0.0).where(is_used, error)
        # An axis after that of the workers, so that no error has the shape of the model.
        self._errors[name] = lost.view(*values.shape, 1)
        self._used.add(name)
        return message


def _norm(gradient: Tensor) -> Tensor:
    dtype = torch.promote_types(gradient.dtype, torch.float32)
    return torch.linalg.vector_norm(gradient, dim=-1, keepdim=True, dtype=dtype)
