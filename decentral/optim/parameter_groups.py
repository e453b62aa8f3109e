"""Applies different optimizers or options to different parameters of a model.

A replica's optimizer gets one flat tensor, [D] or [n, D]. This module splits it into groups of
views [..., d]: parameters with and without weight decay, or hidden matrices and the rest.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from decentral.config.schema import OptimizerConfig
from decentral.errors import UserError
from decentral.optim.optimizers import MakeOptimizer, excluded
from decentral.optim.without_compiler import without_compiler

Group = tuple[int, tuple[tuple[str, Any], ...]]
"""The index of an optimizer, and the options of one of its parameter groups."""


def for_model(
    makes: Sequence[MakeOptimizer], chosen: OptimizerConfig, model: nn.Module
) -> MakeOptimizer:
    """Return a function that creates a single optimizer for the model's flat parameter tensor.

    Args:
        makes: a factory for each optimizer in `chosen`, in the same order.
        chosen: the config's `optimizer` section.
        model: the model, whose parameter shapes determine the groups.

    Raises:
        UserError: if `chosen` has an optimizer for matrices, but the model has no hidden matrix.
    """
    parts = list(chosen.each.values())
    if len(parts) == 1 and excluded(parts[0].options) == "none":
        return makes[0]
    hidden = hidden_matrices(model)
    if len(parts) == 2 and not hidden:
        raise UserError(
            "the model has no matrices besides embeddings and its last layer; use one optimizer for"
            " all parameters, such as optimizer={name: adamw, lr: 3.0e-4}",
            "optimizer.matrices",
        )

    def group_of(parameter: Tensor) -> Group:
        number = 1 if len(parts) == 2 and id(parameter) not in hidden else 0
        if parts[number].name == "muon":
            return number, (("shape", tuple(parameter.shape)),)
        decays = excluded(parts[number].options) == "none" or parameter.dim() > 1
        return number, () if decays else (("weight_decay", 0.0),)

    places: dict[Group, list[slice]] = {}
    for parameter, place in _in_flat_tensor(model):
        slices = places.setdefault(group_of(parameter), [])
        if slices and slices[-1].stop == place.start:
            slices[-1] = slice(slices[-1].start, place.stop)
        else:
            slices.append(place)
    return _on_views(makes, places)


def _in_flat_tensor(model: nn.Module) -> Iterator[tuple[Tensor, slice]]:
    """Yield each trainable parameter with its slice of the flat parameter tensor."""
    start = 0
    for parameter in model.parameters():
        if parameter.requires_grad:
            yield parameter, slice(start, start + parameter.numel())
            start += parameter.numel()


def hidden_matrices(model: nn.Module) -> set[int]:
    """Return the ids of the trainable 2-D parameters, except embeddings and the last layer.

    The last layer is the last module that directly owns parameters.
    """
    layers = [layer for layer in model.modules() if list(layer.parameters(recurse=False))]
    ends = [layer for layer in layers if isinstance(layer, nn.Embedding)] + layers[-1:]
    at_ends = {id(parameter) for layer in ends for parameter in layer.parameters(recurse=False)}
    return {id(p) for p in model.parameters() if p.requires_grad and p.dim() == 2} - at_ends


def places_of_matrices(model: nn.Module) -> list[tuple[slice, torch.Size]]:
    """Return the slice in the flat parameter tensor, and the shape, of each hidden matrix."""
    hidden = hidden_matrices(model)
    return [(place, p.shape) for p, place in _in_flat_tensor(model) if id(p) in hidden]


def _on_views(makes: Sequence[MakeOptimizer], places: Mapping[Group, list[slice]]) -> MakeOptimizer:
    """Return a factory for an optimizer whose parameter groups are slices of one flat tensor.

    `makes` holds the factories of the underlying optimizers. `places` maps each group, given as
    (index into `makes`, group options), to its slices. Gradients are read from the flat tensor.
    """
    combined: Any = without_compiler(Combined)

    def make(parameters: list[Tensor]) -> torch.optim.Optimizer:
        (flat,) = parameters
        views: list[tuple[Tensor, slice]] = []
        groups: list[list[Any]] = [[] for _ in makes]
        for (number, options), slices in places.items():
            group_views = [flat[..., place] for place in slices]
            groups[number].append({"params": group_views, **dict(options)})
            views += zip(group_views, slices, strict=True)
        optimizers = [make(group) for make, group in zip(makes, groups, strict=True)]
        optimizer = optimizers[0] if len(optimizers) == 1 else combined(optimizers)

        def set_view_gradients(*_: Any) -> None:
            for view, place in views:
                view.grad = None if flat.grad is None else flat.grad[..., place]

        optimizer.register_step_pre_hook(set_view_gradients)
        return optimizer

    return make


class Combined(torch.optim.Optimizer):
    """An optimizer that wraps several optimizers, and holds their parameter groups and state."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]):
        super().__init__([group for each in optimizers for group in each.param_groups], {})
        self._optimizers = optimizers

    def step(self) -> None:  # type: ignore[override]
        """Step each of the wrapped optimizers."""
        start = 0
        for optimizer in self._optimizers:
            # Set at each step, because load_state_dict replaces the groups and the state.
            stop = start + len(optimizer.param_groups)
            optimizer.param_groups, optimizer.state = self.param_groups[start:stop], self.state
            optimizer.step()
            start = stop
