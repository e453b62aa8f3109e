"""Averages the gradient buckets of one DDP: exactly within machines, and quantized between them.

For each bucket, the first process of a machine gets the exact sum of that machine. It averages this
with the other machines (averaging/encoded.py), and passes the result back.

The reducer uses no callbacks of futures, whose order may differ between processes. It starts every
message itself, on DDP's group, in an order that depends only on the buckets, as NCCL requires.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import get_total_norm

from decentral.core.averaging.codec_state import CodecState
from decentral.network.averaging.encoded import average_in_stages
from decentral.network.averaging.error_feedback import check_gradient, check_scale
from decentral.network.codecs.chunks import split_into_messages
from decentral.network.codecs.quantization import Bits, has_feedback
from decentral.training.model.flat_model import evenly_spaced
from decentral.wrapper.comm_hook.exact_parts import EarlierMeans, find_pruned, start_keeping_zeros
from decentral.wrapper.comm_hook.exchanges import LocalExchanges, MachineExchanges


class _Bucket(NamedTuple):
    """A DDP bucket that is being averaged. Its lists are filled on a machine's first process."""

    buffer: Tensor
    parameters: list[Tensor]
    means: list[Iterator[None]]  # an `average_in_stages` for each message
    corrections: list[Callable[[], Tensor]]  # restore the exact parts, after `means`
    future: Future[Tensor]


