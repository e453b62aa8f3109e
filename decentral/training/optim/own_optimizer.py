"""Runs a user's optimizer class: on flat parameters if that is equivalent, or else with shapes.

A plain loop gives the optimizer each parameter in its own shape. It is faster to give it one flat
tensor that holds a model, or the models of all simulated workers. In both cases, averages change
the parameters between two steps. A new worker gets the mean state of an element-wise optimizer, and
otherwise one worker's state.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.config.options import keep_results
from decentral.config.user_code import named_object
from decentral.errors import UserError
from decentral.training.optim.element_wise import OptimizerProbe, take_steps
from decentral.training.optim.needs_shapes import (
    NeedsShapes,
    obstacle_between_steps,
    obstacle_with_shapes,
)
from decentral.utils.generators import forked_generators, seed_generators

MAX_NOISE = 3e-3  # as a fraction of a parameter's change in the trial steps


def own_class(name: str, key: str) -> type[Optimizer]:
    """Return the class that `name` stands for. Nothing is called unless it is an optimizer."""
    kind = named_object(name, key)
    if not (isinstance(kind, type) and issubclass(kind, Optimizer)):
        raise UserError(
            f"must be a subclass of torch.optim.Optimizer, and not an instance; got {name}", key
        )
    return kind


class OwnOptimizer(Optimizer):
    """Steps `inner`, which may overwrite its gradients, or assign a new `p.data`."""

    def __init__(self, inner: Optimizer):
        super().__init__(inner.param_groups, inner.defaults)
        self.state = inner.state
        self._inner = inner

    def step(self) -> None:  # type: ignore[override]
        """Update the parameters in place, and leave their gradients unchanged."""
        held = [(p, p.data, p.grad) for group in self.param_groups for p in group["params"]]
        if all(gradient is None for _, _, gradient in held):
            return
        for p, _, gradient in held:
            p.grad = None if gradient is None else gradient.clone()
            p.data = p.data.contiguous()
        # Set at each step, because load_state_dict replaces the groups and the state.
        self._inner.param_groups, self._inner.state = self.param_groups, self.state
        try:
            self._inner.step()
        finally:
            for p, data, gradient in held:
                p.data, p.grad = data.copy_(p.data), gradient


@dataclass(frozen=True)
class Inexact:
    """The factory of an optimizer whose trial steps can be repeated only approximately."""

    create: Callable[[list[Any]], Optimizer]

    def __call__(self, parameters: list[Any]) -> Optimizer:
        return self.create(parameters)


def own_factory(
    kind: type[Optimizer], options: dict[str, Any], key: str
) -> Callable[[list[Any]], Optimizer]:
    """Return a function that creates `kind`. Raise UserError if a run cannot use it."""
    options = {
        o: tuple(value) if isinstance(value, list) else value for o, value in options.items()
    }
    hashable = tuple(options.items())  # for the caches of the trials

    def make(parameters: list[Any]) -> Optimizer:
        return OwnOptimizer(kind(parameters, **options))

    with forked_generators():
        seed_generators(0)  # so that all processes judge an optimizer with noise alike
        try:
            kind([nn.Parameter(torch.zeros(2, 2))], **options)
        except Exception as error:
            raise UserError(f"{kind.__name__} refuses its options: {error}", key) from None
        if all(_works_flat(kind, hashable, rough) for rough in (True, False)):
            return make
        obstacle = _obstacle(kind, hashable, key == "optimizer.matrices")
        if obstacle is None:
            return NeedsShapes(make)
        if all(_works_flat(kind, hashable, r, MAX_NOISE) for r in (True, False)):
            return Inexact(make)
        remedy = "Use it in your own training loop, with decentral launch"
        if key == "optimizer" and _obstacle(kind, hashable, True) is None:
            remedy = "It works for matrices: set it as optimizer.matrices, and add optimizer.others"
    raise UserError(f"{kind.__name__} {obstacle}. {remedy}", f"{key}.name")


@keep_results
def _obstacle(kind: Any, options: tuple[tuple[str, Any], ...], only_matrices: bool) -> str | None:
    """Return why `kind` cannot be used even if each parameter has its own shape, or None."""
    return obstacle_with_shapes(
        lambda x, **given: OwnOptimizer(kind(x, **dict(options) | given)), only_matrices
    )


@keep_results
def _works_flat(
    kind: Any, options: tuple[tuple[str, Any], ...], rough: bool, tolerance: float | None = None
) -> bool:
    """Return whether `kind` takes a plain loop's steps on flat tensors, also after a resume."""
    with suppress(Exception):  # for example, because it needs two dimensions
        probe = OptimizerProbe(
            lambda x, **given: OwnOptimizer(kind(x, **given)), dict(options), rough, tolerance
        )
        if not probe.is_element_wise():
            return False
        start, gradients = probe.start[0], probe.gradients[:, 0]
        if obstacle_between_steps(probe.make, start, gradients, probe.is_plain):
            return False
        optimizer = probe.make(start)
        take_steps(optimizer, start, gradients[:2])
        return all(
            isinstance(p, Tensor) and all(_is_usual(value, p) for value in state.values())
            for p, state in optimizer.state.items()
        )
    return False


def _is_usual(value: Any, parameter: Tensor) -> bool:
    """Return whether an entry of the state can be averaged, and split among workers."""
    if isinstance(value, Tensor):
        return value.shape in ((), parameter.shape)
    return isinstance(value, int | float | None)
