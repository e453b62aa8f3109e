"""Switches the layers of a model between training and evaluation mode."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from torch import nn

STARTS_FROZEN = "_decentral_starts_frozen"  # marks a part that counts as frozen, but trains later


def mark_frozen_parts(module: nn.Module) -> None:
    """Let the parts that are frozen now keep their mode, even if they get `requires_grad`."""
    for part in _frozen_parts(module):
        vars(part)[STARTS_FROZEN] = True


def start_training(module: nn.Module) -> None:
    """Put `module` in training mode, except for the frozen parts that the user has put in eval.

    A layer that is in evaluation mode although it has trainable parameters, as after
    `from_pretrained`, trains with all of its parts.
    """
    kept = {layer: layer.training for part in _frozen_parts(module) for layer in part.modules()}
    module.train()
    _set_modes(kept)


@contextmanager
def evaluating(module: nn.Module) -> Iterator[None]:
    """Put `module` in evaluation mode, and give each layer its present mode again on exit."""
    modes = {layer: layer.training for layer in module.modules()}
    module.eval()
    try:
        yield
    finally:
        _set_modes(modes)


def _frozen_parts(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the frozen parts in evaluation mode that only layers in training mode enclose."""
    if not module.training:
        return
    # In `Sequential(*pretrained.children())`, a dropout layer belongs to the layers beside it.
    has_pretrained = any(_is_trainable(child) and not child.training for child in module.children())
    for child in module.children():
        if child.training or _is_trainable(child):
            yield from _frozen_parts(child)
        elif not has_pretrained or [*child.parameters(), *child.buffers()]:
            yield child


def _is_trainable(module: nn.Module) -> bool:
    is_marked = STARTS_FROZEN in vars(module)
    return not is_marked and any(parameter.requires_grad for parameter in module.parameters())


def _set_modes(modes: Mapping[nn.Module, bool]) -> None:
    """Set the `modes`, which list parents first. An override of `train` may have other effects."""
    for layer, mode in modes.items():
        if layer.training != mode:
            layer.train(mode)
    for layer, mode in modes.items():
        layer.training = mode
