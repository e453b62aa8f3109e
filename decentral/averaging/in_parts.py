"""Quantized averages whose messages leave in parts, during the backward pass.

A record of the codec does not depend on the rest of its message, so the results are those of
models.py and `QuantizedParallel`. Nothing is applied until all parts have arrived. Only the last
part can be a marker, because only then is it known whether the whole tensor is finite.
training/early_replica.py calls this module.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate, pairwise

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
from decentral.averaging.models import Models, correct_by_gossip_
from decentral.codecs.chunks import model_encoding
from decentral.codecs.encoding import Encoding, ordered_mean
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
        whole: The encoding of the concatenated parts.
    """

    def __init__(self, bits: Bits, models: Models, ranges: Sequence[slice], workers: int):
        self._x, self._anchor = models.x, models.anchor
        starts = [0, *accumulate(map(math.prod, models.shapes))]
        self.encodings: dict[int, Encoding] = {}
        for place in ranges:
            shapes = models.shapes[
                bisect_left(starts, place.start) : bisect_left(starts, place.stop)
            ]
            encoding = model_encoding(bits, shapes, workers > 1, self._x, workers, place.start)
            self.encodings[place.start] = encoding
        chunks = [chunk for each in self.encodings.values() for chunk in each.parts]
        self.whole = Encoding(chunks, self.encodings[0].pieces)

    def encode(self, place: slice) -> Tensor:
        """Return the message for the range `place`."""
        encoding = self.encodings[place.start]
        values = (encoding.read(chunk, self._x) for chunk in encoding.parts)
        if self._anchor.numel():
            pairs = zip(values, encoding.parts, strict=True)
            values = (each - encoding.read(chunk, self._anchor) for each, chunk in pairs)
        message = encoding.encode_parts(values)
        return message if place.start else marked_(message, is_unsound(self._x), NOT_FINITE)


class GossipInParts:
    """`QuantizedGossip`. Call `send` with each of `ranges` in order, and then `finish`."""

    def __init__(self, bits: Bits, models: Models, ranges: Sequence[slice], comm: PeerComm):
        self._models = models
        self._parts = parts = _Parts(bits, models, ranges, workers=1)
        sizes = (sum(c.piece_bytes(1) for c in each.parts) for each in parts.encodings.values())
        ends = [*accumulate(sizes)]
        places = [slice(start, stop) for start, stop in pairwise([0, *ends])]
        self._places = dict(zip(parts.encodings, places, strict=True))
        self._message = models.x.new_empty(ends[-1], dtype=torch.uint8)
        self._send, self._wait = comm.start_gossip_in_parts(self._message, models.step, places)

    def send(self, place: slice) -> None:
        """Send the range `place` of the model to the neighbours."""
        self._message[self._places[place.start]] = self._parts.encode(place)
        self._send(self._places[place.start])

    def finish(self) -> bool:
        """Wait for all parts, and update the model unless an exchange has failed. Return True."""
        received = self._wait()
        if self._models.comm.failure is None:
            correct_by_gossip_(self._models, self._parts.whole, received)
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

        So the link has a part to send while this worker waits for the previous part.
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
        if not models.anchor.numel():
            whole.write(self._means(received), models.x)
            return True
        for chunk, mean in zip(whole.parts, self._means(received), strict=True):
            chunk.write(whole.read(chunk, models.anchor) + mean, models.anchor)
        models.x.copy_(models.anchor)
        return True

    def _means(self, received: Sequence[Tensor]) -> Iterator[Tensor]:
        """Yield the mean of each chunk, given the last stage's messages of each part."""
        mean = weighted_mean(self._comm, None, masks=False)
        for encoding, messages in zip(self._parts.encodings.values(), received, strict=True):
            yield from encoding.means(messages, mean)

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
