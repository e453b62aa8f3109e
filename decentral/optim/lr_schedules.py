"""Learning-rate schedules by name: those of torch, and a linear one that ends at zero."""

import inspect
from collections.abc import Callable
from typing import Annotated, Any

import torch
from pydantic import Field
from torch.optim import lr_scheduler

from decentral.config.options import bind, choose
from decentral.errors import UserError
from decentral.optim.optimizers import MakeOptimizer


class LinearToZero(lr_scheduler.LambdaLR):
    """A schedule with the rate lr (1 - k/steps) at step k, which is zero after the last step.

    A run that is resumed with more steps continues on the line of the longer run.

    Defazio et al., Optimal Linear Decay Learning Rate Schedules and Further Refinements, 2023,
    arXiv 2310.07831: in theory the best schedule for the last iterate, in practice as good as
    cosine.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, steps: int):
        self._steps = steps
        super().__init__(optimizer, self._factor)

    def _factor(self, k: int) -> float:
        """Return the multiplier of the learning rate at step `k`: max(0, 1 - k / steps)."""
        return max(0.0, 1 - k / self._steps)

    def state_dict(self) -> dict[str, Any]:
        return {"last_epoch": self.last_epoch}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the step, and recompute the learning rate for the current length of the run.

        Call this after loading the optimizer, whose saved rate may be that of a shorter run.
        """
        self.last_epoch = state_dict["last_epoch"]
        for group, lr in zip(self.optimizer.param_groups, self.base_lrs, strict=True):
            group["lr"] = lr * self._factor(self.last_epoch)


# If a schedule has a parameter `steps`, it gets the number of steps after the warm-up.
LR_SCHEDULES: dict[str, Callable[..., lr_scheduler.LRScheduler]] = {
    "constant": lr_scheduler.ConstantLR,
    "cosine": lr_scheduler.CosineAnnealingLR,
    "cosine_warm_restarts": lr_scheduler.CosineAnnealingWarmRestarts,
    "cyclic": lr_scheduler.CyclicLR,
    "exponential": lr_scheduler.ExponentialLR,
    "linear": lr_scheduler.LinearLR,
    "linear_to_zero": LinearToZero,
    "one_cycle": lr_scheduler.OneCycleLR,
    "polynomial": lr_scheduler.PolynomialLR,
    "step": lr_scheduler.MultiStepLR,
    "every": lr_scheduler.StepLR,
}


# The options of the schedules above that count steps after the warm-up.
STEP_OPTIONS = (
    "milestones",
    "step_size",
    "step_size_down",
    "step_size_up",
    "T_0",
    "T_max",
    "total_iters",
    "total_steps",
)


def stretch_options(
    name: str, options: dict[str, Any], steps: int, new_steps: int
) -> dict[str, Any]:
    """Rescale a learning-rate schedule's `options` from a run of `steps` to one of `new_steps`.

    Only the rescaled options are returned. A schedule that ended at the last step of the old run
    ends at the last step of the new run.

    Raises:
        UserError: If the schedule is invalid, or if its length is given in epochs.
    """
    lr_schedule(name, options, steps)
    if "steps_per_epoch" in options:
        raise UserError(
            "cannot be stretched to another length; set total_steps instead",
            "lr_schedule.steps_per_epoch",
        )
    warmup = options.get("warmup", 0)
    new_warmup = warmup * new_steps // steps  # rounded down, because it must end before the run
    ratio = (new_steps - new_warmup) / (steps - warmup)

    def stretch(count: float) -> int:
        return max(1, round(count * ratio)) if count else 0

    stretched: dict[str, Any] = {"warmup": new_warmup} if warmup else {}
    for option in STEP_OPTIONS:
        if (value := options.get(option)) is not None:
            stretched[option] = [*map(stretch, value)] if option == "milestones" else stretch(value)
    if "gamma" in options and name in ("exponential", "cyclic"):  # a factor for each step
        stretched["gamma"] = options["gamma"] ** (1 / ratio)
    return stretched


