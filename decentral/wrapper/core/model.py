"""Adapts the user's model to `Replica`, with flat copies of parameters, buffers and gradient.

This is also the only place that tracks which parameters are currently averaged.
"""

import hashlib
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import reduce
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset
from torch.nn.parallel import DistributedDataParallel

from decentral.core.comm import BLOCK_BYTES
from decentral.core.layout import Layout
from decentral.core.reduction import Reduction
from decentral.core.segment import Batches
from decentral.errors import UserError
from decentral.tasks.compiled import plain_name
from decentral.training.model.flat_model import local
from decentral.utils.counter_random import hash64
from decentral.wrapper.core.replica_groups import ReplicaGroups

# Large and odd, so equal values hash differently at different positions.
POSITION_MULTIPLIER = 0x2545F4914F6CDD1D


class UserModel:
    """Flat copies of a model's trainable parameters, floating-point buffers and gradient.

    The model keeps its own tensors, so saving, loading and sharding work unchanged. The method
    averages the flat copies: `gather` fills them from the model, and `scatter` writes them back.
    For a sharded model they hold the shards that this process exchanges (see resharding.py).

    Attributes:
        parameters: The flat copy of the parameters, of shape [D].
        buffers: The flat copy of the floating-point buffers, of shape [B].
        named: The averaged parameters by name, in their order in `parameters`.
        counted: The slice of `parameters` that this process contributes to whole-model sums.
        reshards: Whether the worker's processes move shards among themselves for each exchange.
            If so, all of them must call this object's methods together.
    """

    def __init__(
        self,
        module: nn.Module,
        parameters: Mapping[str, nn.Parameter],
        replica_groups: ReplicaGroups,
    ):
        self.module = module
        self.replica_groups = replica_groups
        self._sharded = [part for part in module.modules() if isinstance(part, FSDPModule)]
        self.reshards = replica_groups.reshards
        # Attributes that Replica requires.
        self.counters: dict[str, Tensor] = {}
        self.batches = Batches(1)
        self.reduction = Reduction()
        self.measures = False
        self.variance: Tensor | None = None
        self.average_only(parameters)

    def average_only(self, parameters: Mapping[str, nn.Parameter]) -> None:
        """Select the parameters to average, and allocate new flat tensors for `gather` to fill."""
        self._averaged_ids = {id(parameter) for parameter in parameters.values()}
        # Read now, because FSDP swaps in unsharded parameters during forward and backward.
        self._excluded = [p for p in self.module.parameters() if id(p) not in self._averaged_ids]
        for parameter in self.module.parameters():
            if not parameter.requires_grad:
                parameter.grad = None  # otherwise momentum and weight decay would keep updating it
        # Use the model's order, independent of the order of the parameter groups.
        ordered = {name: p for name, p in self.module.named_parameters() if name in parameters}
        # Exactly one process of the replica group counts each element of the model. This process's
        # counted parameters come first, so that a whole-model norm is a sum over slices.
        ranks = self.replica_groups.local_ranks
        counted = {name: p for name, p in ordered.items() if is_counted_here(p, ranks)}
        self.named = counted | ordered
        self._parameters = [*self.named.values()]
        self._shards = self.replica_groups.shards(self._parameters)
        self.parameters = self._shards.empty()  # uses no host memory until it is written
        views = self._shards.views(self.parameters)
        self.layout = Layout(dict(zip(self.named, views, strict=True)))
        self.counted = slice(sum(view.numel() for view in views[: len(counted)]))
        self._buffers = [*averaged_buffers(self.module)]
        self._buffer_shards = self.replica_groups.shards(self.buffer_tensors())
        self.buffers = self._buffer_shards.empty(self.parameters)
        self._loss = torch.zeros((), dtype=torch.float64, device=self.parameters.device)
        self._gradient: Tensor | None = None  # flat copy, allocated when a rule first reads it
        self._has_gradient = False  # whether `_gradient` holds the current step's gradient

    @property
    def flat(self) -> list[Tensor]:
        """The flat copies `parameters` and `buffers`, omitting an empty one."""
        return [flat for flat in (self.parameters, self.buffers) if flat.numel()]

    @property
    def frozen(self) -> list[Tensor]:
        """The floating-point parameters that the method does not average."""
        return [p for p in self._excluded if p.is_floating_point()]

    def has_changed(self, groups: Sequence[Mapping[str, Any]]) -> bool:
        """Return whether the set of trainable parameters now differs from the averaged set."""
        trained = {id(p) for p in parameters_in(groups) if p.requires_grad}
        return trained != self._averaged_ids or any(p.requires_grad for p in self._excluded)

    @torch.inference_mode(False)
    def free(self) -> None:
        """Release the memory of `parameters`. It keeps its shape, and is NaN until `gather`."""
        self.parameters.data = self.parameters.new_full((), math.nan).expand_as(self.parameters)

    @torch.inference_mode(False)
    def allocate(self) -> None:
        """Give `parameters` memory again after `free`, with undefined values."""
        if not self.parameters.is_contiguous():
            self.parameters.data = self._shards.empty()

    def gather(self, parameters: bool = True, buffers: bool = True) -> None:
        """Copy the model's parameters and/or buffers into the flat tensors."""
        if parameters:
            self.allocate()
            self._shards.collect(self._parameters, self.parameters)
        if buffers:
            self._buffer_shards.collect(self.buffer_tensors(), self.buffers)

    def scatter(self, parameters: bool = True, buffers: bool = True) -> None:
        """Copy the flat parameters and/or buffers back into the model."""
        if parameters:
            self.reshard()
            self._shards.distribute(self.parameters, self._parameters)
        if buffers:
            self._buffer_shards.distribute(self.buffers, self.buffer_tensors())

    def begin_step(self) -> None:
        """Invalidate the flat gradient, because `backward` has computed new gradients."""
        self._has_gradient = False

    @property
    def value(self) -> Tensor:
        """The flat gradient, of shape [D], with zeros for parameters that have no gradient."""
        if self._gradient is None:
            self._gradient = torch.empty_like(self.parameters)
        if not self._has_gradient:
            pairs = [(local(p), p.grad) for p in self._parameters]
            gradients = [
                torch.zeros_like(p) if g is None else local(g).to_dense() for p, g in pairs
            ]
            self._shards.collect(gradients, self._gradient)
            self._has_gradient = True
        return self._gradient

    def free_gradient(self) -> None:
        """Release the memory of `value` until it is read again."""
        self._gradient = self.parameters.grad = None
        self._has_gradient = False

    def gradients(self) -> list[Tensor]:
        """Return the local shard of each gradient that is not None."""
        return [local(p.grad) for p in self._parameters if p.grad is not None]

    def fingerprints(self) -> Tensor:
        """Return an int64 hash of the local shard of each averaged parameter, of shape [P]."""
        return fingerprints(self._parameters, self.parameters.device)

    def whole_fingerprints(self, tensors: Sequence[Tensor | None]) -> Tensor:
        """Return one int64 hash per tensor (0 for None) that is comparable across workers.

        The hash covers the local shard if all workers are sharded alike, and otherwise the full
        tensor. All processes of the worker must call this method.
        """
        groups = self.replica_groups
        device = self.parameters.device
        if groups.have_same_shards:
            return fingerprints(tensors, device)
        counted = [
            t if t is not None and is_counted_here(t, groups.local_ranks) else None for t in tensors
        ]
        return groups.sum(fingerprints(counted, device))

    def on_any_process(self, value: bool) -> bool:
        """Return whether `value` is true on any process of this worker. All must call this."""
        flag = torch.tensor(float(value), device=self.parameters.device)
        return bool(self.replica_groups.sum(flag) > 0)

    def set_gradient(self, gradient: Tensor) -> None:
        """Set each parameter's `.grad` from the flat `gradient` [D], sharing memory if possible."""
        for parameter, shard in zip(self._parameters, self.shards(gradient), strict=True):
            parameter.grad = shaped_like(parameter, shard.to(parameter.device, parameter.dtype))

    @contextmanager
    def with_gradient(self, direction: Tensor) -> Iterator[None]:
        """Temporarily replace the parameters' gradients by the flat `direction` [D]."""
        original = [parameter.grad for parameter in self._parameters]
        self.set_gradient(direction)
        try:
            yield
        finally:
            for parameter, gradient in zip(self._parameters, original, strict=True):
                parameter.grad = gradient

    def views(self, flat: Tensor) -> Iterable[Tensor]:
        """Split `flat`, laid out like the flat parameters, into one view per averaged parameter."""
        return self._shards.views(flat)

    def shards(self, flat: Tensor) -> list[Tensor]:
        """Split `flat`, laid out like the flat parameters, into the local shard of each parameter.

        The shapes match the model's local tensors, even if workers exchange a different sharding.
        """
        return self._shards.shards(flat)

    def flatten(self, tensors: Sequence[Tensor], device: torch.device) -> Tensor:
        """Copy one tensor per parameter into a new flat tensor like `parameters`, on `device`."""
        dtype = reduce(torch.promote_types, {tensor.dtype for tensor in tensors})
        staging = None if self.reshards else device  # resharding runs on the model's device
        flat = torch.empty_like(self.parameters, dtype=dtype, device=staging)
        return self._shards.collect(tensors, flat).to(device)

    def __call__(self, step: int) -> Tensor:
        """Stand in for a replica's gradient computation, which the user's `backward` has done.

        This clears `.grad` of the flat parameters, and returns a dummy loss of 0.
        """
        self.parameters.grad = None  # the gradient is in the model's own parameters
        return self._loss  # always 0, because the user's loop tracks the loss

    def losses(self, step: int) -> Tensor:
        """Raise AssertionError: only gradient-free methods call this, and `wrap` rejects them."""
        raise AssertionError("wrap refuses methods without gradients")

    def reshard(self) -> None:
        """Free FSDP's unsharded parameters, so that the next forward pass gathers new values."""
        for module in self._sharded:
            module.reshard()

    def buffer_tensors(self) -> list[Tensor]:
        """Look up the averaged buffers by name, because the model may have replaced the tensors."""
        return [module.get_buffer(name) for module, name in self._buffers]


