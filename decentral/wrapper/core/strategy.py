"""What the optimizer of `wrap` asks of the way in which workers exchange.

There are three: `Peers` over a process group (peers.py), `ElasticPeers` under `decentral.launch`
(elastic.py), and `SiteStrategy` through a bucket (site.py).
"""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, ClassVar

import torch
from torch import Tensor

from decentral.errors import UserError
from decentral.training.flat_model import copy_tensors
from decentral.wrapper.core.checks import LoadedWeights
from decentral.wrapper.core.model import UserModel
from decentral.wrapper.core.replica_groups import ReplicaGroups
from decentral.wrapper.core.state import PREFIX, PROGRESS, State
from decentral.wrapper.core.user_optimizers import UserOptimizers


class Strategy:
    """Takes the steps of a user's model and optimizers, and exchanges with other workers.

    The methods that do nothing here are right for a worker that never waits for another.

    is_new: whether nobody has taken a step or loaded a state.
    has_state: whether `state` has what the method remembers.
    has_scaler: whether a GradScaler has called the last step.
    told: a loss and tokens for the next step, where a trainer calls that without arguments.
    """

    refuses: ClassVar[Mapping[str, str]] = {}
    """The calls that it does not offer, each with what to do instead."""

    def __init__(self, model: UserModel, optimizers: UserOptimizers):
        self.model, self.optimizers = model, optimizers
        self.loaded_weights = LoadedWeights(model)
        self.is_new, self.has_state, self.has_scaler = True, False, False
        self.keeps_one_model = False  # whether all workers have the same model after every step
        self.told: tuple[float | Tensor, int] | None = None

    def require(self, call: str) -> None:
        """Raise UserError if this strategy does not offer the call."""
        if call in self.refuses:
            raise UserError(self.refuses[call])

    @property
    def replica_groups(self) -> ReplicaGroups:
        return self.model.replica_groups

    @property
    def steps(self) -> int:
        raise NotImplementedError

    @property
    def period(self) -> int | None:
        raise NotImplementedError

    @property
    def bytes_sent(self) -> int:
        raise NotImplementedError

    @property
    def is_finished(self) -> bool:
        return False

    @property
    def only_averages_models(self) -> bool:
        """Whether the method takes a plain local step, and then needs nothing but the model."""
        return True

    # A step, in the order of the calls.

    def check_ready(self) -> None:
        """Raise an error if the worker can take no more steps."""
        raise NotImplementedError

    def begin_step(self, loss: float | Tensor | None) -> None:
        """Check a step, and follow what the loop has changed. `backward` has left a gradient."""
        raise NotImplementedError

    def mean_of_all(self, value: Tensor) -> Tensor:
        """The mean over all processes that take their steps together, the same on each."""
        return self.replica_groups.mean(value)

    def any_overflows(self, own: bool) -> bool:
        """Whether a GradScaler has found an infinity on a process that this step depends on."""
        found = torch.tensor(float(own), device=self.model.parameters.device)
        return bool(self.mean_of_all(found) > 0)

    def skip_step(self) -> None:
        """Forget the gradient, because a GradScaler has found an infinity."""

    def begin_run(self) -> None:
        """Check the first gradient, and take the present model as the start."""
        raise NotImplementedError

    def unite(self) -> bool:
        """Let the processes of a worker share their gradients, if the strategy can see to that."""
        return False

    def step(self, loss: float | Tensor | None, tokens: float | Tensor) -> None:
        """Take the local step, and exchange what is due."""
        raise NotImplementedError

    # What else the loop may call: see `AveragingOptimizer`.

    def average_gradients(self) -> None:
        pass

    def rests(self) -> bool:
        return False

    def join(self) -> AbstractContextManager[None]:
        return nullcontext()

    def close(self) -> None:
        pass

    def restart(self) -> None:
        raise NotImplementedError

    # The model and the state.

    @torch.no_grad()
    def copy_model(self) -> list[Tensor]:
        """Flat copies of what is averaged of this worker's model."""
        self.model.gather()
        return [flat.clone() for flat in self.model.flat]

    @torch.no_grad()
    def set_model(self, copies: Sequence[Tensor]) -> None:
        """Let the model have the values that `copy_model` has returned."""
        copy_tensors(copies, self.model.flat)
        self.model.scatter()

    def means_of(self, own: Sequence[Tensor], purpose: str) -> list[Tensor]:
        """The model of all workers, where `own` is what `copy_model` has returned."""
        raise NotImplementedError

    def means_of_different(self, tensors: Sequence[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
        """Those of the tensors that differ between workers, and this process's part of each mean.

        A worker that cannot reach the others finds none.
        """
        return [], []

    def state(self) -> dict[Tensor, State]:
        """What the optimizers and the method remember, by parameter and sharded like it."""
        state = self.optimizers.state
        for parameter, own in (self.state_of_method() if self.has_state else {}).items():
            state[parameter] = state.get(parameter, {}) | own
        return state

    def state_of_method(self) -> dict[Tensor, State]:
        raise NotImplementedError

    def has_loaded_state(self) -> bool:
        """Whether the user's optimizers have loaded the state of a wrapped one before `wrap`."""
        return any(PREFIX + PROGRESS in state for state in self.optimizers.state.values())

    def take_loaded_state(self, state_dict: dict[str, Any]) -> None:
        """Go on from that state, which is `state_dict`. All workers must call this."""
        raise NotImplementedError
