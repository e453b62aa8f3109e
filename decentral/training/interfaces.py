"""What a replica is built from: a gradient, an outer optimizer, and a codec for messages."""

from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor, nn

from decentral.training.flat_model import Layout
from decentral.training.host_threads import host_threads
from decentral.training.segment import Batches


class Gradient(Protocol):
    """Losses and gradients at `parameters`, each worker's on its own batch.

    See module_gradient.py for one worker, and stacked_gradient.py for all workers at once.
    """

    parameters: Tensor  # [..., D], trained in place
    layout: Layout  # of the model's tensors in `parameters`
    buffers: Tensor  # [..., B], float buffers such as BatchNorm statistics; B may be 0
    counters: dict[str, Tensor]  # integer buffers, [..., *shape]
    batches: Batches  # which batches a step takes
    measures: bool  # whether a call also computes `variance`
    variance: Tensor | None  # [...], of the gradients of the step's batches

    @property
    def value(self) -> Tensor:
        """The gradient that the last call computed, [..., D]."""
        ...

    def __call__(self, step: int) -> Tensor:
        """Compute the gradient on the batch of `step`, and return the losses, [...].

        The gradient is in `value` and in `parameters.grad`.
        """
        ...

    def losses(self, step: int) -> Tensor:
        """The losses of the same batch, [...], without a gradient."""
        ...


class GradientOfSome(Gradient, Protocol):
    """The gradient of stacked workers that are at different steps."""

    def for_workers(self, rows: Sequence[int], steps: Sequence[int]) -> Tensor:
        """Compute only these rows of `value`, each at its own step. Returns their losses."""
        ...


class Outer:
    """What turns a global average into the next model: see algorithms/outer.py.

    Its state is in tensors like x, and in counts, which are the same for all workers.
    """

    equation: str
    uses_lr = False
    """Whether `step` depends on the local learning rate."""
    needs_matrices = False
    """Whether it needs whole matrices, so that `for_model` must tell it where they are."""
    remembers: tuple[str, ...] = ("outer_model", "outer_momentum")
    """Names of the tensors in its state that have the shape of x."""
    counts: tuple[str, ...] = ()
    """Names of the single numbers in its state."""

    def for_model(self, model: nn.Module) -> "Outer":
        """The optimizer for the flat parameters of `model`."""
        return self

    def for_matrices(self, places: Sequence[tuple[slice, torch.Size]]) -> "Outer":
        """The same, where only the places and shapes of the hidden matrices are known."""
        return self

    def start(self, x: Tensor, fragments: int = 1) -> dict[str, Tensor]:
        """The first state, where x is the initial model. So many `fragments` of x take
        their steps in turn."""
        zeros = {name: torch.zeros_like(x) for name in self.remembers}
        counts = x.new_zeros((*x.shape[:-1], fragments), dtype=torch.float32)
        return zeros | {"outer_model": x.clone()} | {name: counts.clone() for name in self.counts}

    def message(self, x: Tensor, state: dict[str, Tensor]) -> Tensor:
        """What neighbours are sent, where x is a worker's own model."""
        return x

    def step(self, x: Tensor, state: dict[str, Tensor], lr: float) -> None:
        """Replace the global average in x by the next model; `lr` is the local learning rate."""
        raise NotImplementedError

    def apply(
        self, average: Tensor, state: dict[str, Tensor], lr: float, threads: int | None = None
    ) -> Tensor:
        """Take `step` where the state is, with so many threads, and return the next model.

        If `average` has the device and dtype of the outer model, no copy is made: it is the result.
        """
        new = average.to(state["outer_model"])
        with host_threads(threads):
            self.step(new, state, lr)
        return new


class Compressor:
    """A codec for messages: see algorithms/compression.py."""

    sparse = False
    """Whether only a few numbers are sent. Workers then gather whole messages, and do not each add
    up one piece."""

    def encode(self, x: Tensor, key: Tensor) -> Tensor:
        """[..., D] to bytes, uint8 [..., M]; `key` [...] holds random bits."""
        raise NotImplementedError

    def decode(self, message: Tensor, like: Tensor) -> Tensor:
        """The floats of a message, with the dtype and the last axis of `like`."""
        raise NotImplementedError

    def size(self, like: Tensor) -> int:
        """Bytes of the message for a tensor like this one, [D]."""
        return self.encode(like, torch.zeros((), dtype=torch.int64)).numel()
