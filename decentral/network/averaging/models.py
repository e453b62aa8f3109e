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

A worker whose weights a script has replaced sends a marker as q_i = 0, and ignores corrections. All
workers see the marker in the next global average, and take an exact one instead, as the new anchor.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from operator import itemgetter

import torch
from torch import Tensor

from decentral.core.averaging.models import ModelAverage, Models, Stages
from decentral.core.comm import Averaging, Mix, identity, is_finite, nbytes
from decentral.network.averaging.encoded import (
    NOT_FINITE,
    REPLACED,
    finite_means,
    has_marker,
    is_unsound,
    marked_,
    mean_stages,
    means_with_feedback,
    weighted_mean,
)
from decentral.network.averaging.error_feedback import feeding, finish_mean
from decentral.network.codecs.chunks import model_encoding, split_model
from decentral.network.codecs.encoding import Compressor, Encoding, Whole, encoding_for_mean
from decentral.network.codecs.quantization import MessageBits, has_feedback
from decentral.network.gossip import block_size

MEAN_PARTS = 8  # that `mean_model` sends at a time, to limit its memory
MAX_WHOLE_BYTES = 2**23  # gossip averages models up to this size in one piece, which is faster


@dataclass
class Exact(ModelAverage):
    """A mean of whole models without a codec, within a group or with everyone."""

    averaging: Averaging

    def encode(self, models: Models) -> Tensor:
        return _encode_whole(models)

    def exchange(self, models: Models, messages: list[Tensor]) -> Stages:
        return Stages(
            messages, lambda sent, step: models.start_exact(sent[0], self.averaging, step)
        )

    def apply(self, models: Models, sent: Tensor, received: Tensor) -> None:
        _correct_whole(models, sent, received)
        if self.averaging is Averaging.EVERYONE and models.anchor.numel():
            models.anchor.copy_(received)


class ExactGossip(ModelAverage):
    """Gossip of whole models without a codec. A real worker averages them one block at a time."""

    def encode(self, models: Models) -> Tensor:
        return _encode_whole(models)

    def apply(self, models: Models, sent: Tensor, received: Mix) -> None:
        x = models.x
        # The simulator averages whole models, because a block of its columns is not contiguous.
        if x.dim() == 1 and nbytes(x) > MAX_WHOLE_BYTES:
            dtype = torch.promote_types(x.dtype, torch.float32)
            sums = received(lambda m: m.sum(dim=-1, keepdim=True, dtype=dtype), False)
            masks, is_replaced = _any(~torch.cat(sums).isfinite(), models.is_replaced)
            # One value that is not finite selects the masked average for the whole model.
            if not (masks or is_replaced):
                for block in _blocks(x):
                    _correct_(x[block], *received(itemgetter(block), False))
                return
        _correct_whole(models, sent, received(identity)[1])


@dataclass
class WireGossip(ModelAverage):
    """Gossip of whole models that are encoded with `wire`."""

    wire: Compressor

    def encode(self, models: Models) -> Tensor:
        models.is_replaced.zero_()
        return Whole(self.wire, models.x, models.key()).encode(models.x).clone()

    def apply(self, models: Models, sent: Tensor, received: Mix) -> None:
        _correct_whole(models, *received(Whole(self.wire, models.x).decode))


@dataclass
class QuantizedGossip(ModelAverage):
    """Gossip of quantized differences from the anchor.

    The quantization error stays in the model and is sent later, so the codec must contract.
    """

    bits: MessageBits

    def encode(self, models: Models) -> Tensor:
        return _encode_difference(models, model_encoding(self.bits, models.shapes, False, models.x))

    def apply(self, models: Models, sent: Tensor, received: Mix) -> None:
        encoding, x = model_encoding(self.bits, models.shapes, False, models.x), models.x
        dtype = torch.promote_types(x.dtype, torch.float32)
        markers = received(lambda m: has_marker(m, NOT_FINITE).unsqueeze(-1).to(dtype), False)
        masks, is_replaced = _any(torch.cat(markers), models.is_replaced)
        if is_replaced:
            return
        for part, decode in zip(encoding.parts, encoding.decoders(), strict=True):
            local, mixed = received(lambda m, decode=decode: decode(m).to(dtype), masks)
            model = encoding.read(part, models.anchor) + mixed if masks else None
            part.write(_corrected(encoding.read(part, x), local, mixed, model), x)


