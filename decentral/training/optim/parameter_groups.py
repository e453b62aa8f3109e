"""Applies different optimizers or options to different parameters of a model.

A replica's optimizer gets one flat tensor, [D] or [n, D]. This module splits it into groups of
views [..., d]: by name, by their weight decay, or into hidden matrices and the rest. For an
optimizer that needs shapes, the groups hold one view for each parameter.
"""

import difflib
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor, nn

from decentral.config.schema import OptimizerConfig
from decentral.errors import UserError
from decentral.tasks.compiled import plain_name
from decentral.tasks.task import WithLoss, model_and_loss
from decentral.training.optim.needs_shapes import NeedsShapes
from decentral.training.optim.optimizers import MakeOptimizer, excluded
from decentral.training.optim.without_compiler import without_compiler
from decentral.training.shaped_optimizer import ShapedOptimizer

Group = tuple[int, tuple[tuple[str, Any], ...]]
"""The index of an optimizer, and the options of one of its parameter groups."""


def for_model(
    makes: Sequence[MakeOptimizer],
    chosen: OptimizerConfig,
    model: nn.Module,
    size_of: Callable[[Tensor], int] = torch.numel,
) -> MakeOptimizer:
    """Return a function that creates a single optimizer for the model's flat parameter tensor.

    `makes` has a factory for each optimizer in `chosen`, in the same order. `size_of` returns how
    many elements of a parameter the flat tensor holds, if it is a shard.

    Raises:
        UserError: if `chosen` has an optimizer for matrices, but the model has no hidden matrix,
            or if its `param_groups` do not fit the model.
    """
    parts = list(chosen.each.values())
    with_shapes = any(isinstance(make, NeedsShapes) for make in makes)
    has_groups = len(parts) == 2 or excluded(parts[0].options) != "none" or chosen.param_groups
    if not (has_groups or with_shapes):
        return makes[0]
    group_of = _grouping(chosen, model, with_shapes)
    places: dict[Group, list[slice]] = {}
    for parameter, place in _in_flat_tensor(model, size_of):
        slices = places.setdefault(group_of(parameter), [])
        if slices and slices[-1].stop == place.start:
            slices[-1] = slice(slices[-1].start, place.stop)
        else:
            slices.append(place)
    for number in {number for number, options in places if dict(options).get("weight_decay")}:
        if "weight_decay" not in _defaults(makes[number]):
            message = f"{parts[number].name} has no weight_decay; remove it"
            raise UserError(message, "optimizer.param_groups")
    # Records and methods read the rate of the first group, which should be `optimizer.lr`.
    order = sorted(places, key=lambda group: -dict(group[1]).get("lr", float("inf")))
    if with_shapes:
        trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
        names: dict[Group, list[str]] = {group: [] for group in order}
        for name, parameter in trained.items():
            names[group_of(parameter)].append(name)
        return _with_shapes(makes, names, {name: p.shape for name, p in trained.items()})
    return _on_views(makes, {group: places[group] for group in order})


def _grouping(
    chosen: OptimizerConfig, model: nn.Module, with_shapes: bool
) -> Callable[[Tensor], Group]:
    """Return a function that assigns each parameter of `model` to its group."""
    parts = list(chosen.each.values())
    named = _options_by_name(chosen, model)
    hidden = chosen_matrices(chosen, model)

    def group_of(parameter: Tensor) -> Group:
        number = 1 if len(parts) == 2 and id(parameter) not in hidden else 0
        options = named.get(parameter, {})
        if parts[number].name == "muon":
            options |= {} if with_shapes else {"shape": tuple(parameter.shape)}
        elif excluded(parts[number].options) != "none" and parameter.dim() <= 1:
            options["weight_decay"] = 0.0
        return number, tuple(sorted(options.items()))

    return group_of


def _defaults(make: MakeOptimizer) -> dict[str, Any]:
    group: Any = {"params": [torch.zeros(1)], "shape": (1, 1)}  # Muon needs a shape
    return make([group]).defaults


def _options_by_name(chosen: OptimizerConfig, model: nn.Module) -> dict[Tensor, dict[str, Any]]:
    """Return the options that `param_groups` gives to each parameter that it names."""
    trained = trained_by_name(model, remove_duplicate=False)
    result: dict[Tensor, dict[str, Any]] = {}
    for label, group in (chosen.param_groups or {}).items():
        key = f"optimizer.param_groups.{label}"
        options = group.model_dump(exclude={"params"}, exclude_none=True)
        for pattern in group.params:
            for name in _matching(pattern, trained, f"{key}.params"):
                earlier = result.setdefault(trained[name], {})
                for option, value in options.items():
                    if earlier.setdefault(option, value) != value:
                        message = f"another group already sets it for {name}; narrow a pattern"
                        raise UserError(message, f"{key}.{option}")
    return result


def trained_by_name(model: nn.Module, remove_duplicate: bool = True) -> dict[str, Tensor]:
    """Return the trainable parameters, by the names that they have in the user's model."""
    prefix = "model." if isinstance(model, WithLoss) else ""
    return {
        name.removeprefix(prefix): parameter
        for name, parameter in model.named_parameters(remove_duplicate=remove_duplicate)
        if parameter.requires_grad
    }


def _matching(pattern: str, names: Collection[str], key: str, what: str = "parameter") -> list[str]:
    """Return the `names` that match `pattern`, or lie in a module that does. Raise if none does."""
    pattern = plain_name(pattern)
    found = [n for n in names if fnmatchcase(n, pattern) or fnmatchcase(n, f"{pattern}.*")]
    if not found:
        close = [name for name in names if pattern.strip("*") in name][:3]
        close = close or difflib.get_close_matches(pattern, names, cutoff=0)
        raise UserError(
            f"{pattern!r} matches no trainable {what}; use the name of a module or a parameter,"
            f" with * for any text. The model has {', '.join(close) or 'none'}",
            key,
        )
    return found


