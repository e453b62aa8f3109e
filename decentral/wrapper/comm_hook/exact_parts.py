"""The parts of a gradient that the hook keeps exact: an earlier mean, and pruned weights' zeros.

Only the first process of each machine uses this module. The machines compare checksums, and keep a
part only if they all have the same, so they always end with equal gradients. The outcome of the
comparison stays on the device.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from decentral.network.codecs.chunks import looks_pruned
from decentral.wrapper.comm_hook.exchanges import MachineExchanges

CHECKSUM_CHUNK_SIZE = 2**22  # limits the temporary memory


class _Base:
    """Copies the gradient of a parameter before backward passes add to its last mean.

    Attributes:
        is_averaged: Whether autograd has added nothing since the last average.
    """

    def __init__(self, parameter: Tensor):
        self.is_averaged = False
        self._parameter = parameter
        self._copy: Tensor | None = None
        self._norm: Tensor | None = None  # of the gradient, when autograd last added to it
        self._was_nonzero = torch.zeros((), dtype=torch.bool, device=parameter.device)
        self._on_host: Tensor | None = None

    def update(self) -> None:
        """Copy a gradient that was averaged, or discard the copy if it is out of date."""
        gradient = self._parameter.grad
        if gradient is None:
            self._copy = None
        elif self.is_averaged and self._accumulates(gradient):
            self._copy = _in_bucket_order(torch.empty_like(self._parameter).copy_(gradient))
        elif self._copy is not None and self._norm is not None:
            # If the script has changed the gradient after a pass under `no_sync`, the share of the
            # earlier mean in it is unknown.
            self._copy.masked_fill_(torch.linalg.vector_norm(gradient) != self._norm, 0)
        self.is_averaged = False
        self._norm = None

    def record_norm(self, *_: Any) -> None:
        """Record the norm of the gradient after autograd has added to it."""
        if self._copy is not None and self._parameter.grad is not None:
            self._norm = torch.linalg.vector_norm(self._parameter.grad.detach())

    def take(self) -> Tensor | None:
        """Return the flat copy, if there is one, and release it."""
        self.update()
        copy, self._copy = self._copy, None
        return copy

    def _accumulates(self, gradient: Tensor) -> bool:
        """Return whether this or an earlier gradient was not reset to zero after its average.

        Only the first call waits for a GPU. Later calls may return the answer of an earlier call.
        """
        is_first = self._on_host is None
        if self._on_host is None:
            self._on_host = torch.zeros((), dtype=torch.bool, pin_memory=gradient.is_cuda)
        if not self._on_host:
            self._was_nonzero.logical_or_(torch.linalg.vector_norm(gradient))  # faster than `any`
            self._on_host.copy_(self._was_nonzero, non_blocking=not is_first)
        return bool(self._on_host)


class EarlierMeans:
    """Finds the bases: what the gradients held before backward passes added to their last mean.

    A base is that mean after any change by the script, such as clipping. The reducer quantizes only
    the difference from it, because each quantization of a running sum would add to its error.

    Attributes:
        has_new_gradients: False during the backward passes of a process that waits in DDP's `join`.
    """

    def __init__(self, parameters: list[Tensor], exchanges: MachineExchanges):
        self._exchanges = exchanges
        self._bases = {parameter: _Base(parameter) for parameter in parameters}
        self.has_new_gradients = False
        self._comparison: Callable[[], Tensor] | None = None
        # DDP keeps these autograd nodes alive. Unlike a tensor's hooks, theirs are never pickled.
        before_adding: Any = torch.compiler.disable(self._before_adding)
        for parameter, base in self._bases.items():
            node = get_gradient_edge(parameter).node
            node.register_prehook(partial(before_adding, base))
            node.register_hook(torch.compiler.disable(base.record_norm))

    def start_average(self, device: torch.device) -> dict[Tensor, Tensor]:
        """Return the flat base of each parameter that has one. They are equal on all machines."""
        taken = {parameter: base.take() for parameter, base in self._bases.items()}
        bases = {p: base for p, base in taken.items() if base is not None}
        if not self.has_new_gradients:
            bases.clear()
        self._comparison = _start_comparison(bases.values(), self._exchanges, device)
        if bases:
            differ = ~self._comparison()
            self._comparison = None
            for base in bases.values():
                base.masked_fill_(differ, 0)
        return bases

    def finish_average(self, parameters: set[Tensor]) -> None:
        """Record that the gradients of `parameters` hold their mean."""
        if self._comparison is not None:
            self._comparison()  # completes the message, which only other machines may need
        self.has_new_gradients = False
        for parameter in self._bases.keys() & parameters:
            self._bases[parameter].is_averaged = True

    def _before_adding(self, base: _Base, _: Any) -> None:
        self.has_new_gradients = True
        with torch.no_grad():  # it is enabled with `create_graph`
            base.update()


def find_pruned(parameters: list[Tensor], exchanges: MachineExchanges) -> set[Tensor]:
    """Return the parameters that look pruned on all machines. This waits for them."""
    flags = torch.tensor([looks_pruned(p) for p in parameters], device=parameters[0].device)
    on_all = exchanges.start_gather(flags.byte(), 0)().all(dim=0).tolist()
    return {p for p, is_pruned in zip(parameters, on_all, strict=True) if is_pruned}


def start_keeping_zeros(
    parameter: Tensor, gradient: Tensor, exchanges: MachineExchanges
) -> Callable[[], Tensor]:
    """Check whether the flat `gradient` is zero wherever `parameter` is zero.

    Returns:
        A function to call when `gradient` holds the quantized mean. If the check has succeeded on
        all machines, the exact mean is zero in those elements, and the function restores that.
    """
    is_zero = _in_bucket_order(parameter.detach()) == 0
    is_zero &= ~gradient.logical_and(is_zero).any()  # no element is kept if the check fails
    are_equal = _start_comparison([is_zero], exchanges, gradient.device)
    return lambda: gradient.masked_fill_(is_zero & are_equal(), 0)


def _in_bucket_order(tensor: Tensor) -> Tensor:
    """Flatten `tensor` as DDP does: in memory order, and a complex number as two real numbers."""
    order = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
    flat = tensor.permute(order).flatten()
    return torch.view_as_real(flat).flatten() if flat.is_complex() else flat


def _start_comparison(
    tensors: Iterable[Tensor], exchanges: MachineExchanges, device: torch.device
) -> Callable[[], Tensor]:
    """Send a checksum of the flat `tensors`. Zeros add nothing to it.

    Returns:
        A function that returns a bool scalar: whether all machines have sent the same checksum.
    """
    checksum = torch.zeros(1, dtype=torch.int64, device=device)
    for tensor in tensors:
        integers = tensor.view({1: torch.uint8, 2: torch.int16}.get(tensor.itemsize, torch.int32))
        for chunk in integers.split(CHECKSUM_CHUNK_SIZE):
            checksum += torch.arange(1, len(chunk) + 1, device=device).square_().mul_(chunk).sum()
    receive = exchanges.start_gather(checksum, 0)
    return lambda: (receive() == checksum).all()
