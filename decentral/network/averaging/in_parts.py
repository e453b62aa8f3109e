"""The quantized averages of a cluster worker, whose messages leave in one part or in several.

A record of the codec does not depend on the rest of its message, so the parts are joined into the
messages of models.py and `QuantizedParallel`. Nothing is applied until all parts have arrived. Only
the last part can be a marker, because only then is it known whether the whole tensor is finite.
training/step_sender.py calls this module.
"""

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, chain
from typing import Literal

import torch
from torch import Tensor

from decentral.core.averaging.models import Models, Stages
from decentral.network.averaging.encoded import (
    NOT_FINITE,
    has_marker,
    is_unsound,
    keeping_marker,
    marked_,
    mean_stages,
    weighted_mean,
)
from decentral.network.averaging.error_feedback import check_gradient, feeding, finish_mean
from decentral.network.averaging.models import QuantizedGossip, add_to_anchor_
from decentral.network.codecs.chunks import Chunk, model_encoding, split_model
from decentral.network.codecs.encoding import Encoding, count_pieces, ordered_mean
from decentral.network.codecs.quantization import MessageBits, has_feedback
from decentral.network.collectives import DirectExchange
from decentral.network.gossip import NeighbourExchange
from decentral.network.peer import PeerComm
from decentral.network.transport import Receive

ALIGNMENT = 256  # bytes


class _MessageMemory:
    """Places messages in the end of a gradient that the step has used, as long as they fit.

    Args:
        scratch: The gradient's memory, or None if it is still needed.
        x: The flat tensor whose ranges correspond to those of `scratch`.
    """

    def __init__(self, scratch: Tensor | None, x: Tensor):
        self._x = x
        self._bytes = (x[:0] if scratch is None else scratch).view(torch.uint8)
        self._start = self._stop = len(self._bytes)  # of the free range

    def release(self, place: slice) -> None:
        """Allow the use of the gradient from the start of `place` on."""
        self._start = place.start * self._x.itemsize

    def empty(self, shape: Sequence[int]) -> Tensor:
        """Return an uninitialized uint8 tensor."""
        size = math.prod(shape)
        start = (self._stop - size) // ALIGNMENT * ALIGNMENT
        if start < self._start:
            return self._x.new_empty(shape, dtype=torch.uint8)
        self._stop = start
        return self._bytes[start : start + size].view(shape)


class _Parts:
    """Encodes `x`, or its difference from `anchor`, one part at a time.

    Args:
        bits: MessageBits for each number.
        models: The tensors. `models.x` may be a gradient, and `models.anchor` may be empty.
        ranges: The ranges of `models.x` that form the parts, from its end to its beginning.
        workers: The number of workers of a mean, or 1 for gossip, whose codec must contract.
        scratch: The memory of a gradient whose range may be overwritten once it is encoded.

    Attributes:
        errors: The error feedback of a mean that has it.
        memory: Holds the messages.
        encodings: The encoding of each part, by the start of its range.
        whole: The encoding of the messages that `join` returns.
    """

    def __init__(
        self,
        bits: MessageBits,
        models: Models,
        ranges: Sequence[slice],
        workers: int,
        scratch: Tensor | None,
    ):
        x, unbiased = models.x, workers > 1
        self.errors = models.errors if workers > 1 and has_feedback(bits) else None
        self.memory = _MessageMemory(scratch, x)
        self._x, self._anchor, self._pieces = x, models.anchor, count_pieces(workers)
        self.whole = model_encoding(bits, models.shapes, unbiased, x)
        self.encodings: dict[int, Encoding] = {}
        self._chunks: list[Sequence[Chunk]] = []  # of each part, before a GPU merges them
        starts = [0, *accumulate(map(math.prod, models.shapes))]
        for place in ranges:
            tensors = slice(bisect_left(starts, place.start), bisect_left(starts, place.stop))
            shapes, start = models.shapes[tensors], place.start
            self.encodings[start] = model_encoding(bits, shapes, unbiased, x, workers, start)
            self._chunks.append(split_model(bits, shapes, unbiased, start))

    def encoding(self, place: slice, stage: Literal["own", "mean"]) -> Encoding:
        """Return the encoding of the range `place` in one `stage` of the exchange."""
        encoding = self.encodings[place.start]
        return encoding if self.errors is None else feeding(self.errors, encoding, stage)

    def encode(self, place: slice) -> Tensor:
        """Return the message for the range `place`."""
        encoding = self.encoding(place, "own")
        values = (encoding.read(chunk, self._x) for chunk in encoding.parts)
        if self._anchor.numel():
            pairs = zip(values, encoding.parts, strict=True)
            values = (each - encoding.read(chunk, self._anchor) for each, chunk in pairs)
        self.memory.release(place)
        message = encoding.encode_parts(values, self.memory.empty(encoding.message_shape))
        return message if place.start else marked_(message, is_unsound(self._x), NOT_FINITE)

    def join(self, messages: Sequence[Tensor]) -> Tensor:
        """Combine the `messages` of all parts into one message, which is faster to decode.

        The result has its records grouped by codec, and is not cut into pieces.
        """
        if len(messages) == 1 and self._pieces == 1:
            return messages[0]
        records = defaultdict(list)
        for chunks, message in zip(self._chunks[::-1], messages[::-1], strict=True):
            blocks = message.split([chunk.piece_bytes(self._pieces) for chunk in chunks], dim=-1)
            for chunk, block in zip(chunks, blocks, strict=True):
                whole = block if self._pieces == 1 else block.flatten()[: chunk.piece_bytes(1)]
                records[chunk.codec].append(whole)
        blocks = [*chain.from_iterable(records.values())]
        shape = *blocks[0].shape[:-1], sum(block.shape[-1] for block in blocks)
        return torch.cat(blocks, dim=-1, out=self.memory.empty(shape))


