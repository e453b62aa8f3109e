"""Quantized averages whose messages leave in parts, during the backward pass.

A record of the codec does not depend on the rest of its message, so the parts are joined into the
messages of models.py and `QuantizedParallel`. Nothing is applied until all parts have arrived. Only
the last part can be a marker, because only then is it known whether the whole tensor is finite.
training/early_replica.py calls this module.
"""

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, chain, pairwise

import torch
from torch import Tensor

from decentral.averaging.encoded import (
    NOT_FINITE,
    Stages,
    has_marker,
    is_unsound,
    marked_,
    mean_stages,
    weighted_mean,
)
from decentral.averaging.models import Models, QuantizedGossip
from decentral.codecs.chunks import Chunk, model_encoding, split_model
from decentral.codecs.encoding import Encoding, count_pieces, ordered_mean
from decentral.codecs.quantization import Bits
from decentral.network.peer import PeerComm


class _Parts:
    """Encodes `x`, or its difference from `anchor`, one part at a time.

    Args:
        bits: Bits for each number.
        models: The tensors. `models.x` may be a gradient, and `models.anchor` may be empty.
        ranges: The ranges of `models.x` that form the parts, from its end to its beginning.
        workers: The number of workers of a mean, or 1 for gossip, whose codec must contract.

    Attributes:
        encodings: The encoding of each part, by the start of its range.
        whole: The encoding of the messages that `join` returns.
    """

    def __init__(self, bits: Bits, models: Models, ranges: Sequence[slice], workers: int):
        x, unbiased = models.x, workers > 1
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

    def encode(self, place: slice) -> Tensor:
        """Return the message for the range `place`."""
        encoding = self.encodings[place.start]
        values = (encoding.read(chunk, self._x) for chunk in encoding.parts)
        if self._anchor.numel():
            pairs = zip(values, encoding.parts, strict=True)
            values = (each - encoding.read(chunk, self._anchor) for each, chunk in pairs)
        message = encoding.encode_parts(values)
        return message if place.start else marked_(message, is_unsound(self._x), NOT_FINITE)

    def join(self, messages: Sequence[Tensor]) -> Tensor:
        """Combine the `messages` of all parts into one message, which is faster to decode.

        The result has its records grouped by codec, and is not cut into pieces.
        """
        records = defaultdict(list)
        for chunks, message in zip(self._chunks[::-1], messages[::-1], strict=True):
            blocks = message.split([chunk.piece_bytes(self._pieces) for chunk in chunks], dim=-1)
            for chunk, block in zip(chunks, blocks, strict=True):
                whole = block if self._pieces == 1 else block.flatten()[: chunk.piece_bytes(1)]
                records[chunk.codec].append(whole)
        return torch.cat([*chain.from_iterable(records.values())], dim=-1)


class GossipInParts:
    """Runs `QuantizedGossip` in parts. Call `send` with each of `ranges`, and then `finish`."""

    def __init__(self, bits: Bits, models: Models, ranges: Sequence[slice], comm: PeerComm):
        self._average, self._models = QuantizedGossip(bits), models
        self._parts = parts = _Parts(bits, models, ranges, workers=1)
        sizes = [sum(c.piece_bytes(1) for c in each.parts) for each in parts.encodings.values()]
        places = [slice(start, stop) for start, stop in pairwise([0, *accumulate(sizes)])]
        self._places = dict(zip(parts.encodings, places, strict=True))
        self._message = models.x.new_empty(sum(sizes), dtype=torch.uint8)

        def join(message: Tensor) -> Tensor:
            whole = parts.join(message.split(sizes))
            return marked_(whole, has_marker(message, NOT_FINITE), NOT_FINITE)

        arguments = self._message, models.step, places, join
        self._send, self._wait = comm.start_gossip_in_parts(*arguments)

    def send(self, place: slice) -> None:
        """Send the range `place` of the model to the neighbours."""
        self._message[self._places[place.start]] = self._parts.encode(place)
        self._send(self._places[place.start])

    def finish(self) -> bool:
        """Wait for all parts, and update the model unless an exchange has failed.

        Returns:
            Always True. Unlike a mean, gossip never has to be repeated with whole messages.
        """
        received = self._wait()
        if self._models.comm.failure is None:
            self._average.apply(self._models, self._message, received)
        return True


class MeanInParts:
    """A quantized mean of all workers. Call `send` with each of `ranges`, and then `finish`.

    With an anchor, this is `QuantizedMean`. Without one, `models.x` is replaced by its mean.
    """

    def __init__(self, bits: Bits, models: Models, ranges: Sequence[slice], comm: PeerComm):
        self._bits: Bits = bits
        self._models, self._comm = models, comm
        self._parts = _Parts(bits, models, ranges, comm.n)
        self._stages: list[Stages] = []

    def send(self, place: slice) -> None:
        """Start the first stage for the range `place`, and the second stage for the previous one.

        This order keeps the link busy while the worker waits for the previous part.
        """
        encoding, step = self._parts.encodings[place.start], self._models.step
        reduce = partial(encoding.reduce, mean=ordered_mean)
        reduce = reduce if place.start else partial(_keeping_marker, reduce)
        stages = mean_stages(encoding, [self._parts.encode(place)], self._comm, reduce)
        with self._comm.in_parts():
            self._stages.append(stages.send(step))
            if len(self._stages) > 1:
                self._stages[-2].advance().send(step)

    def finish(self) -> bool:
        """Wait for all parts, and store the mean unless an exchange has failed.

        Returns:
            False if a worker's tensor is not finite. Nothing has changed then, and all workers must
            repeat the average with whole messages.
        """
        comm, models, whole = self._comm, self._models, self._parts.whole
        with comm.in_parts():
            self._stages[-1].advance().send(models.step)
        received = [stages() for stages in self._stages]
        self._stages.clear()
        if not comm.is_confirmed(models.step, "everyone"):
            return True
        if has_marker(received[-1], NOT_FINITE).any():
            return False
        self._count()
        message = self._parts.join(received)
        del received
        if count_pieces(comm.n) > 1:
            means = whole.decode(message)
        else:
            means = whole.means(message, weighted_mean(comm, None, masks=False))
        if not models.anchor.numel():
            whole.write(means, models.x)
            return True
        for chunk, mean in zip(whole.parts, means, strict=True):
            chunk.write(whole.read(chunk, models.anchor) + mean, models.anchor)
        models.x.copy_(models.anchor)
        return True

    def _count(self) -> None:
        """Count the traffic as the simulator does. The parts have a little more padding."""
        models = self._models
        encoding = model_encoding(self._bits, models.shapes, True, models.x, self._comm.n)
        size = sum(chunk.piece_bytes(encoding.pieces or 1) for chunk in encoding.parts)
        for _ in range(1 if encoding.pieces is None else 2):
            self._comm.count_direct(size, models.step)


def _keeping_marker(reduce: Callable[[Tensor], Tensor], received: Tensor) -> Tensor:
    """Return `reduce(received)`, or the marker NOT_FINITE if any of `received` is that marker."""
    return marked_(reduce(received), has_marker(received, NOT_FINITE).any(), NOT_FINITE)
