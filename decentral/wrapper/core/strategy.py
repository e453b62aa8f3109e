"""The interface between the optimizer that `wrap` returns and the way in which workers communicate.

It is implemented by `Peers` (a process group), `ElasticPeers` (`decentral.launch`) and
`SiteStrategy` (a bucket).
"""

from abc import ABC, abstractmethod
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.errors import UserError
from decentral.utils.tensors import by_dtype
from decentral.wrapper.core.checks import (
    LoadedWeights,
    check_no_master_weights,
    check_scale,
    lacks_gradient_sync,
    only_creates_state,
)
from decentral.wrapper.core.model import UserModel
from decentral.wrapper.core.replica_groups import ReplicaGroups
from decentral.wrapper.core.state import State
from decentral.wrapper.core.user_optimizers import UserOptimizers


class GradScaling(NamedTuple):
    """What a GradScaler reports about the gradients of a step.

    Attributes:
        found_inf: Whether a gradient on this process is not finite.
        scale: The factor by which the gradients are scaled, or None if they have been unscaled.
    """

    found_inf: bool
    scale: Tensor | None


class Strategy(ABC):
    """Steps the user's optimizers and communicates with the other workers.

    `keeps_one_model` says whether all workers have the same model after every step.

    Attributes:
        is_new: Whether the run has not begun, so no step has been taken and no state loaded.
    """

    def __init__(self, model: UserModel, optimizers: UserOptimizers, keeps_one_model: bool = False):
        self.model = model
        self.optimizers = optimizers
        self.is_new = True
        self._loaded_weights = LoadedWeights(model)
        self._keeps_one_model = keeps_one_model
        self._has_state = False  # whether `state` includes the method's state
        self._has_stepped = False  # in this process
        self._uses_scaler = False  # whether a GradScaler called the last step

    @property
    def replica_groups(self) -> ReplicaGroups:
        return self.model.replica_groups

    @property
    @abstractmethod
    def steps(self) -> int:
        """The number of completed steps."""

    @property
    @abstractmethod
    def period(self) -> int | None:
        """The current number of steps between global averages, or None if it is not fixed."""

    @property
    @abstractmethod
    def bytes_sent(self) -> int:
        """The number of bytes that this process has sent for the method."""

    @abstractmethod
    def check_ready(self) -> None:
        """Raise an error if this worker cannot take another step."""

    @abstractmethod
    def restart(self) -> None:
        """Reset the method's state, and continue from the model's current weights."""

    @abstractmethod
    def resume(self, state_dict: dict[str, Any]) -> None:
        """Resume from an optimizer state loaded before `wrap`. All workers must call this."""

    def state(self) -> dict[Tensor, State]:
        """Return the per-parameter state of the user's optimizers and of the method."""
        state = self.optimizers.state
        for parameter, of_method in (self._method_state() if self._has_state else {}).items():
            state[parameter] = state.get(parameter, {}) | of_method
        return state

    def start_early(self) -> None:
        """Take the current weights as the run's initial model now, instead of in the first `step`.

        This is for loops that update the weights before they call `step`.
        """
        if self.is_new:
            self.restart()
            self._mark_started()

    def initialize_state(self) -> bool:
        """Detect and run the dummy step with which torch's checkpointing creates optimizer state.

        Returns:
            True if this was such a step (zero learning rate and gradients). Otherwise nothing is
            done.
        """
        if not (self.is_new and only_creates_state(self.model, self.optimizers.param_groups)):
            return False
        self._has_state = True
        self.optimizers.step_model()
        return True

    def step(
        self, loss: float | Tensor | None, tokens: float | Tensor, scaling: GradScaling | None
    ) -> None:
        """Take a local step with the gradients from `backward`, and run the exchanges that are due.

        `loss` and `tokens` describe this step's batch, and are None and 0 if unknown.
        """
        self._begin_step(loss)
        self._uses_scaler = scaling is not None
        if scaling is None:
            check_scale(self.model.module)
        elif self._skip_on_overflow(scaling.found_inf):
            return
        elif scaling.scale is not None:
            for (gradients,) in by_dtype(self.model.gradients()):
                torch._foreach_div_(gradients, scaling.scale)
        if self.is_new:
            self._begin_run()
            self._mark_started()
        if self._has_stepped:
            self._take_step(loss, tokens)
        else:
            self._take_first_step(loss, tokens)

    def _mark_started(self) -> None:
        """Record that the run has begun, so that `state` includes the method's state."""
        self.is_new = False
        self._has_state = True

    def _take_first_step(self, loss: float | Tensor | None, tokens: float | Tensor) -> None:
        """Take this process's first step, with one-time checks of the user's setup.

        Raises:
            UserError: If an optimizer keeps master weights that would overwrite averages, or if the
                worker's processes do not synchronize their gradients.
        """
        if not self._keeps_one_model:
            self.optimizers.after_first_step = check_no_master_weights
        gradients_differ = (
            lacks_gradient_sync(self.model, self.replica_groups)
            and not self._enable_gradient_sync()
        )
        self._take_step(loss, tokens)
        if gradients_differ and not self.optimizers.collectives.has_communicated:
            raise UserError(
                f"the ranks {self.replica_groups.local_ranks} train one model together, but they"
                " have different gradients; share the model by DistributedDataParallel or"
                " fully_shard before wrap"
            )
        self._has_stepped = True

    # What subclasses implement.

    @abstractmethod
    def _begin_step(self, loss: float | Tensor | None) -> None:
        """Validate the step, and adapt to changes that the loop has made to the model."""

    @abstractmethod
    def _skip_on_overflow(self, found_inf: bool) -> bool:
        """Return whether to skip this step because a GradScaler found an overflow on some process.

        `found_inf` says whether this process's gradients have overflowed.
        """

    @abstractmethod
    def _begin_run(self) -> None:
        """Validate the first gradient, and take the current model as the initial one."""

    @abstractmethod
    def _take_step(self, loss: float | Tensor | None, tokens: float | Tensor) -> None:
        """Step the user's optimizers with unscaled gradients, and run the exchanges."""

    @abstractmethod
    def _method_state(self) -> dict[Tensor, State]:
        """Return the method's state by parameter."""

    def _enable_gradient_sync(self) -> bool:
        """Average gradients within the replica group from now on. Return False if unsupported."""
        return False
