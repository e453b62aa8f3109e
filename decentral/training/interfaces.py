"""The interfaces of a replica's components: the gradient, an average and the outer optimizer."""

from collections.abc import Callable, Sequence
from typing import Protocol

import torch
from torch import Tensor, nn

from decentral.core.gradient import Gradient
from decentral.training.model.flat_model import FlatModel
from decentral.utils.host_threads import host_threads


class EditableGradient(Gradient, Protocol):
    """The gradient of workers whose models a task's hooks can change."""

    def edit(self, function: Callable[[FlatModel], None]) -> None:
        """Call `function` with each worker's model, and keep what it changes."""
        ...


class Outer:
    """An outer optimizer, which turns a global average into the next model (algorithms/outer.py).

    Its state consists of tensors with the shape of x, and of counters that are equal on all
    workers.
    """

    equation: str
    uses_lr = False
    """Whether `step` depends on the local learning rate."""
    needs_matrices = False
    """Whether the optimizer needs whole matrices, whose positions `for_model` must provide."""
    remembers: tuple[str, ...] = ("outer_model", "outer_momentum")
    """Names of the state tensors that have the shape of x."""
    counts: tuple[str, ...] = ()
    """Names of the scalar counters in the state."""

    def for_model(self, model: nn.Module) -> Outer:
        """Return the optimizer configured for the flat parameters of `model`."""
        return self

    def for_matrices(self, places: Sequence[tuple[slice, torch.Size]]) -> Outer:
        """Return the optimizer configured for a model's hidden weight matrices.

        `places` holds each matrix's slice in the flat parameters, and its shape.
        """
        return self

    def start(self, x: Tensor, fragments: int = 1) -> dict[str, Tensor]:
        """Return the initial state.

        Args:
            x: The initial model, [..., D].
            fragments: The number of fragments of x that take their outer steps in turn. Each has
                separate counters.
        """
        zeros = {name: torch.zeros_like(x) for name in self.remembers}
        counts = x.new_zeros((*x.shape[:-1], fragments), dtype=torch.float32)
        return zeros | {"outer_model": x.clone()} | {name: counts.clone() for name in self.counts}

    def message(self, x: Tensor, state: dict[str, Tensor]) -> Tensor:
        """Return the tensor to send to neighbours, given a worker's local model `x`."""
        return x

    def step(self, x: Tensor, state: dict[str, Tensor], lr: float) -> None:
        """Replace the global average in `x` by the next model, in place.

        Args:
            x: The global average, [..., D].
            state: The state from `start`, which is updated in place.
            lr: The learning rate of the local optimizer.
        """
        raise NotImplementedError

    def apply(
        self, average: Tensor, state: dict[str, Tensor], lr: float, threads: int | None = None
    ) -> Tensor:
        """Take an outer step from the global `average`, and return the next model.

        The step runs on the device of `state`, with `threads` CPU threads. `lr` is the local
        learning rate. `average` is updated in place if it has the outer model's device and dtype.
        """
        new = average.to(state["outer_model"])
        with host_threads(threads):
            self.step(new, state, lr)
        return new
