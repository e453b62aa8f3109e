"""Keeps optimizers from importing torch.compile: this saves 1.7 s when a process starts."""

import inspect
from functools import cache
from typing import Any

import torch
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

SGD_OPTIONS = "lr", "momentum", "dampening", "nesterov", "weight_decay", "maximize"


@cache
def without_compiler(kind: type[torch.optim.Optimizer]) -> type[torch.optim.Optimizer]:
    """The same optimizer, but no call of it imports torch.compile.

    torch wraps some methods of its optimizers, so that the compiler leaves them alone. The first
    call of such a method imports the compiler. The methods here are the ones inside the wrappers.

    Without hooks, a step needs none of torch's wrappers, which take longer than the step of a small
    model. They turn autograd off, but the parameters of a replica need no gradient.
    """
    plain = {
        name: inspect.unwrap(method)
        for name, method in vars(torch.optim.Optimizer).items()
        if inspect.isfunction(method) and hasattr(method, "__wrapped__")
        if getattr(kind, name) is method
    }
    inner = inspect.unwrap(kind.step)
    with_hooks = torch.optim.Optimizer.profile_hook_step(inner)

    def step(self: torch.optim.Optimizer) -> Any:
        own = self._optimizer_step_pre_hooks or self._optimizer_step_post_hooks
        common = _global_optimizer_pre_hooks or _global_optimizer_post_hooks
        if own or common:
            return with_hooks(self)
        return None if kind is torch.optim.SGD and _took_fused_step(self) else inner(self)

    step.hooked = True  # type: ignore[attr-defined]  # else torch wraps it again
    return type(kind.__name__, (kind,), plain | {"step": step})


def _took_fused_step(sgd: torch.optim.Optimizer) -> bool:
    """Take a step if fused SGD has one tensor on a CPU, and its momentum exists already.

    torch would first sort the tensors by device: with a small model that is 4% of a whole step.
    """
    group = sgd.param_groups[0]
    if len(sgd.param_groups) > 1 or len(group["params"]) != 1 or not group["fused"]:
        return False
    (x,) = group["params"]
    momenta = [sgd.state.get(x, {}).get("momentum_buffer")] if group["momentum"] else []
    if not x.is_cpu or x.grad is None or any(momentum is None for momentum in momenta):
        return False
    options = {name: group[name] for name in SGD_OPTIONS}
    torch._fused_sgd_([x], [x.grad], momenta, **options, is_first_step=False)
    return True