def parameters_in(groups: Iterable[Mapping[str, Any]]) -> list[Any]:
    """List the parameters of an optimizer's `groups`, or their numbers in a state dict."""
    return [parameter for group in groups for parameter in group["params"]]


def trained_parameters(
    module: nn.Module, groups: Sequence[Mapping[str, Any]]
) -> dict[str, nn.Parameter]:
    """Return the trainable parameters of the optimizers' groups by name, in group order.

    Raises:
        UserError: If there are none, or the model and the optimizers have different ones.
    """
    names = {id(parameter): name for name, parameter in module.named_parameters()}
    parameters: dict[str, nn.Parameter] = {}
    for parameter in (p for p in parameters_in(groups) if p.requires_grad):
        if id(parameter) not in names:
            raise UserError(
                f"the optimizer has a parameter of shape {tuple(parameter.shape)} that the model"
                " does not have; create the optimizer from this model's parameters, after all that"
                " replaces them, such as fully_shard"
            )
        name = names[id(parameter)]
        if name in parameters:
            raise UserError(f"two optimizers have the parameter {name}; give it to one")
        parameters[name] = parameter
    missing = [n for n, p in module.named_parameters() if p.requires_grad and n not in parameters]
    if missing:
        raise UserError(
            f"the parameter {missing[0]} trains but is not in the optimizer, so it would not be"
            " averaged; add it, or freeze it with requires_grad_(False)"
        )
    if not parameters:
        raise UserError("the optimizer has no parameter that trains")
    return parameters


