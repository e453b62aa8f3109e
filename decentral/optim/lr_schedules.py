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
    """lr (1 - k/steps) at step k. It reaches zero after the last step.

    If a run is resumed with more steps, it continues on the line of the longer run.

    Defazio et al., Optimal Linear Decay Learning Rate Schedules and Further Refinements, 2023,
    arXiv 2310.07831: in theory the best schedule for the last iterate, in practice as good as
    cosine.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, steps: int):
        self._steps = steps
        super().__init__(optimizer, self._factor)

    def _factor(self, k: int) -> float:
        return max(0.0, 1 - k / self._steps)

    def state_dict(self) -> dict[str, Any]:
        return {"last_epoch": self.last_epoch}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Call it after the optimizer's, whose learning rate may be that of a shorter run."""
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
    """Return the options that change if a schedule for `steps` is stretched to `new_steps`.

    A schedule that ends with the run, such as a cosine after a warm-up, still ends with it.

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
    """lr (k+1)/steps at steps k = 0 .. steps-1, and then `schedule`, from its step 0.

    lr is the first learning rate of `schedule`, so nothing jumps. torch's SequentialLR rises to the
    optimizer's lr instead, at which some schedules, such as constant and cyclic, do not start.
    """

    def __init__(
        self, schedule: lr_scheduler.LRScheduler, optimizer: torch.optim.Optimizer, steps: int
    ):
        self._schedule = schedule
        self._optimizer = optimizer
        self._steps = steps
        self._finished = 0
        self._lrs = [group["lr"] for group in optimizer.param_groups]
        self._rise()

    def step(self) -> None:
        self._finished += 1
        if self._finished > self._steps:
            self._schedule.step()
        else:
            self._rise()

    def state_dict(self) -> dict[str, Any]:
        return {"finished": self._finished, "schedule": self._schedule.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Call it after the optimizer's, which restores the present learning rate."""
        self._finished = state_dict["finished"]
        self._schedule.load_state_dict(state_dict["schedule"])
        if self._finished <= self._steps:
            self._rise()

    def _rise(self) -> None:
        factor = min(1.0, (self._finished + 1) / self._steps)
        for group, lr in zip(self._optimizer.param_groups, self._lrs, strict=True):
            group["lr"] = lr * factor


Scheduler = lr_scheduler.LRScheduler | WarmUp
MakeScheduler = Callable[[torch.optim.Optimizer], Scheduler]


def lr_schedule(name: str, options: dict[str, Any], steps: int) -> MakeScheduler:
    """A function that makes the scheduler `name` for a run of `steps`. It counts steps, not epochs.

    Every schedule accepts the option `warmup`: the number of steps with a linear rise before it.

    Raises UserError for an unknown name or option, and for a warm-up that is longer than the run.
    """
    kind = choose(LR_SCHEDULES, name, "lr_schedule.name", "learning-rate schedule")
    own = {option: value for option, value in options.items() if option != "warmup"}
    given = ("optimizer", "steps")
    bound = bind(kind, own, "lr_schedule", given, name, beside=("warmup",))
    bind(_warmup, {"warmup": options.get("warmup", 0)}, "lr_schedule")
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


def _warmup(warmup: Annotated[int, Field(ge=0)]) -> None:
    """The schema of the option that all schedules share."""


def check_schedule(make: MakeScheduler, make_optimizer: MakeOptimizer, steps: int) -> list[float]:
    """Try a schedule, and return the learning rates of the first 100,000 steps at most.

    Raises UserError if torch refuses the schedule for this optimizer or this many steps.
    """
    optimizer = make_optimizer([torch.zeros(1)])
    rates = []
    try:
        scheduler = make(optimizer)
        optimizer.step()  # torch warns if the scheduler steps before the optimizer
        for _ in range(min(steps, 100_000)):
            rates.append(float(optimizer.param_groups[0]["lr"]))
            scheduler.step()
    except Exception as error:  # torch checks some options, and fails on others
        raise UserError(f"torch refuses it: {error}", "lr_schedule") from None
    return rates
