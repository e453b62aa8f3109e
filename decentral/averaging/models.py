"""Averages of the workers' models that can be applied immediately, or after further local steps.

With `bits`, a worker sends its quantized difference from the *anchor*, the model of the last global
average. All workers know the anchor, so any worker can decode any message:

    q_i = Q(x_i - anchor)
    with neighbours:    x_i <- x_i + sum_j W_ij q_j - q_i
    with everyone:      m = Q(mean_j q_j);   anchor <- anchor + m;   x_i <- anchor
    the same, later:    x_i <- x_i + m - q_i

Without `bits`, q_i is x_i itself, and m is the exact mean. The corrections W q - q and mean q - q
add up to zero over the workers. So the mean model always contains every local step, and an average
in flight can be dropped without losing any.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from decentral.averaging.encoded import Encoding, Part, Whole, encoding_for_mean, finite_mean
from decentral.network.checksums import is_equal
from decentral.network.comm import Averaging, Comm, Mix, all_finite, is_finite

if TYPE_CHECKING:
    from decentral.training.interfaces import Compressor
    from decentral.training.replica import Replica

# Maps the shapes of a model's tensors, and whether the codec is to be unbiased, to quantized parts.
Split = Callable[[tuple[torch.Size, ...], bool], Sequence[Part]]

MAX_MAGNITUDE = 1e15  # of a parameter; above it, the quantizer's norms may overflow
MEAN_PARTS = 8  # that `mean_model` sends at a time, to limit its memory
NAN_BYTE = 255  # a quantized message of these bytes decodes to NaN


class Average(ABC):
    """One kind of average. It has no state: `messages` holds what each stage has sent so far."""

    def stages(self, replica: "Replica") -> int:
        """Return the number of consecutive exchanges, 1 or 2."""
        return 1

    @abstractmethod
    def encode(self, replica: "Replica") -> Tensor:
        """Return the message of the first stage, which shares no memory with the model."""

    def start(self, replica: "Replica", messages: list[Tensor], step: int) -> Callable[[], Any]:
        """Start sending the last of `messages`, by default to the neighbours of `step`."""
        return replica.comm.start_gossip(messages[-1], step)

    def reduce(self, replica: "Replica", received: Any) -> Tensor:
        """Return the message of the second stage, given the result of the first."""
        raise NotImplementedError

    @abstractmethod
    def apply(self, replica: "Replica", sent: Tensor, received: Any) -> None:
        """Update the model, given the first stage's message and the last stage's result."""

    def run(self, replica: "Replica") -> None:
        """Run all stages now. If an exchange fails, the model stays unchanged."""
        if replica.comm.n == 1 or not replica.x.numel():
            return
        messages = [self.encode(replica)]
        received = self.start(replica, messages, replica.step)()
        if self.stages(replica) > 1:
            messages.append(self.reduce(replica, received))
            received = self.start(replica, messages, replica.step)()
        if replica.comm.failure is None:
            self.apply(replica, messages[0], received)


class Exact(Average):
    """An average of whole models without a codec."""

    def __init__(self, averaging: Averaging):
        self._averaging = averaging

    def encode(self, replica: "Replica") -> Tensor:
        return replica.x.clone()

    def start(self, replica: "Replica", messages: list[Tensor], step: int) -> Callable[[], Tensor]:
        return replica.start_exact(messages[0], self._averaging, step)

    def apply(self, replica: "Replica", sent: Tensor, received: Tensor) -> None:
        replica.x.copy_(_corrected(replica.x, sent, received, lambda: received))
        if self._averaging is Averaging.EVERYONE and replica.anchor is not None:
            replica.anchor.copy_(received)


class WireGossip(Average):
    """Gossip of whole models that are encoded with `wire`."""

    def __init__(self, wire: "Compressor"):
        self._wire = wire

    def encode(self, replica: "Replica") -> Tensor:
        return self._wire.encode(replica.x, replica.key()).clone()

    def apply(self, replica: "Replica", sent: Tensor, received: Mix) -> None:
        local, mixed = received(Whole(self._wire, replica.x, replica.key()).decode)
        replica.x.copy_(_corrected(replica.x, local, mixed, lambda: mixed))


class QuantizedGossip(Average):
    """Gossip of quantized differences from the anchor.

    The quantization error stays in the model and is sent later, so the codec must contract.
    """

    def __init__(self, split: Split):
        self._split = split

    def encode(self, replica: "Replica") -> Tensor:
        return _encode_difference(replica, Encoding(self._split(replica.shapes, False)))

    def apply(self, replica: "Replica", sent: Tensor, received: Mix) -> None:
        encoding = Encoding(self._split(replica.shapes, False))
        x = replica.x
        dtype = torch.promote_types(x.dtype, torch.float32)
        averages = encoding.mixed(lambda decode: received(lambda m: decode(m).to(dtype)))
        for part, (local, mixed) in zip(encoding.parts, averages, strict=True):
            model = partial(_plus_anchor, replica, encoding, part, mixed)
            part.write(_corrected(encoding.read(part, x), local, mixed, model), x)


class QuantizedMean(Average):
    """A global average of quantized differences from the anchor.

    If it `is_late`, each worker keeps its newer steps and its quantization error. Otherwise all
    workers adopt the new anchor, which discards that error, so the codec must be unbiased.
    """

    def __init__(self, split: Split, is_late: bool):
        self._split = split
        self._is_late = is_late

    def stages(self, replica: "Replica") -> int:
        return 1 if self._encoding(replica).pieces is None else 2

    def encode(self, replica: "Replica") -> Tensor:
        return _encode_difference(replica, self._encoding(replica, unbiased=not self._is_late))

    def start(self, replica: "Replica", messages: list[Tensor], step: int) -> Callable[[], Tensor]:
        if len(messages) == 1:
            return self._encoding(replica).start_mean(replica.comm, messages[0], step)
        return replica.comm.start_gather(messages[1], step)

    def reduce(self, replica: "Replica", received: Tensor) -> Tensor:
        return self._encoding(replica).reduce(received, partial(self._mean, replica))

    def apply(self, replica: "Replica", sent: Tensor, received: Tensor) -> None:
        encoding = self._encoding(replica)
        x, anchor = replica.x, replica.anchor
        assert anchor is not None, "quantized averages keep an anchor"
        means = encoding.means(received, partial(self._mean, replica))
        local = encoding.decode(sent)
        for part, mean in zip(encoding.parts, means, strict=True):
            part.write(_plus_anchor(replica, encoding, part, mean), anchor)
            if self._is_late:
                model = partial(encoding.read, part, anchor)
                part.write(_corrected(encoding.read(part, x), next(local), mean, model), x)
        if not self._is_late:
            x.copy_(anchor)

    def mean_model(self, replica: "Replica", step: int) -> Tensor:
        """Return anchor + m as a new tensor, [D] or [1, D], without counting the traffic."""
        comm, anchor = replica.comm, replica.common_anchor(step)
        model = (anchor if anchor.dim() == 1 else anchor[:1]).clone()
        parts, mean = self._split(replica.shapes, True), partial(self._mean, replica)
        is_sound = _is_sound(replica.x)
        with comm.uncounted():
            for first in range(0, len(parts), MEAN_PARTS):
                encoding = encoding_for_mean(parts[first : first + MEAN_PARTS], comm.n)
                message = _encode_difference(replica, encoding, is_sound)
                received = encoding.start_mean(comm, message, step)()
                if encoding.pieces is not None:
                    received = comm.start_gather(encoding.reduce(received, mean), step)()
                for part, m in zip(encoding.parts, encoding.means(received, mean), strict=True):
                    part.write(encoding.read(part, model) + m, model)
        return model

    def _encoding(self, replica: "Replica", unbiased: bool = True) -> Encoding:
        return encoding_for_mean(self._split(replica.shapes, unbiased), replica.comm.n)

    @staticmethod
    def _mean(replica: "Replica", values: Tensor) -> Tensor:
        """Return the weighted mean of the finite ones among all workers' `values`, [..., n, M]."""
        if replica.weighting is None:
            return finite_mean(replica.comm, values)
        weights = values.new_tensor(replica.weighting.member_weights).unsqueeze(-1)
        mean = finite_mean(replica.comm, values * weights)
        finite = is_finite(values).unsqueeze(-1)
        return mean if finite.all() else mean * finite.sum(-2) / (weights * finite).sum(-2)