def parameters_hash(parameters: Mapping[str, nn.Parameter]) -> int:
    """Return a 56-bit hash of the parameters' names and shapes, independent of their order."""
    shapes = sorted(f"{plain_name(name)} {[*p.shape]}" for name, p in parameters.items())
    return int.from_bytes(hashlib.sha256("\n".join(shapes).encode()).digest()[:7], "big")


def unwrapped(model: nn.Module) -> nn.Module:
    """Return the module inside a DistributedDataParallel wrapper, or else `model` itself."""
    return model.module if isinstance(model, DistributedDataParallel) else model


def averaged_buffers(module: nn.Module) -> Iterator[tuple[nn.Module, str]]:
    """Yield the owning module and the name of each persistent floating-point buffer.

    Non-persistent buffers are constants, such as the frequencies of positional encodings.
    """
    for part in module.modules():
        for name, buffer in part.named_buffers(recurse=False):
            if buffer.is_floating_point() and name not in part._non_persistent_buffers_set:
                yield part, name


def float_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return the module's persistent floating-point buffers, by their full names."""
    prefixes = {id(part): f"{name}." if name else "" for name, part in module.named_modules()}
    buffers = averaged_buffers(module)
    return {prefixes[id(part)] + name: part.get_buffer(name) for part, name in buffers}


