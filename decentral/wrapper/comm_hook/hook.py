"""The communication hook of `compress_gradients`, and the checks before it is registered."""

import hashlib
import logging
import os
import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from decentral.errors import UserError
from decentral.network.agreement import without_timeout
from decentral.network.codecs.encoding import count_pieces
from decentral.network.codecs.quantization import BITS, Bits, compile_codec, is_worth_compiling
from decentral.network.machines import machine_name
from decentral.utils.messages import say
from decentral.wrapper.comm_hook.exchanges import MachineExchanges
from decentral.wrapper.comm_hook.reducer import Reducer

log = logging.getLogger(__name__)

_HOOKED = weakref.WeakKeyDictionary[DistributedDataParallel, "GradientCompression"]()


class GradientCompression:
    """The settings of `compress_gradients`, and the count of the bytes that its hook has sent.

    Args:
        bits: Bits per gradient value: 1, 2, 4 or 8.
        machine: The label of this process's machine, or None to detect it.
    """

    def __init__(self, bits: Bits, machine: int | str | None):
        self.bits: Bits = bits
        self._machine = machine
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
            say("This script runs as a single process, so no gradients are quantized.")
        for ddp in ddp_modules:
            if _HOOKED.get(ddp) is not self:  # a Trainer may train again with the same DDP
                self._register(ddp)

    def _register(self, ddp: DistributedDataParallel) -> None:
        """Register the hook with one DDP module, and verify that all processes agree on `bits`."""
        reducer = Reducer(ddp, self.bits)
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
        machines = [
            [rank for rank in labels if labels[rank] == each]
            for each in dict.fromkeys(labels.values())
        ]
        reducer.connect(ddp, machines)
        _HOOKED[ddp] = self
        if dist.get_rank() == machines[0][0]:
            _log_machines(machines, self.bits, is_detected=self._machine is None)
        if reducer.exchanges is not None:
            self._exchanges.append(reducer.exchanges)
        size = sum(p.numel() for p in ddp.parameters() if p.requires_grad)
        if len(machines) > 1 and is_worth_compiling(size):
            with without_timeout(ddp.process_group, ddp.device):
                if reducer.exchanges is not None:
                    compile_codec(self.bits, ddp.device, pairs=count_pieces(len(machines)) == 1)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the settings: Lightning may send its callbacks to new processes."""
        return GradientCompression, (self.bits, self._machine)


def has_hook(ddp: DistributedDataParallel) -> bool:
    """Return whether `compress_gradients` has registered its hook with `ddp`."""
    return ddp in _HOOKED


def check_ddp(ddp: DistributedDataParallel) -> None:
    """Raise UserError if the hook cannot work with the settings of this DDP."""
    if getattr(ddp, "skip_all_reduce_unused_params", False):
        raise UserError(
            "compress_gradients requires every bucket of gradients, but DistributedDataParallel has"
            " skip_all_reduce_unused_params=True; remove that argument"
        )


# A pickled DDP refers to this function by its name.
@torch.compiler.disable  # a compiled training step may call `backward`
def _quantized_mean(reducer: Reducer, bucket: dist.GradBucket) -> Future[Tensor]:
    """Average a bucket of gradients. This is the communication hook that DDP calls."""
    if not isinstance(bucket, dist.GradBucket):
        raise UserError(
            "compress_gradients requires the buckets of DistributedDataParallel, which it does not"
            ' have with optimize_ddp="python_reducer"; remove that setting of torch.compile'
        )
    return reducer.reduce(bucket)


def _register_hook(ddp: DistributedDataParallel, reducer: Reducer) -> None:
    try:
        ddp.register_comm_hook(reducer, _quantized_mean)
    except RuntimeError as error:
        raise UserError(
            "DistributedDataParallel can have only one communication hook, and this one already has"
            " a hook; remove the other hook, or the second call of compress_gradients"
        ) from error


def _log_machines(machines: list[list[int]], bits: Bits, is_detected: bool) -> None:
    """Show the ranks of each machine if they were detected, and otherwise only log them."""
    if len(machines) == 1:
        say(
            "All processes run on one machine, so gradients are averaged exactly. To quantize them"
            " between these processes, pass machine=rank to compress_gradients."
        )
        return
    listed = ", ".join(map(str, machines[:4])) + ", ..." * (len(machines) > 4)
    message = f"Sending {bits}-bit gradients between {len(machines)} machines, with ranks {listed}."
    if is_detected and all(len(ranks) == 1 for ranks in machines):
        message += (
            " If several of them are containers on one host, pass the host's name as machine= to"
            " compress_gradients, so that only one of them sends."
        )
    (say if is_detected else log.info)(message)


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
    from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel

    if any(isinstance(each, FSDPModule | FullyShardedDataParallel) for each in model.modules()):
        return (
            "compress_gradients requires DistributedDataParallel, but this model uses FSDP. Shard"
            ' it only within each machine, with the 1-D mesh["shard"] instead of a 2-D mesh, and'
            ' connect the machines with decentral.wrap(model, optimizer, "parallel_sgd", bits=2)'
        )
    return (
        f"compress_gradients requires DistributedDataParallel, but got a {type(model).__name__}"
        " without it. Pass the model that DistributedDataParallel, accelerator.prepare or"
        " fabric.setup returns, or a Trainer that uses DDP"
    )
