"""The interfaces of a replica's components: the gradient, an average and the outer optimizer."""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

import torch
from torch import Tensor, nn

from decentral.training.model.flat_model import FlatModel, Layout
from decentral.training.model.gradients import Reduction
from decentral.training.segment import Batches
from decentral.utils.host_threads import host_threads


class Gradient(Protocol):
    """Computes losses and gradients at `parameters`, on a separate batch for each worker.

    See module_gradient.py for one worker, and simulator/stacked_gradient.py for all workers.
    """

    parameters: Tensor  # [..., D], trained in place
    layout: Layout  # of the model's tensors in `parameters`
    buffers: Tensor  # [..., B], float buffers such as BatchNorm statistics; B may be 0
    counters: dict[str, Tensor]  # integer buffers, [..., *shape]
    batches: Batches  # which batches a step takes
    reduction: Reduction  # how their gradients become the gradient of the step
    measures: bool  # whether a call also computes `variance`
    variance: Tensor | None  # [...], of the gradients of the step's batches

    @property
    def value(self) -> Tensor:
        """The gradient that the last call computed, [..., D]."""
        ...

    def __call__(self, step: int) -> Tensor:
        """Compute the gradient on the batch of `step`, and return the losses, [...].

        The gradient is stored in `value` and in `parameters.grad`.
        """
        ...

    def losses(self, step: int) -> Tensor:
        """Return the losses on the batch of `step`, [...], without computing a gradient."""
        ...


class EditableGradient(Gradient, Protocol):
    """The gradient of workers whose models a task's hooks can change."""

    def edit(self, function: Callable[[FlatModel], None]) -> None:
        """Call `function` with each worker's model, and keep what it changes."""
        ...


class GradientOfSome(Gradient, Protocol):
    """The gradient of stacked workers that are at different steps."""

    def for_workers(self, rows: Sequence[int], steps: Sequence[int]) -> Tensor:
        """Compute the gradients of the workers `rows` only, and return their losses.

        Worker `rows[i]` uses its batch of step `steps[i]`. The gradients are stored in `value`.
        """
        ...


class PendingAverage(NamedTuple):
    """An average whose parts leave one after the other. It is applied whole or not at all.

    Attributes:
        parts: The ranges of the flat tensor, from its end to its beginning.
        send: Sends one of `parts`, which must then stay unchanged.
        finish: Waits for all parts, and replaces the tensor by the average.
    """

    parts: Sequence[slice]
    send: Callable[[slice], None]
    finish: Callable[[], object]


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