class GossipInParts:
    """Runs `QuantizedGossip`. Call `send` with each of `ranges`, and then `finish`.

    See `_Parts` for the arguments.
    """

    def __init__(
        self,
        bits: MessageBits,
        models: Models,
        ranges: Sequence[slice],
        comm: PeerComm,
        scratch: Tensor,
    ):
        self._average, self._models = QuantizedGossip(bits), models
        self._parts = _Parts(bits, models, ranges, 1, scratch)
        self._exchange = NeighbourExchange(comm, models.step, is_queued=len(ranges) > 1)
        self._sent: list[Tensor] = []
        self._in_flight: list[Receive] = []

    def send(self, place: slice) -> None:
        """Send the range `place` of the model to the neighbours."""
        message = self._parts.encode(place)
        into = [self._parts.memory.empty(message.shape) for _ in range(self._exchange.senders)]
        self._sent.append(message)
        self._in_flight.append(self._exchange.send(message, into))

    def finish(self) -> None:
        """Wait for all parts, and update the model unless the exchange has failed."""
        by_part = [receive() or [] for receive in self._in_flight]
        if self._exchange.confirm():
            sent = self._join(self._sent)
            received = [self._join(parts) for parts in zip(*by_part, strict=True)]
            self._average.apply(self._models, sent, self._exchange.mix_of(sent, received))

    def _join(self, parts: Sequence[Tensor]) -> Tensor:
        if len(parts) == 1:
            return parts[0]
        return marked_(self._parts.join(parts), has_marker(parts[-1], NOT_FINITE), NOT_FINITE)


class MeanInParts:
    """A quantized mean of all workers. Call `send` with each of `ranges`, and then `finish`.

    With an anchor, this is `QuantizedMean`. Without one, `models.x` is replaced by its mean. If a
    worker's tensor is not finite, all workers call `average_whole` instead, which leaves it out.
    See `_Parts` for the other arguments.
    """

    def __init__(
        self,
        bits: MessageBits,
        models: Models,
        ranges: Sequence[slice],
        comm: PeerComm,
        average_whole: Callable[[], None],
        scratch: Tensor | None = None,
    ):
        self._bits: MessageBits = bits
        self._models = models
        self._average_whole = average_whole
        self._parts = _Parts(bits, models, ranges, comm.n, scratch)
        self._exchange = DirectExchange(comm, len(ranges) > 1, self._parts.memory.empty)
        self._stages: list[Stages] = []

    def send(self, place: slice) -> None:
        """Start the first stage for the range `place`, and the second stage for the previous one.

        This order keeps the link busy while the worker waits for the previous part.
        """
        encoding, step = self._parts.encoding(place, "mean"), self._models.step
        reduce = partial(encoding.reduce, mean=ordered_mean)
        reduce = reduce if place.start else partial(keeping_marker, reduce)
        stages = mean_stages(encoding, [self._parts.encode(place)], self._exchange, reduce)
        self._stages.append(stages.send(step))
        if len(self._stages) > 1:
            self._stages[-2].advance().send(step)

    def finish(self) -> None:
        """Wait for all parts, and store the mean unless the exchange has failed."""
        models, whole = self._models, self._parts.whole
        self._stages[-1].advance().send(models.step)
        received = [stages() for stages in self._stages]
        self._stages.clear()
        if not self._exchange.confirm(models.step):
            models.errors.clear()
            return
        if has_marker(received[-1], NOT_FINITE).any():
            if self._parts.errors is not None:  # the simulator sends twice too
                self._count()
            models.errors.clear()
            with models.errors.paused():
                self._average_whole()
            return
        self._count()
        finish_mean(models.errors)
        message = self._parts.join(received)
        del received
        if count_pieces(self._exchange.n) > 1:
            means = whole.decode(message)
        else:
            means = whole.means(message, weighted_mean(models.comm, None, masks=False))
        if models.anchor.numel():
            add_to_anchor_(models, whole, means)
        else:
            whole.write(means, models.x)
            if self._parts.errors is not None:
                check_gradient(self._parts.errors, models.x)

    def _count(self) -> None:
        """Count the traffic as the simulator does. The parts have a little more padding."""
        models = self._models
        encoding = model_encoding(self._bits, models.shapes, True, models.x, self._exchange.n)
        for _ in range(1 if encoding.pieces is None else 2):
            self._exchange.count(encoding.message_shape[-1], models.step)
