"""Copies and casts a user's module without losing its hooks, attributes or complex buffers."""

import copy
import pickle
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from decentral.errors import UserError, first_line
from decentral.inspection.closures import Rebinder
from decentral.inspection.snapshot import Snapshot
from decentral.tasks.task import functions_of


def copy_module(module: nn.Module, shared: Iterable[Tensor] = ()) -> nn.Module:
    """Return a deep copy of `module`, without copying the `shared` tensors.

    copy.deepcopy alone drops the hooks and attributes of parameters. It also rejects tensors that
    were computed from parameters, which weight normalisation and pruning store, and leaves
    lambdas and hooks bound to the original.
    """
    return copy_with_memo(module, {id(tensor): tensor for tensor in shared})


def copy_with_memo(module: nn.Module, memo: dict[int, Any]) -> nn.Module:
    """Do `copy_module` with the `memo` of `copy.deepcopy`, which maps ids to copies."""
    if (functions := functions_of(module)) is not None:
        functions.originals.share_in(memo)
    for held in Snapshot(module.parameters(), module=module).values():
        for value in held if isinstance(held, list | tuple) else [held]:  # an RNN lists its weights
            if isinstance(value, Tensor) and not value.is_leaf:
                memo[id(value)] = value.detach().clone()
    for buffer in module.buffers():
        if buffer.layout is not torch.strided and id(buffer) not in memo:
            memo[id(buffer)] = buffer.clone()  # deepcopy rejects compressed sparse layouts
    try:
        copied = copy.deepcopy(module, memo)
    except (TypeError, pickle.PicklingError) as error:  # a RuntimeError may be a lack of memory
        raise UserError(
            "each worker needs a copy of the model, but a part of it cannot be copied:"
            f" {first_line(error)}. Keep objects such as files, locks and log writers outside of"
            " the model, or define their __deepcopy__"
        ) from error
    rebinder = Rebinder(memo)
    rebinder.rebind_all()
    for old, new in zip(module.parameters(), copied.parameters(), strict=True):
        if new is not old:
            vars(new).update(vars(old))
            before, after = hooks_of(old)
            for hook in before:
                new.register_hook(rebinder.rebound(hook))
            for hook in after:
                new.register_post_accumulate_grad_hook(rebinder.rebound(hook))
    return copied


def hooks_of(parameter: Tensor) -> tuple[list[Any], list[Any]]:
    """Return the hooks that run before and after the gradient of `parameter` is accumulated."""
    before, after = parameter._backward_hooks, parameter._post_accumulate_grad_hooks
    return [*(before or {}).values()], [*(after or {}).values()]


def cast_module(module: nn.Module, dtype: torch.dtype, kept: Iterable[Tensor] = ()) -> nn.Module:
    """Cast a module's real float tensors in place, except `kept`.

    `module.to` would make complex buffers real. Expanded buffers get their own memory, as they do
    in a cast to another dtype, so that values can be loaded into them.
    """
    for buffer in filter(is_expanded, module.buffers()):
        buffer.data = buffer.contiguous()
    if kept := {*kept}:
        for tensor in {*module.parameters(), *module.buffers()} - kept:
            if tensor.is_floating_point():
                tensor.data = tensor.data.to(dtype)
        return module
    casts = {
        torch.float64: module.double,
        torch.float32: module.float,
        torch.bfloat16: module.bfloat16,
    }
    return casts[dtype]()


def is_expanded(tensor: Tensor) -> bool:
    """Return whether `tensor` repeats its memory along an axis, so that torch refuses to write."""
    if tensor.layout is not torch.strided or tensor.is_nested:
        return False
    return any(n > 1 and not step for n, step in zip(tensor.shape, tensor.stride(), strict=True))


def with_one_dtype(module: nn.Module) -> nn.Module:
    """Cast a frozen base in place to the trained parameters' dtype, so it needs no autocast."""
    return cast_module(module, next(p.dtype for p in module.parameters() if p.requires_grad))


def frozen_base(module: nn.Module, autocast: str | None, with_norms: bool = False) -> list[Tensor]:
    """Return the frozen parameters that already have the dtype of `autocast`, and such buffers.

    torch's norms are left out by default. In float32 they compute the same, and they also accept a
    float32 input on the CPU.
    """
    dtype = autocast and getattr(torch, autocast)
    if not any(p.dtype == dtype and not p.requires_grad for p in module.parameters()):
        return []
    kept = []
    for layer in module.modules():
        parameters = [*layer.parameters(recurse=False)]
        is_norm = isinstance(layer, nn.LayerNorm | nn.GroupNorm) or hasattr(layer, "running_mean")
        if not is_norm or (with_norms and not any(p.requires_grad for p in parameters)):
            kept += [*parameters, *layer.buffers(recurse=False)]
    return [tensor for tensor in kept if tensor.dtype == dtype and not tensor.requires_grad]