class WarmUp:
    """A linear warm-up, lr (k+1)/steps at steps k = 0 .. steps-1, followed by `schedule`.

    lr is the initial learning rate of `schedule`, which starts from its own step 0, so the rate
    does not jump. torch's SequentialLR would warm up to the optimizer's lr instead, at which some
    schedules, such as constant and cyclic, do not start.
    """

    def __init__(
        self, schedule: lr_scheduler.LRScheduler, optimizer: torch.optim.Optimizer, steps: int
    ):
        self._schedule = schedule
        self._optimizer = optimizer
        self._steps = steps
        self._finished = 0
        self._lrs = [group["lr"] for group in optimizer.param_groups]
        self._set_warmup_lr()

    def step(self) -> None:
        """Advance the warm-up by one step, or the wrapped schedule once the warm-up is over."""
        self._finished += 1
        if self._finished > self._steps:
            self._schedule.step()
        else:
            self._set_warmup_lr()

    def state_dict(self) -> dict[str, Any]:
        return {"finished": self._finished, "schedule": self._schedule.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the state. Call this after loading the optimizer, which restores the rate."""
        self._finished = state_dict["finished"]
        self._schedule.load_state_dict(state_dict["schedule"])
        if self._finished <= self._steps:
            self._set_warmup_lr()

    def _set_warmup_lr(self) -> None:
        """Set each parameter group's learning rate to its value at the current warm-up step."""
        factor = min(1.0, (self._finished + 1) / self._steps)
        for group, lr in zip(self._optimizer.param_groups, self._lrs, strict=True):
            group["lr"] = lr * factor


Scheduler = lr_scheduler.LRScheduler | WarmUp
MakeScheduler = Callable[[torch.optim.Optimizer], Scheduler]


def lr_schedule(name: str, options: dict[str, Any], steps: int) -> MakeScheduler:
    """Validate a learning-rate schedule, and return a function that creates it for an optimizer.

    Args:
        name: a key of `LR_SCHEDULES`.
        options: the scheduler's arguments, which count steps rather than epochs. Every schedule
            also accepts `warmup`, the number of linear warm-up steps before it starts.
        steps: the length of the run, including the warm-up.

    Raises:
        UserError: if the name or an option is invalid, or the warm-up does not end before the run.
    """
    kind = choose(LR_SCHEDULES, name, "lr_schedule.name", "learning-rate schedule")
    scheduler_options = {option: value for option, value in options.items() if option != "warmup"}
    given = ("optimizer", "steps")
    bound = bind(kind, scheduler_options, "lr_schedule", given, name, beside=("warmup",))
    bind(_warmup_schema, {"warmup": options.get("warmup", 0)}, "lr_schedule")
    warmup = options.get("warmup", 0)
    if warmup >= steps:
        raise UserError(
            f"must be below steps, which is {steps}: the schedule follows it; got {warmup}",
            "lr_schedule.warmup",
        )
    if "steps" in inspect.signature(kind).parameters:
        bound["steps"] = steps - warmup

    def make(optimizer: torch.optim.Optimizer) -> Scheduler:
        schedule = kind(optimizer, **bound)
        return WarmUp(schedule, optimizer, warmup) if warmup else schedule

    return make


def _warmup_schema(warmup: Annotated[int, Field(ge=0)]) -> None:
    """Declare the type of the option `warmup`, so that `bind` can validate it."""


def check_schedule(make: MakeScheduler, make_optimizer: MakeOptimizer, steps: int) -> list[float]:
    """Run a schedule on a dummy parameter, and return its rates for up to 100,000 steps.

    Raises:
        UserError: if torch rejects the schedule for this optimizer or this number of steps.
    """
    optimizer = make_optimizer([torch.zeros(1)])
    rates = []
    try:
        scheduler = make(optimizer)
        optimizer.step()  # torch warns if the scheduler steps before the optimizer
        for _ in range(min(steps, 100_000)):
            rates.append(float(optimizer.param_groups[0]["lr"]))
            scheduler.step()
    except Exception as error:  # torch validates only some options; others fail in any way
        raise UserError(f"torch refuses it: {error}", "lr_schedule") from None
    return rates