@dataclass
class QuantizedMean(ModelAverage):
    """A global average of quantized differences from the anchor.

    If it `is_late`, each worker keeps its newer steps and its quantization error. Otherwise all
    workers adopt the new anchor. The errors are then discarded, or with 2 bits fed back in
    part, so the codec must be unbiased.
    """

    bits: MessageBits
    is_late: bool

    def run(self, models: Models) -> None:
        comm, anchor = models.comm, models.anchor
        if has_feedback(self.bits) and not self.is_late and comm.n > 1 and anchor.numel():
            encoding = self._encoding(models)
            encode = partial(_encode_difference, models)
            means = means_with_feedback(
                encoding, encode, comm, models.step, models.errors, models.weights
            )
            if means is not None:
                add_to_anchor_(models, encoding, means)
                return
        super().run(models)

    def encode(self, models: Models) -> Tensor:
        return _encode_difference(models, self._encoding(models, unbiased=not self.is_late))

    def exchange(self, models: Models, messages: list[Tensor]) -> Stages:
        return mean_stages(
            self._encoding(models), messages, models.comm, partial(self._reduce, models)
        )

    def _reduce(self, models: Models, received: Tensor) -> Tensor:
        masks, is_exact = _any(has_marker(received, NOT_FINITE), has_marker(received, REPLACED))
        mean = weighted_mean(models.comm, models.weights, masks)
        if self.is_late and has_feedback(self.bits) and not (masks or is_exact):
            message = feeding(models.errors, self._encoding(models), "mean").reduce(received, mean)
            finish_mean(models.errors)
            return message
        models.errors.clear()
        if is_exact:
            return torch.full_like(received[..., 0, :], REPLACED)
        return self._encoding(models).reduce(received, mean)

    def apply(self, models: Models, sent: Tensor, received: Tensor) -> None:
        encoding, x, anchor = self._encoding(models), models.x, models.anchor
        not_finite = has_marker(sent if encoding.pieces else received, NOT_FINITE)
        masks, is_exact, is_replaced = _any(
            not_finite, has_marker(received, REPLACED), models.is_replaced
        )
        if is_exact:
            x.copy_(anchor.copy_(models.start_exact(x, Averaging.EVERYONE, models.step)()))
            models.is_replaced.zero_()
            return
        means = encoding.means(received, weighted_mean(models.comm, models.weights, masks))
        local = encoding.decode(sent)
        for part, mean in zip(encoding.parts, means, strict=True):
            part.write(encoding.read(part, anchor) + mean, anchor)
            if self.is_late and not is_replaced:
                model = encoding.read(part, anchor) if masks else None
                part.write(_corrected(encoding.read(part, x), next(local), mean, model), x)
        if not self.is_late:
            x.copy_(anchor)

    def _encoding(self, models: Models, unbiased: bool = True) -> Encoding:
        return model_encoding(self.bits, models.shapes, unbiased, models.x, models.comm.n)


def add_to_anchor_(models: Models, encoding: Encoding, means: Iterable[Tensor]) -> None:
    """Add the decoded mean of each part to the anchor, and make that the model."""
    for part, mean in zip(encoding.parts, means, strict=True):
        part.write(encoding.read(part, models.anchor) + mean, models.anchor)
    models.x.copy_(models.anchor)


def mean_model(models: Models, bits: MessageBits, step: int) -> Tensor:
    """Return anchor + m as a new tensor, [D] or [1, D], without counting the traffic."""
    comm, anchor, unsound = models.comm, models.anchor, is_unsound(models.x)
    model = (anchor if anchor.dim() == 1 else anchor[:1]).clone()
    parts = split_model(bits, models.shapes, True)
    with comm.uncounted():
        for first in range(0, len(parts), MEAN_PARTS):
            encoding = encoding_for_mean(parts[first : first + MEAN_PARTS], comm.n)
            message = _encode_difference(models, encoding, unsound)
            means = finite_means(encoding, message, comm, step, models.weights)
            for part, m in zip(encoding.parts, means, strict=True):
                part.write(encoding.read(part, model) + m, model)
    return model


def _encode_whole(models: Models) -> Tensor:
    """Return a copy of x to send."""
    if not models.anchor.numel():  # only a message in flight can be outdated
        models.is_replaced.zero_()
    return models.x.clone()


def _encode_difference(models: Models, encoding: Encoding, unsound: Tensor | None = None) -> Tensor:
    """Encode x - anchor, or a marker."""
    x, anchor = models.x, models.anchor
    differences = (encoding.read(part, x) - encoding.read(part, anchor) for part in encoding.parts)
    message = marked_(encoding.encode_parts(differences), models.is_replaced, REPLACED)
    return marked_(message, is_unsound(x) if unsound is None else unsound, NOT_FINITE)


def _correct_whole(models: Models, sent: Tensor, average: Tensor) -> None:
    """Add the effect of an average of whole models to x."""
    masks, is_replaced = _any(~is_finite(sent), models.is_replaced)
    if is_replaced:
        return
    if masks:
        models.x.copy_(_corrected(models.x, sent, average, average))
    else:
        _correct_(models.x, sent, average)


def _correct_(x: Tensor, sent: Tensor, average: Tensor) -> None:
    """Replace `x` by x - sent + average, without a temporary tensor as large as a model."""
    if x.dtype == torch.promote_types(x.dtype, torch.float32):
        x.sub_(sent).add_(average)
        return
    for block in _blocks(x):  # in float32, so that the result is rounded only once
        x[..., block] = _corrected(x[..., block], sent[..., block], average[..., block], None)


def _blocks(x: Tensor) -> list[slice]:
    """Cut the last axis of `x` into blocks to average one at a time."""
    size = block_size(x)
    return [slice(start, start + size) for start in range(0, x.shape[-1], size)]


def _any(*flags: Tensor) -> list[bool]:
    """Return whether each tensor has a true element, after a single wait for the GPU."""
    return torch.stack([flag.any() for flag in flags]).tolist()


def _corrected(x: Tensor, sent: Tensor, average: Tensor, model: Tensor | None) -> Tensor:
    """Return x - sent + average, or `model`, if given, where a worker's `sent` is not finite."""
    corrected = (x.to(torch.promote_types(x.dtype, torch.float32)) - sent).add_(average)
    return corrected if model is None else torch.where(is_finite(sent)[..., None], corrected, model)