def make_equal_(v: Tensor, comm: Comm, step: int) -> Tensor:
    """Replace `v`, [..., D], by its mean over all workers unless it is equal on all. Return `v`.

    Workers first compare a checksum, so equal tensors are not sent. The traffic is not counted.
    """
    if not is_equal(v, comm, step):
        v.copy_(comm.mean(v, step, counted=False))
    return v


def _is_sound(x: Tensor) -> Tensor:
    """Return whether each worker's model is finite and small enough to quantize, bool [...]."""
    return torch.maximum(x.amax(dim=-1), -x.amin(dim=-1)).double() < MAX_MAGNITUDE


def _encode_difference(
    replica: "Replica", encoding: Encoding, is_sound: Tensor | None = None
) -> Tensor:
    """Encode x - anchor. Unless x `_is_sound`, every piece of the message is NaN."""
    x, anchor = replica.x, replica.common_anchor()
    differences = (encoding.read(part, x) - encoding.read(part, anchor) for part in encoding.parts)
    message = encoding.encode_parts(differences)
    is_sound = _is_sound(x) if is_sound is None else is_sound
    rows = message.view(*x.shape[:-1], -1)
    rows.bitwise_or_((~is_sound).to(torch.uint8).unsqueeze(-1) * NAN_BYTE)
    return message


def _plus_anchor(replica: "Replica", encoding: Encoding, part: Part, values: Tensor) -> Tensor:
    """Return the model that the decoded difference `values` of `part` stands for."""
    assert replica.anchor is not None, "quantized averages keep an anchor"
    return encoding.read(part, replica.anchor) + values


def _corrected(x: Tensor, sent: Tensor, average: Tensor, model: Callable[[], Tensor]) -> Tensor:
    """Return x - sent + average, or `model()` for a worker whose message `sent` is not finite."""
    corrected = (x.to(torch.promote_types(x.dtype, torch.float32)) - sent).add_(average)
    if all_finite(sent):
        return corrected
    return torch.where(is_finite(sent).unsqueeze(-1), corrected, model())
