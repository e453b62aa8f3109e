"""Keeps optimizers from importing torch.compile: this saves 1.7 s when a process starts."""

import inspect
import sys
from functools import cache
from typing import Any

import torch


@cache
def without_compiler(kind: type[torch.optim.Optimizer]) -> type[torch.optim.Optimizer]:
    """Return a subclass of the optimizer `kind` whose methods do not import torch.compile.

    torch wraps some optimizer methods to exclude them from compilation, and the first call of such
    a wrapper imports the compiler. The subclass uses the unwrapped methods.

    If no hooks are registered, `step` also skips torch's other wrappers, which take longer than the
    step of a small model. They disable autograd, but a replica's parameters do not require
    gradients.

    If this version of torch stores its hooks differently, `kind` is returned unchanged.
    """
    names = vars(sys.modules[torch.optim.Optimizer.__module__])
    global_hooks = [names.get(f"_global_optimizer_{when}_hooks") for when in ("pre", "post")]
    if None in global_hooks or not hasattr(torch.optim.Optimizer, "profile_hook_step"):
        return kind
    unwrapped = {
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
        return with_hooks(self) if pre or post or any(global_hooks) else inner(self)

    step.hooked = True  # type: ignore[attr-defined]  # else torch wraps it again
    return type(kind.__name__, (kind,), unwrapped | {"step": step})
