"""Keeps optimizers from importing torch.compile: this saves 1.7 s when a process starts."""

import inspect
import sys
from functools import cache
from typing import Any

import torch


@cache
def without_compiler(kind: type[torch.optim.Optimizer]) -> type[torch.optim.Optimizer]:
    """The same optimizer, but no call of it imports torch.compile.

    torch wraps some methods of its optimizers, so that the compiler leaves them alone. The first
    call of such a method imports the compiler. The methods here are the ones inside the wrappers.

    Without hooks, a step needs none of torch's wrappers, which take longer than the step of a small
    model. They turn autograd off, but the parameters of a replica need no gradient.

    If this torch keeps its hooks elsewhere, the result is `kind` itself.
    """
    names = vars(sys.modules[torch.optim.Optimizer.__module__])
    common = [names.get(f"_global_optimizer_{when}_hooks") for when in ("pre", "post")]
    if None in common or not hasattr(torch.optim.Optimizer, "profile_hook_step"):
        return kind
    plain = {
        name: inspect.unwrap(method)
        for name, method in vars(torch.optim.Optimizer).items()
        if inspect.isfunction(method) and hasattr(method, "__wrapped__")
        if getattr(kind, name) is method
    }
    inner = inspect.unwrap(kind.step)
    with_hooks = torch.optim.Optimizer.profile_hook_step(inner)

    def step(self: torch.optim.Optimizer) -> Any:
        pre = getattr(self, "_optimizer_step_pre_hooks", True)
        post = getattr(self, "_optimizer_step_post_hooks", True)
        return with_hooks(self) if pre or post or any(common) else inner(self)

    step.hooked = True  # type: ignore[attr-defined]  # else torch wraps it again
    return type(kind.__name__, (kind,), plain | {"step": step})
