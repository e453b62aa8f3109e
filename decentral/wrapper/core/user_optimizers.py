"""Presents the user's optimizers to a replica as a single optimizer of the flat parameters."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from decentral.errors import UserError
from decentral.training.model.flat_model import local
from decentral.wrapper.core import bypass
from decentral.wrapper.core.collectives import Collectives
from decentral.wrapper.core.model import UserModel, parameters_in
from decentral.wrapper.core.nested import find_nested, load_nested, state_of_nested


def innermost(optimizer: Any) -> Any:
    """Return the user's optimizer without the wrappers of Accelerate or Lightning Fabric."""
    while hasattr(optimizer, "gradient_state") or hasattr(optimizer, "_strategy"):
        optimizer = optimizer.optimizer
    return optimizer


def scaler_of(wrapped: Any) -> Any:
    """Return the GradScaler of an Accelerate optimizer, or of a Fabric optimizer or model."""
    if hasattr(wrapped, "gradient_state"):
        return wrapped.scaler
    precision = getattr(getattr(wrapped, "_strategy", None), "precision", None)
    return getattr(precision, "scaler", None)


class UserOptimizers:
    """Presents the user's optimizers as one optimizer of the flat parameters x.

    They use the gradients from `backward`, or x.grad if the method has set it.

    Schedule-free optimizers train the parameters y and keep a second sequence z. The model to
    evaluate is w, with y = b w + (1 - b) z; their `train` and `eval` put y or w into the
    parameters. Averaging such models means averaging both the parameters and z.

    `collectives` checks that a step does not communicate with other workers. `moves_x_first` says
    whether the method may change x before it calls `step`.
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
        # Called once with `state` after the next step, before any average.
        self.after_first_step: Callable[[dict[Tensor, dict[str, Any]]], None] | None = None
        self._exchanged: dict[Tensor, dict[str, Any]] | None = None  # inside of `exchanging`
        self._trains_later: bool | None = None  # inside of `evaluating`: the mode after that
        self.are_stepped_by_loop = False  # whether they have taken their step before `step_model`
        self.refuses_steps = True  # False for a trainer, which routes its steps itself
        bypass.watch(self._optimizers)

    def expect_steps(self) -> None:
        """Let the loop step its original optimizers, until the next `step_model`."""
        bypass.stop_watching(self._optimizers)

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The parameter groups of all optimizers."""
        return [group for each in self._optimizers for group in each.param_groups]

    @property
    def nested(self) -> list[torch.optim.Optimizer]:
        """The inner optimizers whose state `state` omits, as in ZeroRedundancyOptimizer."""
        return [inner for inner, _ in find_nested(self._optimizers).values()]

    @property
    def accumulates(self) -> bool:
        """Whether Accelerate waits for more gradients before the next step."""
        states = [getattr(each, "gradient_state", None) for each in self._given]
        return any(state is not None and not state.sync_gradients for state in states)

    def sparse_parameters(self) -> set[Tensor]:
        """Return the parameters whose optimizer requires sparse gradients."""
        sparse = [each for each in self._optimizers if isinstance(each, torch.optim.SparseAdam)]
        return {p for each in sparse for p in parameters_in(each.param_groups)}

    @property
    def state(self) -> dict[Tensor, dict[str, Any]]:
        """A shallow copy of the optimizers' state, by parameter."""
        if self._exchanged is not None:
            return self._exchanged
        return {p: dict(state) for each in self._optimizers for p, state in each.state.items()}

    @contextmanager
    def exchanging(self) -> Iterator[None]:
        """Expose the optimizers' state, within a block, in the sharding that workers exchange.

        In-place changes to the tensors of `state` reach the optimizers by the end of the block.
        """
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
        """Step the optimizers, and update the flat copy of the parameters with the result."""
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
        """Step the optimizers on the model's parameters, without touching the flat copy."""
        if not self.are_stepped_by_loop:
            self.expect_steps()
            for optimizer in self._given:
                self.collectives.step(optimizer)
            if self.refuses_steps:
                bypass.watch(self._optimizers, while_alive=self)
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
        """Keep schedule-free optimizers in evaluation mode for a block, deferring mode changes."""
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
        """Return z, a schedule-free optimizer's second copy of the weights, for `parameters`.

        Parameters of other optimizers are omitted. Each z is sharded like its parameter. If z does
        not exist yet, a copy of the parameter, its initial value, is returned.
        """
        free = [each for each in self._optimizers if is_schedule_free(each)]
        state_of = {p: each.state for each in free for p in parameters_in(each.param_groups)}
        pairs = [(p, state_of[p].get(p, {}).get("z")) for p in parameters if p in state_of]
        return [p.detach().clone() if z is None else z for p, z in pairs]

    @torch.no_grad()
    def average_remembered(self, average: Callable[[Tensor], Any]) -> None:
        """Call `average` in place on z, a schedule-free optimizer's second set of weights."""
        models = self.remembered_models(self._model.named.values())
        if models:
            shards = self._model.replica_groups.shards(models)
            z = shards.collect(models, shards.empty())
            average(z)
            shards.distribute(z, models)

    def forget_not_finite(self) -> None:
        """Replace NaN and infinite values in the optimizers' state by 0."""
        for value in (value for state in self.state.values() for value in state.values()):
            if isinstance(value, Tensor) and value.dim() and value.is_floating_point():
                local(value).nan_to_num_(0.0, 0.0, 0.0)

    def add_param_group(self, group: dict[str, Any]) -> None:
        """Add `group` to the user's optimizer. Raise UserError if there are several optimizers."""
        if len(self._optimizers) > 1:
            raise UserError(
                "with several optimizers, call add_param_group on the optimizer that should train"
                " the group; the next step detects the change"
            )
        self._optimizers[0].add_param_group(group)

    def nested_state(self) -> dict[str, Any]:
        """Return extra state dict entries for inner optimizers, as ZeroRedundancyOptimizer has."""
        return state_of_nested(self._optimizers)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state dict that lists the parameter groups of all optimizers in order."""
        start = 0
        for optimizer in self._optimizers:
            current_groups = optimizer.param_groups
            groups = state_dict["param_groups"][start : start + len(current_groups)]
            start += len(current_groups)
            numbers = parameters_in(groups)
            state = {n: state_dict["state"][n] for n in numbers if state_dict["state"].get(n)}
            optimizer.load_state_dict({"state": state, "param_groups": groups})
            # torch makes new groups, but schedulers and the user hold the old ones.
            for group, loaded in zip(current_groups, optimizer.param_groups, strict=True):
                group.update({key: value for key, value in loaded.items() if key != "params"})
            optimizer.param_groups = current_groups
        load_nested(self._optimizers, state_dict)


def is_schedule_free(optimizer: torch.optim.Optimizer) -> bool:
    return any("train_mode" in group for group in optimizer.param_groups)
