"""Runs a user's learning-rate schedule: a function or class that takes the optimizer."""

import inspect
import warnings
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from decentral.config.objects import ObjectName
from decentral.config.user_code import error_with_line, import_function
from decentral.errors import UserError

KEY = "lr_schedule.name"
EXAMPLE = "such as lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, ...)"
# Other entries of a parameter group, such as an optimizer's own counters, stay as they are loaded.
SCHEDULED = "lr", "momentum", "betas", "weight_decay"


def own_function(name: str) -> Callable[..., Any]:
    """Return the function that `name` stands for. Raise UserError if it takes no argument."""
    function = name.object if isinstance(name, ObjectName) else import_function(name, KEY)
    if not callable(function) or not inspect.signature(function).parameters:
        raise UserError(f"must be a function that takes the optimizer, {EXAMPLE}; got {name}", KEY)
    return function


class OwnSchedule:
    """Steps the scheduler that `create` returns for `optimizer`.

    A checkpoint stores only the number of steps, which a resumed run repeats. So the scheduler may
    have any state, and it follows a run that is resumed with more steps.

    Attributes:
        last_epoch: The number of steps so far, under the name that torch's schedulers use.
    """

    def __init__(self, create: Callable[[], Any], optimizer: Optimizer):
        self._create, self._optimizer = create, optimizer
        self._initial = [
            {key: group[key] for key in SCHEDULED if key in group}
            for group in optimizer.param_groups
        ]
        self._start()

    def _start(self) -> None:
        try:
            self._scheduler = self._create()
        except Exception as error:
            raise UserError(f"fails: {error_with_line(error)}", KEY) from None
        if getattr(self._scheduler, "optimizer", None) is not self._optimizer:
            got = f"{self._scheduler!r:.80}"
            raise UserError(f"must return a scheduler of its argument, {EXAMPLE}; got {got}", KEY)
        self.last_epoch = 0

    def step(self) -> None:
        self._scheduler.step()
        self.last_epoch += 1

    def state_dict(self) -> dict[str, Any]:
        return {"last_epoch": self.last_epoch}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Repeat the stored steps with a new scheduler. Call this after loading the optimizer."""
        for group, initial in zip(self._optimizer.param_groups, self._initial, strict=True):
            group.update(initial)
        self._start()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that the optimizer has not stepped
            for _ in range(state_dict["last_epoch"]):
                self.step()
