"""Recognises and unwraps models that the user has compiled, as a whole or in parts.

A run checks, stacks and evaluates a model in ways that `torch.compile` cannot trace. So it takes
the plain model, and `ray.compile` compiles only the training passes.
"""

from typing import Any

from torch import nn

WRAPPED = "_orig_mod"  # the child of the module that torch.compile returns


def plain_name(name: str) -> str:
    """Return the name of a tensor or a layer without the parts that torch.compile adds."""
    return name.replace(f"{WRAPPED}.", "")


def original(model: Any) -> Any:
    """Return the module that `torch.compile` has wrapped, or else `model` itself."""
    return getattr(model, WRAPPED, model)


def is_compiled(model: nn.Module) -> bool:
    """Return whether `torch.compile` or `Module.compile` was applied to any layer of `model`."""
    return any(
        original(layer) is not layer or vars(layer).get("_compiled_call_impl") is not None
        for layer in model.modules()
    )


def unwrap_(model: nn.Module) -> nn.Module:
    """Remove the wrappers of `torch.compile` from all layers of `model` in place, and return it."""
    model = original(model)
    for path, layer in reversed([*model.named_modules(remove_duplicate=False)]):
        if (wrapped := original(layer)) is not layer:
            parent, _, name = path.rpartition(".")
            setattr(model.get_submodule(parent), name, wrapped)
    return model