def chosen_matrices(chosen: OptimizerConfig, model: nn.Module) -> set[int]:
    """Return the ids of the parameters that `optimizer.matrices` trains, if that is set.

    Raises:
        UserError: if one of the two optimizers would have no parameter.
    """
    if chosen.matrices is None:
        return set()
    trained = trained_by_name(model, remove_duplicate=False)
    if chosen.matrices.params is None:
        found = hidden_matrices(model)
    else:
        matrices = {name: parameter for name, parameter in trained.items() if parameter.dim() == 2}
        found = {
            id(matrices[name])
            for pattern in chosen.matrices.params
            for name in _matching(pattern, matrices, "optimizer.matrices.params", "matrix")
        }
    if not found:
        raise UserError(
            "the model has no matrices besides embeddings and its last layer; use one optimizer for"
            " all parameters, such as optimizer={name: adamw, lr: 3.0e-4}",
            "optimizer.matrices",
        )
    if found == {*map(id, trained.values())}:
        message = "must leave a parameter for optimizer.others, but names all; narrow a pattern"
        raise UserError(message, "optimizer.matrices.params")
    return found


def describe_split(chosen: OptimizerConfig, model: nn.Module) -> Iterator[str]:
    """Yield a line for each of two optimizers, with the matrices that it trains."""
    if chosen.matrices is None:
        return
    hidden, trained = chosen_matrices(chosen, model), trained_by_name(model)
    for (key, part), is_hidden in zip(chosen.each.items(), (True, False), strict=True):
        own = {name: p for name, p in trained.items() if (id(p) in hidden) == is_hidden}
        listed = _abbreviated([name for name, p in own.items() if p.dim() == 2], trained)
        if count := sum(p.dim() != 2 for p in own.values()):
            listed.append(f"{count} tensor{'s' * (count > 1)} of other shapes")
        size = sum(p.numel() for p in own.values())
        yield f"{key} ({part.name}) trains {size:,} parameters: {', '.join(listed)}"


def _abbreviated(names: Sequence[str], all_names: Collection[str]) -> list[str]:
    """Return `names` with * for the index of a layer, where that stands for no other name."""
    pattern_of = {name: re.sub(r"\b\d+\b", "*", name) for name in all_names}
    listed, total = Counter(map(pattern_of.get, names)), Counter(pattern_of.values())
    patterns = [pattern_of[name] for name in names]
    short = (p if 1 < listed[p] == total[p] else n for n, p in zip(names, patterns, strict=True))
    return [*dict.fromkeys(short)]


def _in_flat_tensor(
    model: nn.Module, size_of: Callable[[Tensor], int] = torch.numel
) -> Iterator[tuple[Tensor, slice]]:
    """Yield each trainable parameter with its slice of the flat parameter tensor."""
    start = 0
    for parameter in model.parameters():
        if parameter.requires_grad:
            yield parameter, slice(start, start + size_of(parameter))
            start += size_of(parameter)


def hidden_matrices(model: nn.Module) -> set[int]:
    """Return the ids of the trainable 2-D parameters, except embeddings and the last layer.

    The last layer is the last module that directly owns parameters. Stored runs and buckets depend
    on this rule.
    """
    model = model_and_loss(model)[0]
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

    def make(parameters: list[Tensor]) -> torch.optim.Optimizer:
        (flat,) = parameters
        views: list[tuple[Tensor, slice]] = []
        groups = {group: [flat[..., place] for place in slices] for group, slices in places.items()}
        for group, slices in places.items():
            views += zip(groups[group], slices, strict=True)
        optimizer = _for_groups(makes, groups)

        def set_view_gradients(*_: Any) -> None:
            for view, place in views:
                view.grad = None if flat.grad is None else flat.grad[..., place]

        def clear_view_gradients(*_: Any) -> None:  # they would keep a freed gradient alive
            for view, _place in views:
                view.grad = None

        optimizer.register_step_pre_hook(set_view_gradients)
        optimizer.register_step_post_hook(clear_view_gradients)
        return optimizer

    return make


def _with_shapes(
    makes: Sequence[MakeOptimizer],
    names: Mapping[Group, list[str]],
    shapes: Mapping[str, torch.Size],
) -> MakeOptimizer:
    """Return a factory for a `ShapedOptimizer` whose groups hold the parameters with `names`."""
    makes = [make.create if isinstance(make, NeedsShapes) else make for make in makes]
    shaped: Any = without_compiler(ShapedOptimizer)

    def create(parameters: Mapping[str, Tensor]) -> torch.optim.Optimizer:
        return _for_groups(makes, {g: [parameters[n] for n in each] for g, each in names.items()})

    return lambda parameters: shaped(*parameters, shapes, create)


def _for_groups(
    makes: Sequence[MakeOptimizer], groups: Mapping[Group, list[Tensor]]
) -> torch.optim.Optimizer:
    """Create each optimizer of `makes` with its parameter groups, and combine them into one."""
    optimizers = []
    for number, make in enumerate(makes):
        own: Any = [
            {"params": p, **dict(options)} for (n, options), p in groups.items() if n == number
        ]
        is_plain = len(own) == 1 and len(own[0]) == 1  # some classes do not accept groups
        optimizers.append(make(own[0]["params"] if is_plain else own))
    combined: Any = without_compiler(Combined)
    return optimizers[0] if len(optimizers) == 1 else combined(optimizers)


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
