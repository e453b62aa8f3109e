"""`LocalOptimizer`, with which a replica computes its gradient and takes its local step."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from decentral.core.comm import Comm
from decentral.core.gradient import Gradient
from decentral.core.passes import Passes
from decentral.core.segment import Segment


class LocalOptimizer:
    """Applies a torch optimizer to the flat parameters of all workers, at a constant rate.

    training/worker_optimizer.py adds learning-rate schedules, and workers that skip steps.

    Args:
        gradient: The parameters and the function that computes their gradient.
        make_optimizer: Creates the torch optimizer for a list of tensors.
        counted: The part of the parameters that counts in norms. See `Passes`.
    """

    def __init__(
        self,
        gradient: Gradient,
        make_optimizer: Callable[[list[Tensor]], Optimizer],
        counted: slice = slice(None),
    ):
        self.passes = Passes(gradient, counted)
        self.optimizer = make_optimizer([gradient.parameters])
        self._x = gradient.parameters

    @property
    def overflowed(self) -> Tensor | None:
        """The workers whose last gradient is unusable, bool [...], or None if none can be."""

    def start_step(self, step: int, comm: Comm, correction: Tensor | None) -> Callable[[], None]:
        """Compute the gradient, and return a function that steps the workers that train in `step`.

        Args:
            step: The step whose batch is used.
            comm: Counts the computation for the simulated clock.
            correction: A term to add to the gradient, [..., D].
        """
        self.passes.compute_gradient(step, comm)
        gradient = self.passes.gradient.value
        return partial(self.descend, gradient if correction is None else gradient + correction)

    def descend(self, direction: Tensor) -> None:
        """Step the optimizer with `direction`, [..., D], as the gradient."""
        self._x.grad = direction.contiguous()
        self.optimizer.step()

    def prepare_common_step(self, mean: Tensor, comm: Comm, step: int) -> None:
        """Make sure that all workers will take the same step with their `mean` gradient."""

    def following(self, segment: Segment) -> AbstractContextManager[None]:
        """Return the context in which the optimizer has its options for `segment`."""
        return nullcontext()

    def step_schedule(self, segment: Segment, step: int) -> None:
        """Advance the learning-rate schedule past `step`, also if the optimizer has skipped it."""

    def state_dict(self) -> dict[str, Any]:
        """Return the entries for the replica's state. The tensors are not copied."""
        return {"optimizer": self.optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the entries of `state_dict` from a replica's state."""
        self.optimizer.load_state_dict(state["optimizer"])
