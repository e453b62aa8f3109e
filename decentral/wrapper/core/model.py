"""The model of a user's training loop, as a `Replica` needs it: flat copies, and its gradient.

This is also the one place that knows which parameters are averaged at present.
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

from decentral.counter_random import hash64
from decentral.errors import UserError
from decentral.network.comm import BLOCK_BYTES
from decentral.training.flat_model import Layout, local
from decentral.training.segment import Batches
from decentral.wrapper.core.replica_groups import ReplicaGroups

PLACE = 0x2545F4914F6CDD1D  # odd and large, so that equal numbers differ at different places


class UserModel:
    """The parameters that train, the float buffers, and the gradient that `backward` has left.

    The model keeps its own tensors, so that everything that saves, loads or shards it works as
    before. `parameters` [D] and `buffers` [B] are flat copies, which are averaged: `gather` fills
    them from the model, and `scatter` writes them back. If the model is sharded over the processes
    of a replica group, they hold this process's shards, or what else it exchanges: see
    resharding.py.

    parameters: by name.
    replica_groups: the place of this process among the workers.

    `reshards` says whether its processes move shards between them for each exchange. Then all of
    them must call the methods together.
    """

    def __init__(
        self,
        module: nn.Module,
        parameters: Mapping[str, nn.Parameter],
        replica_groups: ReplicaGroups,
    ):
        self.module, self.replica_groups = module, replica_groups
        self._sharded = [part for part in module.modules() if isinstance(part, FSDPModule)]
        self.reshards = replica_groups.reshards
        # For Replica.
        self.counters: dict[str, Tensor] = {}
        self.batches, self.measures = Batches(1), False
        self.variance: Tensor | None = None
        self.average_only(parameters)

    def average_only(self, parameters: Mapping[str, nn.Parameter]) -> None:
        """Average these parameters from now on, in new flat tensors that `gather` fills."""
        self._chosen = {id(parameter) for parameter in parameters.values()}
        self._all = [*self.module.parameters()]  # while FSDP has not gathered them for a pass
        for parameter in self._all:
            if not parameter.requires_grad:
                parameter.grad = None  # or momentum and weight decay would go on moving it
        # In the order of the model, whatever the order of the parameter groups.
        inside = {name: p for name, p in self.module.named_parameters() if name in parameters}
        # Each number of the whole model is counted by one process of the replica group. What this
        # process counts comes first, so that a norm of the whole model is a sum over slices.
        own = self.replica_groups.own
        counted = {name: p for name, p in inside.items() if is_counted_here(p, own)}
        self.named = counted | inside
        self._parameters = [*self.named.values()]
        self._shards = self.replica_groups.shards(self._parameters)
        self.parameters = self._shards.empty()  # it takes no memory of the host until it is filled
        places = self._shards.views(self.parameters)
        self.layout = Layout(dict(zip(self.named, places, strict=True)))
        self.counted = slice(sum(place.numel() for place in places[: len(counted)]))
        self._buffers = [*averaged_buffers(self.module)]
        self._buffer_shards = self.replica_groups.shards(self.buffer_tensors())
        self.buffers = self._buffer_shards.empty(self.parameters)
        self._loss = torch.zeros((), dtype=torch.float64, device=self.parameters.device)
        self._gradient: Tensor | None = None  # the flat copy, made when a rule first reads it
        self._has_gradient = False  # whether that copy is of this step

    @property
    def flat(self) -> list[Tensor]:
        """The flat copies of the parameters and the float buffers, if there are any."""
        return [flat for flat in (self.parameters, self.buffers) if flat.numel()]

    @property
    def frozen(self) -> list[Tensor]:
        """The float parameters that the method does not average."""
        return [p for p in self._all if id(p) not in self._chosen and p.is_floating_point()]

    def has_changed(self, groups: Sequence[Mapping[str, Any]]) -> bool:
        """Whether other parameters train now than those that are averaged."""
        trained = {id(p) for group in groups for p in group["params"] if p.requires_grad}
        return not trained == {id(p) for p in self._all if p.requires_grad} == self._chosen

    def gather(self, parameters: bool = True, buffers: bool = True) -> None:
        """Copy the model into the flat tensors."""
        if parameters:
            self._shards.collect(self._parameters, self.parameters)
        if buffers:
            self._buffer_shards.collect(self.buffer_tensors(), self.buffers)

    def scatter(self, parameters: bool = True, buffers: bool = True) -> None:
        """Copy the flat tensors into the model."""
        if parameters:
            self._reshard()
            self._shards.distribute(self.parameters, self._parameters)
        if buffers:
            self._buffer_shards.distribute(self.buffers, self.buffer_tensors())

    def begin_step(self) -> None:
        """`backward` has computed new gradients."""
        self._has_gradient = False

    @property
    def value(self) -> Tensor:
        """The gradient, [D]; zero for parameters without one."""
        if self._gradient is None:
            self._gradient = torch.empty_like(self.parameters)
        if not self._has_gradient:
            own = [(local(p), p.grad) for p in self._parameters]
            gradients = [torch.zeros_like(p) if g is None else local(g).to_dense() for p, g in own]
            self._shards.collect(gradients, self._gradient)
            self._has_gradient = True
        return self._gradient

    def gradients(self) -> list[Tensor]:
        """This process's shard of each gradient that there is."""
        return [local(p.grad) for p in self._parameters if p.grad is not None]

    def fingerprints(self) -> Tensor:
        """The `fingerprint` of what this process has of each parameter, [P]."""
        return fingerprints(self._parameters, self.parameters.device)

    def whole_fingerprints(self, tensors: Sequence[Tensor | None]) -> Tensor:
        """The `fingerprint` of each tensor, as other workers can compare it, [T]; 0 for None.

        That is of the whole tensor if they may have other shards. All processes of the worker must
        call this.
        """
        groups, device = self.replica_groups, self.parameters.device
        if groups.have_same_shards:
            return fingerprints(tensors, device)
        counted = [t if t is not None and is_counted_here(t, groups.own) else None for t in tensors]
        return groups.sum(fingerprints(counted, device))

    def set_gradient(self, gradient: Tensor) -> None:
        """Let `gradient` [D] be that of the parameters, which then share its memory."""
        for parameter, shard in zip(self._parameters, self.shards(gradient), strict=True):
            parameter.grad = shaped_like(parameter, shard.to(parameter.device, parameter.dtype))

    @contextmanager
    def with_gradient(self, direction: Tensor) -> Iterator[None]:
        """Inside, `direction` [D] is the gradient of the parameters."""
        own = [parameter.grad for parameter in self._parameters]
        self.set_gradient(direction)
        try:
            yield
        finally:
            for parameter, gradient in zip(self._parameters, own, strict=True):
                parameter.grad = gradient

    def views(self, flat: Tensor) -> Iterable[Tensor]:
        """The shard of each parameter in a tensor like `parameters`, in the order of `named`."""
        return self._shards.views(flat)

    def shards(self, flat: Tensor) -> list[Tensor]:
        """What this process has of each parameter, if `flat`, like `parameters`, has the values."""
        return self._shards.shards(flat)

    def flatten(self, tensors: Sequence[Tensor], device: torch.device) -> Tensor:
        """A flat tensor like `parameters` on `device`, with the values of tensors like those of the
        model."""
        dtype = reduce(torch.promote_types, {tensor.dtype for tensor in tensors})
        place = None if self.reshards else device  # processes exchange it where the model is
        flat = torch.empty_like(self.parameters, dtype=dtype, device=place)
        return self._shards.collect(tensors, flat).to(device)

    def __call__(self, step: int) -> Tensor:
        self.parameters.grad = None  # the gradient is in the model's own parameters
        return self._loss  # 0: the user's loop counts the loss

    def losses(self, step: int) -> Tensor:
        raise AssertionError("wrap refuses methods without gradients")

    def _reshard(self) -> None:
        """Let FSDP gather the parameters again, or the next forward pass would use the old ones."""
        for module in self._sharded:
            module.reshard()

    def buffer_tensors(self) -> list[Tensor]:
        """The model's own buffers, which it may have replaced since the last step."""
        return [module.get_buffer(name) for module, name in self._buffers]


