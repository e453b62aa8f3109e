"""The replica of a cluster worker that sends during its backward pass.

x <- W (x - gamma g) holds for each coordinate, so a range of x can take its step and leave as soon
as its gradient is final. The average is applied only after all ranges have arrived, so a failed
peer or a value that is not finite has the same effect as with whole messages.
algorithms/early_sending.py decides which runs use this class.
"""

from collections.abc import Callable

from torch import Tensor

from decentral.averaging.in_parts import GossipInParts, MeanInParts
from decentral.averaging.models import ModelAverage, Models, QuantizedGossip, QuantizedMean
from decentral.codecs.quantization import Bits
from decentral.network.comm import Averaging, Finish, PendingMean
from decentral.network.peer import PeerComm
from decentral.training.gradient_buckets import merge_buckets
from decentral.training.module_gradient import ModuleGradient
from decentral.training.range_step import RangeStep
from decentral.training.synchronous import SynchronousReplica


class EarlyReplica(SynchronousReplica):
    """Starts the step's average in `local_step` or `mean_gradient`, one bucket at a time.

    Attributes:
        gradient_bits: The bits to which the rule quantizes the gradients that it averages, or None.
    """

    gradient_bits: Bits | None = None
    # The exchange that this step has started.
    _mix: Finish | None = None
    _mean: tuple[Tensor, PendingMean] | None = None
    _quantized: GossipInParts | MeanInParts | None = None

    def local_step(self, correction: Tensor | None = None) -> None:
        """Take a step of the local optimizer, and send x if `average` is going to need it."""
        assert correction is None, "only the plain step rule sends early"
        comm, gradient = self._early_comm(), self._gradient
        if comm is None or self.averaging in (Averaging.NOBODY, Averaging.GROUP):
            super().local_step()
            return
        average = self._averages.get(self.averaging)
        if isinstance(average, QuantizedGossip | QuantizedMean):
            kind = GossipInParts if isinstance(average, QuantizedGossip) else MeanInParts
            send = self._start_quantized(kind, average.bits, self.models(encodes=True), comm)
        elif self.averaging is Averaging.NEIGHBOURS:
            send, self._mix = comm.start_mix_in_parts(self.x, self.step, gradient.ranges)
        else:
            send = self._start_mean_in_parts(comm, self.x)
        step = RangeStep(self.optimizer, self.x, gradient.value)

        def step_and_send(place: slice) -> None:
            step(place)
            send(place)

        with gradient.releasing(step_and_send, comm.transport.stopwatch):
            self.gradient()
        step.finish()

    def mean_gradient(self, with_buffers: bool = False) -> Tensor:
        """Compute the mean gradient, which is all-reduced during the backward pass."""
        if (comm := self._early_comm()) is None:
            return super().mean_gradient(with_buffers)
        value = self._gradient.value
        if self.gradient_bits is None:
            send = self._start_mean_in_parts(comm, value)
        else:
            tensors = self.models()._replace(x=value, anchor=value[:0])
            send = self._start_quantized(MeanInParts, self.gradient_bits, tensors, comm)
        with self._gradient.releasing(send, comm.transport.stopwatch):
            return super().mean_gradient(with_buffers)

    @property
    def _gradient(self) -> ModuleGradient:
        assert isinstance(self.passes.gradient, ModuleGradient), "only on a cluster"
        return self.passes.gradient

    def _early_comm(self) -> PeerComm | None:
        """Return the connection if this step can send in parts. All its workers decide alike."""
        comm = self.comm
        assert isinstance(comm, PeerComm), "only on a cluster"
        needs_whole = self.passes.measured.wants_gradient_norm or len(self._gradient.ranges) < 2
        # Distant workers spread whole messages over several connections instead.
        return None if needs_whole or comm.n == 1 or comm.transport.connections > 1 else comm

    def _start_mean_in_parts(self, comm: PeerComm, v: Tensor) -> Callable[[slice], None]:
        """Prepare the global mean of `v`, and return the function that sends a range of it."""
        send, mean = comm.start_mean_in_parts(v, self.step)
        self._mean = v, mean
        return send

    def _start_quantized(
        self, kind: type[GossipInParts | MeanInParts], bits: Bits, models: Models, comm: PeerComm
    ) -> Callable[[slice], None]:
        """Prepare a quantized average, and return the function to call with each range."""
        ranges = [slice(b[-1].start, b[0].stop) for b in merge_buckets(self._gradient.ranges)]
        by_start = {place.start: place for place in ranges}
        self._quantized = average = kind(bits, models, ranges, comm)

        def send(place: slice) -> None:
            if place.start in by_start:
                average.send(by_start[place.start])

        return send

    def _finish_quantized(self) -> bool:
        """Finish the quantized average in flight. Return False if whole messages must be sent."""
        average, self._quantized = self._quantized, None
        return average is not None and average.finish()

    def _run_average(self, average: ModelAverage) -> None:
        if not self._finish_quantized():
            super()._run_average(average)

    def _average_gradient_(self, gradient: Tensor) -> None:
        if not self._finish_quantized():
            super()._average_gradient_(gradient)

    def _start_mix(self, v: Tensor, exact: bool = False) -> Finish:
        if self._mix is None or v is not self.x:
            return super()._start_mix(v, exact)
        mix, self._mix = self._mix, None
        return mix

    def _start_mean(
        self,
        v: Tensor,
        counted: bool = True,
        of_group: bool = False,
        include_idle: bool = False,
        step: int | None = None,
    ) -> PendingMean:
        if self._mean is None or v is not self._mean[0]:
            return super()._start_mean(v, counted, of_group, include_idle, step)
        (_, mean), self._mean = self._mean, None
        return mean
