"""Averages encoded tensors, over all workers or with neighbours.

A worker that cannot contribute sends a *marker*: a quantized message whose bytes are all equal.
Receivers check that once for a message, instead of waiting for the GPU after each decoded part.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Protocol

import torch
from torch import Tensor

from decentral.core.averaging.codec_state import CodecState
from decentral.core.averaging.models import Stages
from decentral.core.comm import Comm, Pending, is_finite
from decentral.errors import PeerError
from decentral.network.averaging.error_feedback import feeding, finish_mean
from decentral.network.codecs.encoding import (
    Codec,
    Compressor,
    Encoding,
    Mean,
    Whole,
    encoding_for_mean,
    ordered_mean,
)

MAX_MAGNITUDE = 1e15  # of a value; above it, the quantizer's norms may overflow
NOT_FINITE = 255  # the marker that decodes to NaN
REPLACED = 1  # decodes to almost 0: the sender's weights no longer belong to the anchor


class Exchanges(Protocol):
    """The part of `Comm` that a mean over all workers requires."""

    n: int

    @property
    def failure(self) -> PeerError | None:
        """The error of a failed exchange, or None."""
        ...

    def start_scatter(self, messages: Tensor, step: int) -> Pending:
        """Start sending message j to worker j. The result holds one message from each worker."""
        ...

    def start_gather(self, message: Tensor, step: int) -> Pending:
        """Start an all-gather of `message`. The result holds the message of every worker."""
        ...


def mean_stages(
    encoding: Encoding, messages: list[Tensor], comm: Exchanges, reduce: Callable[[Tensor], Tensor]
) -> Stages:
    """Return the stages of a mean: a scatter and `reduce` if there are pieces, then a gather."""

    def start(messages: list[Tensor], step: int) -> Pending:
        scatters = encoding.pieces is not None and len(messages) == 1
        return (comm.start_scatter if scatters else comm.start_gather)(messages[-1], step)

    return Stages(messages, start, None if encoding.pieces is None else reduce)


def average_in_stages(
    flat: Tensor, parts: Sequence[Codec], comm: Exchanges, errors: CodecState | None = None
) -> Iterator[None]:
    """Replace the `parts` of `flat`, [..., D], by their encoded mean, unless an exchange fails.

    This generator yields after it has started each stage, so that the caller can compute.
    """
    encoding = first = second = encoding_for_mean(parts, comm.n)
    if errors is not None:
        first, second = feeding(errors, encoding, "own"), feeding(errors, encoding, "mean")
    reduce = partial(second.reduce, mean=ordered_mean)
    stages = mean_stages(encoding, [first.encode(flat)], comm, reduce).send(0)
    yield
    stages.advance().send(0)
    yield
    received = stages()
    if comm.failure is None:
        encoding.write(encoding.means(received, ordered_mean), flat)


def finite_means(
    encoding: Encoding, message: Tensor, comm: Comm, step: int, weights: Tensor | None = None
) -> Iterator[Tensor]:
    """Average the workers' `message`s that are not marked. Yield the mean of each part."""

    def mean(received: Tensor) -> Mean:
        return weighted_mean(comm, weights, bool(has_marker(received, NOT_FINITE).any()))

    received = mean_stages(encoding, [message], comm, lambda r: encoding.reduce(r, mean(r))).run(
        step
    )
    return encoding.means(received, ordered_mean if encoding.pieces else mean(received))


def means_with_feedback(
    encoding: Encoding,
    encode: Callable[[Encoding], Tensor],
    comm: Comm,
    step: int,
    errors: CodecState,
    weights: Tensor | None = None,
) -> Iterator[Tensor] | None:
    """Average the messages that `encode` returns, with error feedback. Yield each part's mean.

    If a worker sends a marker, or the exchange fails, all drop their `errors` and return None.
    The caller then takes the mean without error feedback, as it does while `errors` are paused.
    """
    if errors.is_paused:
        return None
    mean = weighted_mean(comm, weights, masks=False)
    reduce = partial(keeping_marker, partial(feeding(errors, encoding, "mean").reduce, mean=mean))
    message = encode(feeding(errors, encoding, "own"))
    received = mean_stages(encoding, [message], comm, reduce).run(step)
    if comm.failure is not None or _any_marker(received):
        errors.clear()
        return None
    finish_mean(errors)
    return encoding.means(received, mean)


def keeping_marker(reduce: Callable[[Tensor], Tensor], received: Tensor) -> Tensor:
    """Return `reduce(received)`, or the marker NOT_FINITE if any of `received` is a marker."""
    return marked_(reduce(received), _any_marker(received), NOT_FINITE)


def _any_marker(messages: Tensor) -> Tensor:
    return (has_marker(messages, NOT_FINITE) | has_marker(messages, REPLACED)).any()


def weighted_mean(comm: Comm, weights: Tensor | None, masks: bool) -> Mean:
    """Return a mean with `weights`, [n, 1]. If it `masks`, it leaves out non-finite workers."""

    def mean(values: Tensor) -> Tensor:
        result = (comm.mean_of if masks else ordered_mean)(
            values if weights is None else values * weights
        )
        if weights is None or not masks:
            return result
        finite = is_finite(values).unsqueeze(-1)
        return result * finite.sum(-2) / (weights * finite).sum(-2)

    return mean


def is_unsound(x: Tensor) -> Tensor:
    """Return whether each worker's `x` is not finite, or too large to quantize, bool [...]."""
    return ~(torch.maximum(x.amax(dim=-1), -x.amin(dim=-1)).double() < MAX_MAGNITUDE)


def marked_(message: Tensor, workers: Tensor, marker: int) -> Tensor:
    """Overwrite the messages of `workers`, bool [...], with `marker`, and return `message`."""
    chosen = workers.to(torch.uint8).unsqueeze(-1)
    message.view(*workers.shape, -1).bitwise_and_(chosen - 1).bitwise_or_(chosen * marker)
    return message


def has_marker(messages: Tensor, marker: int) -> Tensor:
    """Return which `messages`, [..., B], have been overwritten with `marker`.

    The last three bytes suffice, because an ordinary message ends with a finite scale.
    """
    return (messages[..., -3:] == marker).all(dim=-1)


def start_change(comm: Comm, v: Tensor, step: int, codec: Compressor, key: Tensor) -> Pending:
    """Start gossiping `v` with `codec`. The result is sum_j W(step)_ij (Q(v_j) - Q(v_i))."""
    whole = Whole(codec, v, key)
    wait = comm.start_gossip(whole.encode(v), step)

    def finish() -> Tensor:
        local, mixed = wait()(whole.decode)
        return mixed - local

    return finish