def trained_parameters(
    module: nn.Module, groups: Sequence[Mapping[str, Any]]
) -> dict[str, nn.Parameter]:
    """The parameters of the optimizers' groups that train, by name, group by group.

    Raises UserError if the model and the optimizers do not have the same.
    """
    names = {id(parameter): name for name, parameter in module.named_parameters()}
    parameters: dict[str, nn.Parameter] = {}
    for parameter in (p for group in groups for p in group["params"] if p.requires_grad):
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
    left = [n for n, p in module.named_parameters() if p.requires_grad and n not in parameters]
    if left:
        raise UserError(
            f"the parameter {left[0]} trains but is not in the optimizer, so nobody would average"
            " it; add it, or freeze it with requires_grad_(False)"
        )
    if not parameters:
        raise UserError("the optimizer has no parameter that trains")
    return parameters


def number_of(parameters: Mapping[str, nn.Parameter]) -> int:
    """A number that follows from the names and shapes of parameters, whatever their order."""
    shapes = sorted(f"{plain_name(name)} {[*p.shape]}" for name, p in parameters.items())
    return int.from_bytes(hashlib.sha256("\n".join(shapes).encode()).digest()[:7], "big")


def unwrapped(model: nn.Module) -> nn.Module:
    return model.module if isinstance(model, DistributedDataParallel) else model