def fingerprints(tensors: Sequence[Tensor | None], device: torch.device) -> Tensor:
    """Return an int64 hash of each tensor's local shard (0 for None), of shape [T]."""
    hashes = torch.zeros(len(tensors), dtype=torch.int64, device=device)
    for entry, tensor in zip(hashes, tensors, strict=True):
        if tensor is not None:
            entry.copy_(fingerprint(tensor), non_blocking=True)
    return hashes


def fingerprint(tensor: Tensor) -> Tensor:
    """Return a hash of the bits of a tensor's local shard, as an int64 scalar.

    For a tensor sharded by rows, the hashes of the shards sum to the hash of the full tensor.

    Equal tensors have equal hashes on all hardware. A floating-point sum would not work, because
    its result depends on the order of summation.
    """
    flat = local(tensor).to_dense().contiguous().view(-1)
    integers = {1: torch.uint8, 2: torch.int16, 4: torch.int32}
    bits = flat.view(integers.get(flat.itemsize, torch.int64))
    block = BLOCK_BYTES[bits.device.type] // torch.int64.itemsize
    sums = []
    first = next(iter(shard_offset(tensor)), 0) * math.prod(tensor.shape[1:])
    for number, part in enumerate(bits.split(block)):
        start = first + number * block
        positions = torch.arange(start, start + len(part), device=bits.device)
        sums.append(hash64(part.long() + positions * POSITION_MULTIPLIER).sum())
    return torch.stack(sums).sum()


def shard_offset(tensor: Tensor) -> Sequence[int]:
    """Return the offset of the local shard within the full tensor, for each dimension."""
    if not isinstance(tensor, DTensor):
        return [0] * tensor.dim()
    shape, mesh, placements = tensor.shape, tensor.device_mesh, tensor.placements
    return compute_local_shape_and_global_offset(shape, mesh, placements)[1]


def shaped_like(tensor: Tensor, shard: Tensor) -> Tensor:
    """Wrap the local `shard` in a DTensor sharded like `tensor`, if `tensor` is a DTensor."""
    if not isinstance(tensor, DTensor):
        return shard
    # `from_local` would move a CPU shard to the GPU, so it receives a meta tensor instead.
    shape, stride = tensor.shape, tensor.stride()
    mesh, placements = tensor.device_mesh, tensor.placements
    meta = shard.to("meta")
    template = DTensor.from_local(
        meta, mesh, placements, run_check=False, shape=shape, stride=stride
    )
    return DTensor(shard, template._spec, requires_grad=False)


def is_counted_here(parameter: Tensor, replica_group: Sequence[int]) -> bool:
    """Return whether this is the first rank in `replica_group` with its shard of `parameter`.

    Sums over the whole model use this to count replicated shards only once.
    """
    if not isinstance(parameter, DTensor):
        return dist.get_rank() == replica_group[0]
    mesh = parameter.device_mesh
    coordinate = mesh.get_coordinate()
    assert coordinate is not None, "the process has a shard"
    copies = zip(coordinate, parameter.placements, strict=True)
    first = all(number == 0 for number, placement in copies if placement.is_replicate())
    return first and replica_group[0] in mesh.mesh.flatten().tolist()
