"""Runs a user's learning-rate schedule: a function or class that takes the optimizer."""

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from decentral.config.user_code import error_with_line, named_object
from decentral.errors import UserError
from decentral.training.group_options import scheduled_options, set_options
from decentral.utils.signatures import signature

KEY = "lr_schedule.name"
EXAMPLE = "such as lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, ...)"


def own_function(name: str) -> Callable[..., Any]:
    """Return the function that `name` stands for. Raise UserError if it takes no argument."""
    function = named_object(name, KEY)
    if not callable(function) or not signature(function).parameters:
        raise UserError(f"must be a function that takes the optimizer, {EXAMPLE}; got {name}", KEY)
    return function


def without_own_warmup(name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a schedule's `options` without the warm-up, if a user's function takes that itself."""
    own = signature(own_function(name)).parameters if ":" in name else ()
    return {k: v for k, v in options.items() if k not in own or k not in ("warmup", "warmup_ratio")}


def group_order(optimizer: Optimizer, lrs: Sequence[float]) -> list[int]:
    """Return the indices of the parameter groups, in the order of their rates in `lrs`.

    Among groups with the same rate, the one with the optimizer's own weight decay comes first.
    """

    def place(index: int) -> tuple[int, bool]:
        group, decay = optimizer.param_groups[index], optimizer.defaults.get("weight_decay")
        return [*lrs, group["lr"]].index(group["lr"]), group.get("weight_decay") != decay

    return sorted(range(len(optimizer.param_groups)), key=place)


class OwnSchedule:
    """Steps the scheduler that `create` returns for `optimizer`.

    A checkpoint stores only the number of steps, which a resumed run repeats. So the scheduler may
    have any state, and it follows a run that is resumed with more steps. It sees the parameter
    groups in the order of the configured rates, `lrs`.

    Attributes:
        last_epoch: The number of steps so far, under the name that torch's schedulers use.
    """

    def __init__(self, create: Callable[[], Any], optimizer: Optimizer, lrs: Sequence[float]):
        self._order = group_order(optimizer, lrs)
        self._create, self._optimizer = create, optimizer
        self._initial = scheduled_options(optimizer)
        self._start()

    @contextmanager
    def _reordered(self) -> Iterator[None]:
        """Reorder the groups only temporarily, because checkpoints depend on their order."""
        groups = self._optimizer.param_groups
        self._optimizer.param_groups = [groups[index] for index in self._order]
        try:
            yield
        finally:
            self._optimizer.param_groups = groups

    def _start(self) -> None:
        try:
            with self._reordered():
                self._schedule = self._create()
        except Exception as error:
            raise UserError(f"fails: {error_with_line(error)}", KEY) from None
        if isinstance(self._schedule, ReduceLROnPlateau):
            raise UserError("ReduceLROnPlateau needs the run's metric; set plateau instead", KEY)
        if getattr(self._schedule, "optimizer", None) is not self._optimizer:
            got = f"{self._schedule!r:.80}"
            raise UserError(f"must return a scheduler of its argument, {EXAMPLE}; got {got}", KEY)
        self.last_epoch = 0

    def step(self) -> None:
        with self._reordered():
            self._schedule.step()
        self.last_epoch += 1

    def state_dict(self) -> dict[str, Any]:
        return {"last_epoch": self.last_epoch}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Repeat the stored steps with a new scheduler. Call this after loading the optimizer."""
        set_options(self._optimizer, self._initial)
        self._start()
        replay(self.step, state_dict["last_epoch"])


class OwnWarmUp:
    """Steps a user's `schedule` that does its own warm-up. Its state is the number of steps."""

    def __init__(self, schedule: Any):
        self._schedule, self._initial = schedule, schedule.state_dict()
        self._finished = 0

    def step(self) -> None:
        self._schedule.step()
        self._finished += 1

    def state_dict(self) -> dict[str, Any]:
        return {"finished": self._finished}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._finished = state_dict["finished"]
        self._schedule.load_state_dict(self._initial)
        replay(self._schedule.step, self._finished)


def replay(step: Callable[[], None], steps: int) -> None:
    """Call a scheduler's `step` repeatedly, without warning that the optimizer has not stepped."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for _ in range(steps):
            step()
