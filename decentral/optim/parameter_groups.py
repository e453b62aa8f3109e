"""Optimizers that treat the parameters of a model differently.

A replica's optimizer gets one flat tensor, [D] or [n, D]. Here it becomes views, [..., d], in
groups: parameters with and without weight decay, or matrices and others.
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
"""The number of an optimizer, and the options of a parameter group there."""


def for_model(
    makes: Sequence[MakeOptimizer], chosen: OptimizerConfig, model: nn.Module
) -> MakeOptimizer:
    """A function that makes one optimizer for the flat tensor of the model's parameters.

    makes: what makes each optimizer of `chosen`, in order.

    Raises UserError if `chosen` has an optimizer for matrices and the model has none.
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
        own = places.setdefault(group_of(parameter), [])
        if own and own[-1].stop == place.start:
            own[-1] = slice(own[-1].start, place.stop)
        else:
            own.append(place)
    return _on_views(makes, places)


def _in_flat_tensor(model: nn.Module) -> Iterator[tuple[Tensor, slice]]:
    """Each parameter that trains, and its place in the flat tensor of all."""
    start = 0
    for parameter in model.parameters():
        if parameter.requires_grad:
            yield parameter, slice(start, start + parameter.numel())
            start += parameter.numel()


def hidden_matrices(model: nn.Module) -> set[int]:
    """The ids of the parameters with two dimensions, except embeddings and the last layer.

    The last layer is the last module that has parameters of its own.
    """
    layers = [layer for layer in model.modules() if list(layer.parameters(recurse=False))]
    ends = [layer for layer in layers if isinstance(layer, nn.Embedding)] + layers[-1:]
    at_ends = {id(parameter) for layer in ends for parameter in layer.parameters(recurse=False)}
    return {id(p) for p in model.parameters() if p.requires_grad and p.dim() == 2} - at_ends


def places_of_matrices(model: nn.Module) -> list[tuple[slice, torch.Size]]:
    """Where the `hidden_matrices` are in the flat tensor of the parameters, and their shapes."""
    hidden = hidden_matrices(model)
    return [(place, p.shape) for p, place in _in_flat_tensor(model) if id(p) in hidden]


def _on_views(makes: Sequence[MakeOptimizer], places: Mapping[Group, list[slice]]) -> MakeOptimizer:
    """A function that makes one optimizer for a flat tensor, whose parts are in several groups.

    It reads the gradient of the flat tensor, so callers see no difference.
    """
    combined: Any = without_compiler(Combined)

    def make(parameters: list[Tensor]) -> torch.optim.Optimizer:
        (flat,) = parameters
        views: list[tuple[Tensor, slice]] = []
        groups: list[list[Any]] = [[] for _ in makes]
        for (number, options), own in places.items():
            mine = [flat[..., place] for place in own]
            groups[number].append({"params": mine, **dict(options)})
            views += zip(mine, own, strict=True)
        each = [make(own) for make, own in zip(makes, groups, strict=True)]
        optimizer = each[0] if len(each) == 1 else combined(each)

        def hand_over(*_: Any) -> None:
            for view, place in views:
                view.grad = None if flat.grad is None else flat.grad[..., place]

        optimizer.register_step_pre_hook(hand_over)
        return optimizer

    return make


class Combined(torch.optim.Optimizer):
    """Several optimizers as one, which has all their parameter groups and their state."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]):
        super().__init__([group for each in optimizers for group in each.param_groups], {})
        self._optimizers = optimizers

    def step(self) -> None:  # type: ignore[override]
        """One step of each optimizer."""
        start = 0
        for optimizer in self._optimizers:
            # Set at each step, because load_state_dict replaces the groups and the state.
            stop = start + len(optimizer.param_groups)
            optimizer.param_groups, optimizer.state = self.param_groups[start:stop], self.state
            optimizer.step()
            start = stop