class Reducer:
    """The state of the communication hook. Call `connect` before `reduce`.

    Attributes:
        exchanges: Sends to the other machines. None if there are none, and on all processes of a
            machine except the first.
    """

    def __init__(self, ddp: DistributedDataParallel, bits: Bits):
        self.exchanges: MachineExchanges | None = None
        self._bits: Bits = bits
        self._group: Any = ddp.process_group
        self._local: LocalExchanges | None = None
        self._earlier_means: EarlierMeans | None = None
        self._bases: dict[Tensor, Tensor] = {}  # by parameter, during a backward pass
        self._parameters: list[Tensor] = [
            parameter
            for name, parameter in ddp.module.named_parameters()
            if parameter.requires_grad and name not in ddp.parameters_to_ignore
        ]
        self._pruned: set[Tensor] | None = None  # found in the first backward pass
        # By the ids of a bucket's parameters, because DDP builds its buckets twice.
        self._errors: dict[tuple[int, ...], CodecState] = {}
        self._sample: Tensor | None = None  # of the weights, in the last backward pass
        self._weight = 1.0  # of this machine, relative to the average machine
        self._machines = 1
        self._buckets: list[_Bucket] = []
        # On a GPU, waiting for a message blocks the current stream, so the hook has its own.
        self._streams: Any = torch.get_device_module(ddp.device)
        self._stream = self._streams.Stream(ddp.device)

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy and pickle as None. A copy of a DDP keeps a hook's state, but never calls it."""
        return type(None), ()

    def connect(self, ddp: DistributedDataParallel, machines: Sequence[Sequence[int]]) -> None:
        """Prepare the messages within and between `machines`, which lists their global ranks."""
        rank = dist.get_rank()
        local = next(ranks for ranks in machines if rank in ranks)
        self._machines = len(machines)
        self._local = LocalExchanges(self._group, local, ddp.device)
        if len(machines) > 1 and rank == local[0]:
            leaders = [ranks[0] for ranks in machines]
            self.exchanges = MachineExchanges(self._group, leaders, ddp.device)
            self._earlier_means = EarlierMeans(self._parameters, self.exchanges)
            self._weight = len(local) * len(machines) / self._group.size()

    def reduce(self, bucket: dist.GradBucket) -> Future[Tensor]:
        """Start averaging a DDP gradient bucket, and return a future for the mean.

        The call for the last bucket of a backward pass also finishes all pending averages.
        """
        assert self._local is not None, "compress_gradients has raised an error"
        buffer = bucket.buffer()
        if bucket.index() == 0:
            self._begin(buffer.device)
        future: Future[Tensor] = Future(devices=[] if buffer.is_cpu else [buffer.device])
        self._stream.wait_stream(self._streams.current_stream(buffer.device))
        with torch.no_grad(), self._streams.stream(self._stream):
            if self._machines == 1 or buffer.is_sparse:
                work: Any = dist.all_reduce(
                    buffer.div_(self._group.size()), group=self._group, async_op=True
                )
                future = work.get_future().then(lambda done: done.value()[0])
            else:
                self._buckets.append(_Bucket(buffer, bucket.parameters(), [], [], future))
                self._start(self._buckets[-1], self._local)
                # A bucket's second stage follows one bucket later, when its pieces have arrived.
                if len(self._buckets) > 1:
                    _advance(self._buckets[-2].means)
            if bucket.is_last():
                self._finish(self._local)
        return future

    @torch.no_grad()
    def _begin(self, device: torch.device) -> None:
        """Prepare for the buckets of a backward pass."""
        self._buckets.clear()  # of a backward pass that has ended with an error
        if self.exchanges is None or self._earlier_means is None:
            return
        if self._pruned is None:
            self._pruned = find_pruned(self._parameters, self.exchanges)
        self._bases = self._earlier_means.start_average(device)
        if has_feedback(self._bits) and self._earlier_means.has_new_gradients:
            self._drop_errors_if_discarded()

    def _drop_errors_if_discarded(self) -> None:
        """Drop the errors if the loop has neither stepped with the last mean nor added to it."""
        last, self._sample = self._sample, torch.cat([*map(evenly_spaced, self._parameters)])
        if last is not None:
            is_discarded = (last == self._sample).all()
            if self._bases:
                is_discarded &= get_total_norm(self._bases.values()) == 0
            for errors in self._errors.values():
                errors.clear_if(is_discarded)

    def _start(self, bucket: _Bucket, local: LocalExchanges) -> None:
        """Sum a gradient bucket within the machine, and start averaging it between machines."""
        buffer = bucket.buffer
        if self._machines < self._group.size():  # weight machines by their number of processes
            buffer.mul_(self._machines / self._group.size())
        local.sum_(buffer)
        if self.exchanges is None:
            return
        shapes = tuple(_real_shape(parameter) for parameter in bucket.parameters)
        if self._bases or self._pruned:
            gradients = buffer.split([math.prod(shape) for shape in shapes])
            for parameter, gradient in zip(bucket.parameters, gradients, strict=True):
                if self._pruned and parameter in self._pruned:
                    keep_zeros = start_keeping_zeros(parameter, gradient, self.exchanges)
                    bucket.corrections.append(keep_zeros)
                if parameter in self._bases:
                    gradient.sub_(self._bases[parameter], alpha=self._weight)
                    bucket.corrections.insert(0, partial(gradient.add_, self._bases[parameter]))
        # Several messages, so that one is on the link while the next is encoded or decoded.
        messages = split_into_messages(shapes, self._bits, buffer.is_cpu)
        errors = None
        if has_feedback(self._bits):
            errors = self._errors.setdefault(_ids(bucket), CodecState())
            check_scale(errors, buffer)
        for chunks in messages:
            bucket.means.append(average_in_stages(buffer, chunks, self.exchanges, errors))
        _advance(bucket.means)

    def _finish(self, local: LocalExchanges) -> None:
        """Complete the averages of all buckets, broadcast them locally, and resolve the futures."""
        buckets, self._buckets = self._buckets, []
        if buckets:
            _advance(buckets[-1].means)
        for bucket in buckets:
            buffer, _, means, corrections, future = bucket
            _advance(means)
            if (errors := self._errors.get(_ids(bucket))) is not None:
                check_gradient(errors, buffer)
            for correct in corrections:
                correct()
            local.broadcast_(buffer)
            future.set_result(buffer)  # DDP's stream waits for this stream when it uses the result
        for earlier in self._errors.keys() - {*map(_ids, buckets)}:
            del self._errors[earlier]
        if self._earlier_means is not None:
            self._earlier_means.finish_average({p for each in buckets for p in each.parameters})
        for base in self._bases.values():
            if not base.is_cpu:  # DDP's stream has allocated it, and must not reuse it too early
                base.record_stream(self._stream)
        self._bases = {}


def _advance(means: list[Iterator[None]]) -> None:
    """Run the next stage (send, average or write back) of each quantized average in `means`."""
    for mean in means:
        next(mean, None)


def _ids(bucket: _Bucket) -> tuple[int, ...]:
    return tuple(map(id, bucket.parameters))


def _real_shape(parameter: Tensor) -> tuple[int, ...]:
    """Return the shape of a gradient in its bucket, where a complex number is two real numbers."""
    return (*parameter.shape, 2) if parameter.is_complex() else tuple(parameter.shape)
