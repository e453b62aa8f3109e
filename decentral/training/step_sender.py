"""Starts the average of a cluster worker's step, as early and in as little memory as possible.

x <- W (x - gamma g) holds for each coordinate. So a part of x can take its step and leave as soon
as its gradient is final, and the average can then use that part of the gradient's memory. A whole
message is the case with one part. algorithms/early_sending.py decides which runs send in several.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import cast

from torch import Tensor

from decentral.core.averaging.models import ModelAverage, PendingAverage
from decentral.core.comm import Averaging
from decentral.core.replica import Replica
from decentral.network.averaging.in_parts import GossipInParts, MeanInParts
from decentral.network.averaging.models import QuantizedGossip, QuantizedMean
from decentral.network.codecs.quantization import MessageBits
from decentral.network.collectives import MeanExchange
from decentral.network.gossip import InPlaceGossip
from decentral.network.peer import PeerComm
from decentral.network.stream_gossip import StreamGossip
from decentral.training.model.gradient_buckets import merge_buckets
from decentral.training.model.module_gradient import ModuleGradient
from decentral.training.range_step import RangeStep
from decentral.training.worker_optimizer import WorkerOptimizer


class StepSender:
    """Computes the gradient of a step, and starts the step's `PendingAverage`.

    Args:
        gradient: The worker's gradient.
        sends_early: `SendingPlan.sends_early`, which says when a message leaves in parts.
        sends_models: Whether the replica may call `pending_average`.
        bits: The bits to which the method quantizes its messages, or None.
    """

    def __init__(
        self,
        gradient: ModuleGradient,
        sends_early: Callable[[int, Averaging, bool], bool],
        sends_models: bool,
        bits: MessageBits | None,
    ):
        self._gradient = gradient
        self._sends_early = sends_early
        self.sends_models = sends_models
        self._bits: MessageBits | None = bits
        self._steps = 0  # that have sent the model

    def pending_average(self, replica: Replica, encoded: ModelAverage | None) -> PendingAverage:
        """Return this step's average of x, which overwrites the gradient. Nothing is sent yet.

        Args:
            replica: The replica, whose workers have equal weights and average in this step.
            encoded: The quantized average to take, or None for an exact one.
        """
        average = self._average_of_model(replica, encoded)
        self._steps += 1

        def finish() -> None:
            average.finish()
            if replica.comm.failure is not None:  # abandoned messages may still write into it
                self._gradient.free()

        return average._replace(finish=finish)

    def step_in_parts(self, replica: Replica, average: PendingAverage) -> None:
        """Take a local step, and send each part of the new x as soon as it has stepped."""
        optimizer = cast(WorkerOptimizer, replica.local_optimizer)
        step = RangeStep(optimizer.optimizer, replica.x, self._gradient.value, self._steps == 1)
        with self._sending(replica, average, partial(_step_range, optimizer, step)):
            replica.gradient()
        step.finish()

    def send_gradient(
        self, replica: Replica, average_whole_: Callable[[Tensor], None]
    ) -> Callable[[], object]:
        """Compute the gradient, and return a function that replaces it by the workers' mean.

        A gradient that cannot leave in parts is passed to `average_whole_`.
        """
        comm, bits, value = _comm_of(replica), self._bits, self._gradient.value
        parts = self._parts(replica, is_quantized=bits is not None)
        average_whole = partial(average_whole_, value)
        if len(parts) == 1:
            replica.gradient()
            return average_whole
        if bits is None:
            mean = MeanExchange(comm, value, replica.step)
            average = PendingAverage(parts, mean.send, partial(mean.finish, value))
        else:
            tensors = replica.models()._replace(x=value, anchor=value[:0])
            quantized = MeanInParts(bits, tensors, parts, comm, average_whole)
            average = PendingAverage(parts, quantized.send, quantized.finish)
        with self._sending(replica, average):
            replica.gradient()
        return average.finish

    def _average_of_model(self, replica: Replica, encoded: ModelAverage | None) -> PendingAverage:
        """Return the average of x that the schedule prescribes. Nothing is sent yet."""
        comm, x, step = _comm_of(replica), replica.x, replica.step
        parts = self._parts(replica, is_quantized=encoded is not None)
        if encoded is not None:
            return self._quantized_average(replica, encoded, parts)
        scratch = self._gradient.memory
        if replica.averaging is Averaging.NEIGHBOURS:
            has_window = comm.mixing.max_senders > 1 and comm.transport.connections == 1
            uses_nccl = not comm.transport.in_host_memory
            kind = StreamGossip if uses_nccl and has_window else InPlaceGossip
            gossip = kind(comm, x, step, len(parts) > 1, scratch[:-1])
            return PendingAverage(parts, gossip.send, partial(gossip.finish, x))
        group = comm.own_group if replica.averaging is Averaging.GROUP else None
        mean = MeanExchange(comm, x, step, group=group, scratch=scratch)
        return PendingAverage(parts, mean.send, partial(_finish_mean, replica, mean))

    def _quantized_average(
        self, replica: Replica, encoded: ModelAverage, parts: list[slice]
    ) -> PendingAverage:
        """Return the pending form of the quantized average `encoded`."""
        comm = _comm_of(replica)
        # This may average the anchors in a temporary tensor, so it precedes the allocation below.
        models = replica.models(encodes=True)
        scratch = self._gradient.memory
        if isinstance(encoded, QuantizedGossip):
            quantized = GossipInParts(encoded.bits, models, parts, comm, scratch)
        else:
            assert isinstance(encoded, QuantizedMean), "other averages do not use a sender"
            average_whole = partial(encoded.run, models)
            quantized = MeanInParts(encoded.bits, models, parts, comm, average_whole, scratch)
        return PendingAverage(parts, quantized.send, quantized.finish)

    def _parts(self, replica: Replica, is_quantized: bool) -> list[slice]:
        """Return the ranges in which this step's message leaves. All workers choose the same."""
        comm, ranges = _comm_of(replica), self._gradient.ranges
        is_distant = comm.transport.connections > 1
        if comm.n == 1 or not self._sends_early(replica.step, replica.averaging, is_distant):
            return [slice(0, len(replica.x))]
        if is_quantized:
            return [slice(each[-1].start, each[0].stop) for each in merge_buckets(ranges)]
        return ranges

    def _sending(
        self, replica: Replica, average: PendingAverage, step: Callable[[slice], None] | None = None
    ) -> AbstractContextManager[None]:
        """Return a context that takes `step` in each range with a final gradient, and sends it."""
        by_start = {part.start: part for part in average.parts}

        def on_range(place: slice) -> None:
            if step is not None:
                step(place)
            if place.start in by_start:
                average.send(by_start[place.start])

        waits = _comm_of(replica).transport.stopwatch
        return self._gradient.releasing(on_range, waits, changes_parameters=step is not None)


def _step_range(optimizer: WorkerOptimizer, step: RangeStep, place: slice) -> None:
    """Take `step` in the range `place`, whose gradient is final."""
    unused = optimizer.skipped_parameters()
    if unused is None:
        step(place)
    else:
        step.step_without(unused, optimizer.steps, place)


def _finish_mean(replica: Replica, exchange: MeanExchange) -> None:
    """Replace x by the workers' mean, which also gives the consensus distance for free."""
    if replica.averaging is Averaging.EVERYONE and replica.passes.measured.wants_distances:
        mean = exchange.finish()
        replica.record(replica.x, mean)
        replica.x.copy_(mean)
    else:
        exchange.finish(replica.x)


def _comm_of(replica: Replica) -> PeerComm:
    assert isinstance(replica.comm, PeerComm), "only on a cluster"
    return replica.comm
