"""Measures how long the codec of `compress_gradients` takes on the script's own device."""

import math
import statistics
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from decentral.cli.tools.plan.advice import Codec
from decentral.cli.tools.profile.link import now
from decentral.core.averaging.codec_state import CodecState
from decentral.core.comm import Pending
from decentral.errors import PeerError
from decentral.network.averaging.encoded import average_in_stages
from decentral.network.codecs.chunks import encoded_size, split_into_chunks, split_into_messages
from decentral.network.codecs.encoding import count_pieces
from decentral.network.codecs.quantization import (
    BITS,
    compile_codec,
    has_feedback,
    is_worth_compiling,
)

MAX_SAMPLE_SIZE = 2**23  # gradient elements to time; the script may leave little memory free
TRIES = 5

Shape = tuple[int, ...]


class _Echo:
    """A mock communicator in which every other machine sends back this machine's message."""

    failure: PeerError | None = None

    def __init__(self, n: int):
        self.n = n

    def start_scatter(self, messages: Tensor, step: int) -> Pending:
        """Mock an all-to-all exchange, in which this machine receives its own messages."""
        return messages.clone

    def start_gather(self, message: Tensor, step: int) -> Pending:
        """Mock an all-gather, in which every machine contributes `message`."""
        return self.start_scatter(message.expand(self.n, -1), step)


def measure_codecs(shapes: Sequence[Shape], machines: int, device: torch.device) -> list[Codec]:
    """Time the quantized average of gradients with `shapes`, for each bit width, finest first."""
    sample = tuple(_sample(shapes))
    is_cpu = device.type == "cpu"
    codecs = []
    gradient = torch.empty(sum(map(math.prod, sample)), device=device)
    elements = sum(map(math.prod, shapes))
    scale = elements / len(gradient)
    for bits in sorted(BITS, reverse=True):
        if is_worth_compiling(elements):
            compile_codec(bits, device, pairs=count_pieces(machines) == 1)
        seconds = []
        errors = CodecState() if has_feedback(bits) else None
        for _ in range(TRIES):
            gradient.fill_(1.0)
            began = now(device)
            for chunks in split_into_messages(sample, bits, is_cpu):
                for _ in average_in_stages(gradient, chunks, _Echo(machines), errors):
                    pass
            seconds.append(now(device) - began)
        size = encoded_size(split_into_chunks(tuple(shapes), bits, is_cpu), machines)
        codecs.append(Codec(bits, size, statistics.median(seconds) * scale))
    return codecs


def _sample(shapes: Sequence[Shape]) -> Iterator[Shape]:
    """Yield a prefix of `shapes` with at most MAX_SAMPLE_SIZE elements, to keep timing short.

    The first dimension of the last shape is reduced if the shape does not fit.
    """
    remaining = MAX_SAMPLE_SIZE
    for shape in shapes:
        if math.prod(shape) >= remaining > 0 and shape:
            yield math.ceil(remaining / math.prod(shape[1:])), *shape[1:]
            return
        yield shape
        remaining -= math.prod(shape)
