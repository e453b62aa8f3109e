"""When the buckets of a message leave during the backward pass, for the simulated clock."""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from decentral.algorithms import Algorithm
from decentral.algorithms.early_sending import SendingPlan
from decentral.config.schema import Config
from decentral.core.comm import Averaging
from decentral.core.events import Event
from decentral.network.codecs.encoding import count_pieces
from decentral.training.model.gradient_buckets import merge_buckets, split_buckets

BACKWARD = 2 / 3  # the share of a batch's time that its backward pass takes


class EarlySending(NamedTuple):
    """The gradient buckets of a model.

    With k equal buckets, a backward pass of B seconds and a transfer of S seconds, a step waits for
    max(S / k, S - B (k - 1) / k) and one latency.

    Attributes:
        buckets: For the moment at which each bucket is ready, the share of the step that remains to
            be computed, and the share of the message in this and all later buckets.
        plan: Says which messages leave in these buckets.
        is_quantized: Whether the buckets are encoded. A global average then has direct messages.
    """

    buckets: Sequence[tuple[float, float]]
    plan: SendingPlan
    is_quantized: bool = False

    def applies_to(self, event: Event, are_distant: bool) -> bool:
        """Return whether the exchange `event` leaves in these buckets."""
        averaging = Averaging.EVERYONE if event.kind == "direct" else Averaging(event.kind)
        is_model = event.kind != ("everyone" if self.is_quantized else "direct")  # not buffers
        return is_model and self.plan.sends_early(event.step, averaging, are_distant)

    def has_two_stages(self, event: Event, workers: int) -> bool:
        """Return whether `event` is a mean that consists of a scatter and an all-gather."""
        return event.kind == "direct" and count_pieces(workers) > 1

    def in_two_stages(self, latency: np.ndarray) -> list[tuple[np.ndarray, float]]:
        """Return the schedule of a quantized mean, in the format of `buckets`.

        After scattering a bucket, a worker waits for the scatter of the previous bucket, and starts
        its all-gather. The schedule includes all these messages except the final all-gather.

        Args:
            latency: The latency of a message, as a fraction of each worker's step time, [n].
        """
        lefts, rests = zip(*self.buckets, strict=True)
        delayed = [np.full_like(latency, lefts[0])]
        for k in range(1, len(lefts)):
            left = delayed[-1] if k == 1 else np.minimum(delayed[-1], delayed[-2] - latency)
            delayed.append(left - (lefts[k - 1] - lefts[k]))
        shares = (rest + before - rests[-1] for before, rest in pairwise([1.0, *rests]))
        return [*zip(delayed, shares, strict=True)]


def backward_share(config: Config) -> float:
    """Return the share of a step that the backward pass of its last batch takes."""
    return BACKWARD / config.gradient.accumulate


def early_sending(
    config: Config, algorithm: Algorithm, tensor_bytes: Sequence[int]
) -> EarlySending | None:
    """Return how workers send parameters of these sizes, or None if they send after the step.

    A parameter's time in the backward pass is taken to be proportional to its size. An explicit
    `network.overlap` replaces this model.
    """
    sizes = [sum(tensor_bytes[bucket]) for bucket in split_buckets(tensor_bytes)]
    plan = SendingPlan(config, algorithm, len(sizes))
    if config.network.overlap is not None or not plan.may_send_early:
        return None
    if is_quantized := algorithm.quantized_bits is not None:
        sizes = [*map(sum, merge_buckets(sizes))]
    buckets = []
    total = unsent = sum(sizes)
    for index, size in enumerate(sizes):
        # Within a series of equal buckets, only the first or the last can determine the end.
        is_inner = 0 < index < len(sizes) - 1 and sizes[index - 1] == size == sizes[index + 1]
        if is_quantized or not is_inner:
            buckets.append((backward_share(config) * (unsent - size) / total, unsent / total))
        unsent -= size
    return EarlySending(buckets, plan, is_quantized)