def plain_name(name: str) -> str:
    """The name of a parameter without what torch.compile adds: not every process has to compile."""
    return name.replace("_orig_mod.", "")


def averaged_buffers(module: nn.Module) -> Iterator[tuple[nn.Module, str]]:
    """The float buffers that a checkpoint of the model has, each with its module.

    The others are constants, such as frequencies of position codes.
    """
    for part in module.modules():
        for name, buffer in part.named_buffers(recurse=False):
            if buffer.is_floating_point() and name not in part._non_persistent_buffers_set:
                yield part, name


def float_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return the tensors of `averaged_buffers`, by their full names."""
    prefixes = {id(part): f"{name}." if name else "" for name, part in module.named_modules()}
    buffers = averaged_buffers(module)
    return {prefixes[id(part)] + name: part.get_buffer(name) for part, name in buffers}


def fingerprints(tensors: Sequence[Tensor | None], device: torch.device) -> Tensor:
    """The `fingerprint` of what this process has of each tensor, [T]; 0 for None."""
    marks = torch.zeros(len(tensors), dtype=torch.int64, device=device)
    for mark, tensor in zip(marks, tensors, strict=True):
        if tensor is not None:
            mark.copy_(fingerprint(tensor), non_blocking=True)
    return marks


def fingerprint(tensor: Tensor) -> Tensor:
    """A number that follows from the bits of this process's shard of a tensor, int64 [].

    The numbers of the rows that processes have of a tensor add up to that of the whole.

    Equal tensors have the same on all processors. The sum of floats would not do: processors add
    them in different orders, which changes it.
    """
    flat = local(tensor).to_dense().contiguous().view(-1)
    integers = {1: torch.uint8, 2: torch.int16, 4: torch.int32}
    bits = flat.view(integers.get(flat.itemsize, torch.int64))
    block, sums = BLOCK_BYTES[bits.device.type] // torch.int64.itemsize, []
    first = next(iter(offset_of(tensor)), 0) * math.prod(tensor.shape[1:])
    for number, part in enumerate(bits.split(block)):
        start = first + number * block
        places = torch.arange(start, start + len(part), device=bits.device)
        sums.append(hash64(part.long() + places * PLACE).sum())
    return torch.stack(sums).sum()


def offset_of(tensor: Tensor) -> Sequence[int]:
    """Where this process's shard begins in the whole tensor."""
    if not isinstance(tensor, DTensor):
        return [0] * tensor.dim()
    shape, mesh, placements = tensor.shape, tensor.device_mesh, tensor.placements
    return compute_local_shape_and_global_offset(shape, mesh, placements)[1]


def shaped_like(tensor: Tensor, shard: Tensor) -> Tensor:
    """`shard`, which this process has, as a shard of a whole that is sharded like `tensor`."""
    if not isinstance(tensor, DTensor):
        return shard
    # `from_local` would move a shard in host memory to the GPU, so it gets one without numbers.
    shape, stride = tensor.shape, tensor.stride()
    mesh, placements, no_numbers = tensor.device_mesh, tensor.placements, shard.to("meta")
    whole = DTensor.from_local(
        no_numbers, mesh, placements, run_check=False, shape=shape, stride=stride
    )
    return DTensor(shard, whole._spec, requires_grad=False)


def is_counted_here(parameter: Tensor, replica_group: Sequence[int]) -> bool:
    """Whether this process is the first of the replica group that has its shard of a parameter."""
    if not isinstance(parameter, DTensor):
        return dist.get_rank() == replica_group[0]
    mesh = parameter.device_mesh
    place = mesh.get_coordinate()
    assert place is not None, "the process has a shard"
    copies = zip(place, parameter.placements, strict=True)
    first = all(number == 0 for number, placement in copies if placement.is_replicate())
    return first and replica_group[0] in mesh.mesh.flatten().tolist()
