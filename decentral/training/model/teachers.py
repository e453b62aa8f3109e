"""Averages the frozen parameters in which workers differ, such as a momentum teacher.

Workers keep their own during training. The mean is only for evaluations and for the user.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from decentral.core.averaging.buffers import BufferAverages, Mean
from decentral.core.averaging.checksums import checksum_bits, is_unanimous
from decentral.core.comm import Comm
from decentral.core.layout import Layout
from decentral.training.model.flat_model import copy_tensors, local


def differing_on_cluster(module: nn.Module, comm: Comm, step: int) -> dict[str, Tensor]:
    """Return this process's part of the frozen parameters that differ among all workers."""
    frozen = _frozen_floats(module)
    if not frozen or comm.n == 1:
        return {}
    bits = torch.stack([checksum_bits(tensor.flatten()) for tensor in frozen.values()])
    means = comm.mean(bits.flatten(), step, counted=False).view_as(bits).cpu()
    pairs = zip(frozen.items(), means, strict=True)
    return {name: tensor for (name, tensor), mean in pairs if not is_unanimous(mean, comm.n)}


def differing_in_simulator(modules: Sequence[nn.Module]) -> dict[str, Tensor]:
    """Return the frozen parameters that differ among the workers' `modules`, each [n, *shape]."""
    first, *others = map(_frozen_floats, modules)
    return {
        name: torch.stack([tensor, *(other[name] for other in others)])
        for name, tensor in first.items()
        if not all(_has_same_bits(tensor, other[name]) for other in others)
    }


def mean_teacher(own: Mapping[str, Tensor], x: Tensor, mean: Mean, n: int) -> dict[str, Tensor]:
    """Return the `mean` of the differing parameters `own` of `n` workers, in one exchange.

    `x`, [..., D], holds the trained parameters of the same workers. The result has no worker axis.
    """
    if not own:
        return {}
    flat = torch.cat([t.reshape(*x.shape[:-1], -1).to(x.dtype) for t in own.values()], dim=-1)
    is_mask = flat.isinf()
    averaged = BufferAverages(flat.new_zeros(1)).average(flat.masked_fill(is_mask, 0), mean, n)
    averaged = torch.where(is_mask, flat, averaged)
    if x.dim() > 1:
        own = {name: tensor[0] for name, tensor in own.items()}
        averaged = averaged[0]
    return {name: view.to(own[name].dtype) for name, view in Layout(own).views(averaged).items()}


@contextmanager
def holding_teacher(module: nn.Module, teacher: Mapping[str, Tensor]) -> Iterator[None]:
    """Give `module` the result of `mean_teacher` within the context."""
    places = [local(module.get_parameter(name)) for name in teacher]
    own = [place.clone() for place in places]
    copy_tensors([*teacher.values()], places)
    try:
        yield
    finally:
        copy_tensors(own, places)


def _has_same_bits(a: Tensor, b: Tensor) -> bool:
    return a.is_set_to(b) or torch.equal(
        *(t.contiguous().view(-1).view(torch.uint8) for t in (a, b))
    )


def _frozen_floats(module: nn.Module) -> dict[str, Tensor]:
    frozen = {name: local(p) for name, p in module.named_parameters() if not p.requires_grad}
    return {
        name: tensor
        for name, tensor in frozen.items()
        if type(tensor) is Tensor and tensor.layout is torch.strided and not tensor.is_meta
        if tensor.is_floating_point() and tensor.numel()
    }
