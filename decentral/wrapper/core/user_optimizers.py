"""The user's own optimizers, as a `Replica` calls them."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from decentral.errors import UserError
from decentral.training.flat_model import local
from decentral.wrapper.core import bypass
from decentral.wrapper.core.collectives import Collectives
from decentral.wrapper.core.model import UserModel
from decentral.wrapper.core.nested import load_nested, state_of_nested


def innermost(optimizer: Any) -> Any:
    """The user's own optimizer, which Accelerate or Lightning Fabric may have put into one."""
    while hasattr(optimizer, "gradient_state") or hasattr(optimizer, "_strategy"):
        optimizer = optimizer.optimizer
    return optimizer


def scaler_of(wrapped: Any) -> Any:
    """The GradScaler of an optimizer of Accelerate, or of an optimizer or model of Fabric."""
    if hasattr(wrapped, "gradient_state"):
        return wrapped.scaler
    precision = getattr(getattr(wrapped, "_strategy", None), "precision", None)
    return getattr(precision, "scaler", None)


class UserOptimizers:
    """One or several optimizers of a model.

    They follow the gradient that backward left, or x.grad if a step rule has set that.

    Schedule-free ones train the parameters y, and remember z. The model to evaluate is x, with
    y = b x + (1 - b) z. Their `train` and `eval` put y or x into the parameters. To average two
    models is to average both parameters and z.

    moves_x_first: whether the rule may change x before it calls `step`.
    """

    def __init__(
        self,
        optimizers: Sequence[torch.optim.Optimizer],
        model: UserModel,
        collectives: Collectives,
        moves_x_first: bool,
    ):
        self.collectives = collectives
        self.defaults = getattr(optimizers[0], "defaults", {})  # not all call torch's __init__
        self._given, self._optimizers = optimizers, [innermost(each) for each in optimizers]
        self._model, self._moves_x_first = model, moves_x_first
        # Gets `state` once, right after the next step and so before any average.
        self.after_first_step: Callable[[dict[Tensor, dict[str, Any]]], None] | None = None
        self._exchanged: dict[Tensor, dict[str, Any]] | None = None  # inside of `exchanging`
        self._trains_later: bool | None = None  # inside of `evaluating`: the mode after that
        self.are_stepped_by_loop = False  # whether they have taken their step before `step_model`
        bypass.watch(self._optimizers)

    def expect_steps(self) -> None:
        """The loop has found the wrapped optimizer, so their steps need no warning."""
        bypass.stop_watching(self._optimizers)

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """Those of all optimizers."""
        return [group for each in self._optimizers for group in each.param_groups]

    @property
    def accumulates(self) -> bool:
        """Whether Accelerate waits for more gradients before the next step."""
        states = [getattr(each, "gradient_state", None) for each in self._given]
        return any(state is not None and not state.sync_gradients for state in states)

    @property
    def state(self) -> dict[Tensor, dict[str, Any]]:
        """A copy of what they remember, by parameter."""
        if self._exchanged is not None:
            return self._exchanged
        return {p: dict(state) for each in self._optimizers for p, state in each.state.items()}

    @contextmanager
    def exchanging(self) -> Iterator[None]:
        """Inside, `state` has what this process exchanges with other workers, to be changed."""
        state, moved = self.state, []
        for of_parameter in state.values() if self._model.reshards else ():
            for name, tensor in sorted(of_parameter.items()):
                if isinstance(tensor, Tensor) and tensor.dim():
                    shards = self._model.replica_groups.shards([tensor])
                    of_parameter[name] = flat = shards.collect([tensor], shards.empty())
                    moved.append((shards, flat, tensor))
        self._exchanged = state
        try:
            yield
        finally:
            self._exchanged = None
        for shards, flat, tensor in moved:
            shards.distribute(flat, [tensor])

    def step(self) -> None:
        """A step on the flat copy of the parameters."""
        if self._moves_x_first:
            self._model.scatter(buffers=False)
        direction = self._model.parameters.grad
        if direction is None:
            self.step_model()
        else:
            with self._model.with_gradient(direction):
                self.step_model()
        self._model.gather(buffers=False)

    def step_model(self) -> None:
        """A step on the model itself."""
        for optimizer in () if self.are_stepped_by_loop else self._given:
            self.collectives.step(optimizer)
        if self.after_first_step is not None:
            check, self.after_first_step = self.after_first_step, None
            check(self.state)

    def set_mode(self, trains: bool) -> None:
        """Call `train` or `eval` of the schedule-free optimizers."""
        if self._trains_later is not None:
            self._trains_later = trains
            return
        for optimizer in self._optimizers:
            if is_schedule_free(optimizer):
                optimizer.train() if trains else optimizer.eval()

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Inside, the parameters are those to evaluate, whatever mode the loop sets there."""
        if self._trains_later is not None:
            yield
            return
        trains = any(group.get("train_mode") for group in self.param_groups)
        self.set_mode(False)
        self._trains_later = trains
        try:
            yield
        finally:
            trains, self._trains_later = self._trains_later, None
            self.set_mode(trains)

    def remembered_models(self, parameters: Iterable[Tensor]) -> list[Tensor]:
        """z, for those of the parameters that schedule-free optimizers have, and sharded like them.

        Where there is no z yet, it is a copy of the parameter, because z will start from that.
        """
        free = [each for each in self._optimizers if is_schedule_free(each)]
        state_of = {p: each.state for each in free for g in each.param_groups for p in g["params"]}
        own = [(p, state_of[p].get(p, {}).get("z")) for p in parameters if p in state_of]
        return [p.detach().clone() if z is None else z for p, z in own]

    @torch.no_grad()
    def average_remembered(self, average: Callable[[Tensor], Any]) -> None:
        """Let `average` change z in place, as the parameters have been averaged."""
        models = self.remembered_models(self._model.named.values())
        if models:
            shards = self._model.replica_groups.shards(models)
            z = shards.collect(models, shards.empty())
            average(z)
            shards.distribute(z, models)

    def forget_not_finite(self) -> None:
        """Let what is not finite in their state start from 0."""
        for value in (value for state in self.state.values() for value in state.values()):
            if isinstance(value, Tensor) and value.dim() and value.is_floating_point():
                local(value).nan_to_num_(0.0, 0.0, 0.0)

    def add_param_group(self, group: dict[str, Any]) -> None:
        if len(self._optimizers) > 1:
            raise UserError(
                "one of several optimizers must get the parameter group; call its own"
                " add_param_group, and the next step notices"
            )
        self._optimizers[0].add_param_group(group)

    def nested_state(self) -> dict[str, Any]:
        """What a state dict needs beside `state` and `param_groups`."""
        return state_of_nested(self._optimizers)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that has the groups of all, one optimizer after another."""
        start = 0
        for optimizer in self._optimizers:
            own = optimizer.param_groups
            groups = state_dict["param_groups"][start : start + len(own)]
            start += len(own)
            numbers = [number for group in groups for number in group["params"]]
            state = {n: state_dict["state"][n] for n in numbers if state_dict["state"].get(n)}
            optimizer.load_state_dict({"state": state, "param_groups": groups})
            # torch makes new groups, but schedulers and the user hold the old ones.
            for group, loaded in zip(own, optimizer.param_groups, strict=True):
                group.update({key: value for key, value in loaded.items() if key != "params"})
            optimizer.param_groups = own
        load_nested(self._optimizers, state_dict)


def is_schedule_free(optimizer: torch.optim.Optimizer) -> bool:
    return any("train_mode" in group for group in optimizer.param_groups)
