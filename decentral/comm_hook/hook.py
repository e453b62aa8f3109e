"""The communication hook of `compress_gradients`, and the checks before it is registered.

For each bucket of gradients, the first process of a machine gets the exact sum of that machine. It
averages this with the other machines (averaging/encoded.py), and broadcasts the result.

The hook uses no callbacks of futures, whose order may differ between processes. It starts every
collective itself, in an order that depends only on the buckets, as NCCL requires.
"""

import hashlib
import logging
import os
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from decentral.algorithms.chunks import split_into_chunks
from decentral.algorithms.quantization import BITS, Bits
from decentral.averaging.encoded import average_in_stages
from decentral.comm_hook.exchanges import MachineExchanges
from decentral.errors import UserError
from decentral.network.machines import machine_name

log = logging.getLogger(__name__)


class GradientCompression:
    """The settings of `compress_gradients`, and the count of the bytes that its hook has sent.

    Args:
        bits: Bits per gradient value: 1, 2, 4 or 8.
        machine: The label of this process's machine, or None to detect it.
    """

    def __init__(self, bits: Bits, machine: int | str | None):
        self.bits: Bits = bits
        self._machine = machine
        self._registered: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
        self._exchanges: list[MachineExchanges] = []

    @property
    def bytes_sent(self) -> int:
        """Bytes sent to other machines. Only the first process of each machine sends."""
        return sum(exchanges.bytes_sent for exchanges in self._exchanges)

    def check_bits(self) -> None:
        """Raise UserError unless `bits` is 1, 2, 4 or 8."""
        if type(self.bits) is not int or self.bits not in BITS:
            raise UserError(f"must be 1, 2, 4 or 8; got {self.bits!r}", "bits")

    def register(self, model: nn.Module) -> None:
        """Register the hook with each DDP in `model`. All processes must call this."""
        ddp_modules = [
            each for each in model.modules() if isinstance(each, DistributedDataParallel)
        ]
        if not ddp_modules:
            self.check_bits()
            # Lightning opens the process group only in `fit`.
            launched = int(os.environ.get("WORLD_SIZE", 1))
            if (dist.get_world_size() if dist.is_initialized() else launched) > 1:
                raise UserError(_why_no_ddp(model))
            log.warning("This script runs as a single process, so no gradients are quantized.")
        for ddp in ddp_modules:
            if ddp not in self._registered:  # a Trainer may train again with the same DDP
                self._register(ddp)

    def _register(self, ddp: DistributedDataParallel) -> None:
        """Register the hook with one DDP module, and verify that all processes agree on `bits`."""
        reducer = _Reducer(self.bits)
        error = None
        try:
            self.check_bits()
            check_ddp(ddp)
            _register_hook(ddp, reducer)
        except UserError as refusal:
            error = refusal
        # All processes raise an error together, so that none is left waiting.
        name = machine_name() if self._machine is None else str(self._machine)
        label = int.from_bytes(hashlib.sha256(name.encode()).digest()[:7], "big")
        bits, labels = _gather(ddp, 0 if error else self.bits, label)
        if error is not None:
            raise error
        _check_same_bits(bits)
        exchanges = reducer.connect(ddp, labels)
        self._registered.add(ddp)
        self._exchanges += [] if exchanges is None else [exchanges]

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the settings: Lightning may send its callbacks to new processes."""
        return GradientCompression, (self.bits, self._machine)


class _Bucket(NamedTuple):
    """A DDP bucket that is being averaged. `means` has an `average_in_stages` for each chunk."""

    buffer: Tensor
    means: list[Iterator[None]]
    future: Future[Tensor]


class _Reducer:
    """Averages the buckets of one DDP."""

    def __init__(self, bits: Bits):
        self._bits: Bits = bits
        self._group: dist.ProcessGroup | None = None
        self._local_group: dist.ProcessGroup | None = None  # if the machine has several processes
        self._exchanges: MachineExchanges | None = None  # on the first process of a machine
        self._leader = 0  # the global rank of that process
        self._machines = 1
        self._buckets: list[_Bucket] = []

    def connect(
        self, ddp: DistributedDataParallel, labels: dict[int, int]
    ) -> MachineExchanges | None:
        """Set up communication within and between machines. `labels` maps rank to machine.

        Returns:
            On each machine's first process, the object that sends to other machines. None on the
            other processes, and if there is only one machine.
        """
        machines: dict[int, list[int]] = {}
        for rank, label in labels.items():
            machines.setdefault(label, []).append(rank)
        local = machines[labels[dist.get_rank()]]
        group: Any = ddp.process_group
        self._group = group
        self._leader = local[0]
        self._machines = len(machines)
        if len(machines) == 1:
            if dist.get_rank() == self._leader:
                log.warning(
                    "All processes run on one machine, so gradients are averaged exactly. To"
                    " quantize them between these processes, pass machine=rank to"
                    " compress_gradients."
                )
            return None
        if len(machines) < len(labels):
            # A process that is alone opens a group too: torch names groups by their count.
            backend = dist.get_backend(self._group)
            opened: Any = dist.new_group(local, backend=backend, use_local_synchronization=True)
            self._local_group = opened if len(local) > 1 else None
        if dist.get_rank() == self._leader:
            leaders = [ranks[0] for ranks in machines.values()]
            self._exchanges = MachineExchanges(group, leaders, ddp.device)
        return self._exchanges

    def reduce(self, bucket: dist.GradBucket) -> Future[Tensor]:
        """Start averaging a DDP gradient bucket, and return a future for the mean.

        The call for the last bucket of a backward pass also finishes all pending averages.
        """
        assert self._group is not None, "compress_gradients has raised an error"
        buffer = bucket.buffer()
        if bucket.index() == 0:
            self._buckets.clear()  # of a backward pass that has ended with an error
        future: Future[Tensor] = Future(devices=[] if buffer.is_cpu else [buffer.device])
        if self._machines == 1 or buffer.is_sparse:
            work: Any = dist.all_reduce(
                buffer.div_(self._group.size()), group=self._group, async_op=True
            )
            future = work.get_future().then(lambda done: done.value()[0])
        else:
            self._buckets.append(_Bucket(buffer, self._start(bucket), future))
            # The second stage of a bucket follows one bucket later, when its pieces have arrived.
            if len(self._buckets) > 1:
                _advance(self._buckets[-2].means)
        if bucket.is_last():
            self._finish()
        return future

    def _start(self, bucket: dist.GradBucket) -> list[Iterator[None]]:
        """Sum a gradient bucket within the machine, and start averaging it between machines.

        Returns:
            A generator per chunk of the bucket; each `next` runs one more stage of its average.
            The list is empty except on the machine's first process.
        """
        assert self._group is not None
        buffer = bucket.buffer()
        if self._machines < self._group.size():  # weight machines by their number of processes
            buffer.mul_(self._machines / self._group.size())
        if self._local_group is not None:
            dist.reduce(buffer, self._leader, group=self._local_group)
        if self._exchanges is None:
            return []
        shapes = tuple(_real_shape(parameter) for parameter in bucket.parameters())
        chunks = split_into_chunks(shapes, self._bits, buffer.is_cpu)
        # Chunk by chunk, so that one is on the link while the next is encoded or decoded.
        means = [average_in_stages(buffer, [chunk], self._exchanges) for chunk in chunks]
        _advance(means)
        return means

    def _finish(self) -> None:
        """Complete the averages of all buckets, broadcast them locally, and resolve the futures."""
        buckets, self._buckets = self._buckets, []
        if buckets:
            _advance(buckets[-1].means)
        for buffer, means, future in buckets:
            _advance(means)
            if self._local_group is not None:
                dist.broadcast(buffer, self._leader, group=self._local_group)
            future.set_result(buffer)


def check_ddp(ddp: DistributedDataParallel) -> None:
    """Raise UserError if the hook cannot work with the settings of this DDP."""
    if getattr(ddp, "skip_all_reduce_unused_params", False):
        raise UserError(
            "compress_gradients requires every bucket of gradients, but DistributedDataParallel has"
            " skip_all_reduce_unused_params=True; remove that argument"
        )


def _quantized_mean(reducer: _Reducer, bucket: dist.GradBucket) -> Future[Tensor]:
    """Average a bucket of gradients. This is the communication hook that DDP calls."""
    if not isinstance(bucket, dist.GradBucket):
        raise UserError(
            "compress_gradients requires the buckets of DistributedDataParallel, which it does not"
            ' have with optimize_ddp="python_reducer"; remove that setting of torch.compile'
        )
    with torch.inference_mode():  # many small operations, each cheaper than under no_grad
        return reducer.reduce(bucket)


def _register_hook(ddp: DistributedDataParallel, reducer: _Reducer) -> None:
    """Register the quantizing hook with `ddp`. Raise UserError if it already has a hook."""
    try:
        ddp.register_comm_hook(reducer, _quantized_mean)
    except RuntimeError as error:
        raise UserError(
            "DistributedDataParallel can have only one communication hook, and this one already has"
            " a hook; remove the other hook, or the second call of compress_gradients"
        ) from error


def _advance(means: list[Iterator[None]]) -> None:
    """Run the next stage (send, average or write back) of each quantized average in `means`."""
    for mean in means:
        next(mean, None)


def _real_shape(parameter: Tensor) -> tuple[int, ...]:
    """Return the shape of a gradient in its bucket, where a complex number is two real numbers."""
    return (*parameter.shape, 2) if parameter.is_complex() else tuple(parameter.shape)


def _gather(ddp: DistributedDataParallel, *values: int) -> list[dict[int, int]]:
    """All-gather the integers `values` among the processes of `ddp`.

    Returns:
        For each of `values`, a dict from global rank to that rank's integer.
    """
    local = torch.tensor(values, device=ddp.device)
    ranks = dist.get_process_group_ranks(ddp.process_group)
    rows = [torch.empty_like(local) for _ in ranks]
    dist.all_gather(rows, local, group=ddp.process_group)
    return [dict(zip(ranks, column, strict=True)) for column in torch.stack(rows).T.tolist()]


def _check_same_bits(bits: dict[int, int]) -> None:
    """Raise UserError unless all ranks quantize to the same number of bits.

    `bits` maps each rank to its setting, or to 0 if its setup has failed, which also raises.
    """
    examples = {value: rank for rank, value in reversed(bits.items())}
    if 0 in examples:
        raise UserError(f"compress_gradients has failed on rank {examples[0]}; see its error")
    if len(examples) > 1:
        received = " and ".join(
            f"{value} on rank {rank}" for value, rank in sorted(examples.items())
        )
        raise UserError(f"must be the same on all processes; got {received}", "bits")


def _why_no_ddp(model: nn.Module) -> str:
    """Return the error message for a distributed `model` that contains no DDP module."""
    from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel

    if any(isinstance(each, FSDPModule | FullyShardedDataParallel) for each in model.modules()):
        return (
            "compress_gradients requires DistributedDataParallel, but this model uses FSDP. Shard"
            " it within each machine, and connect the machines with"
            ' decentral.wrap(model, optimizer, "parallel_sgd", bits=2)'
        )
    return (
        f"compress_gradients requires DistributedDataParallel, but got a {type(model).__name__}"
        " without it. Pass the model that DistributedDataParallel, accelerator.prepare or"
        " fabric.setup returns, or a Trainer that uses DDP"
    )
