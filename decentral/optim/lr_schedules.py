"""Learning-rate schedules by name: those of torch, and a linear one that ends at zero."""

import copy
import inspect
import math
import warnings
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
        step = state_dict["last_epoch"]
        # Without the count, torch warns if a worker skips its first step after loading.
        super().load_state_dict({"last_epoch": step, "_step_count": step + 1, "lr_lambdas": []})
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
# Rounding the period of these schedules would change their number of cycles, and their final rate.
PERIODIC = ("every", "cosine_warm_restarts", "cyclic")


LENGTHS = {"cosine": "T_max", "one_cycle": "total_steps", "polynomial": "total_iters"}
AUTO = "auto"  # as a number of steps: all steps after the warm-up


def length_option(name: str, options: dict[str, Any]) -> str | None:
    """Return the option in `options` that says when the schedule has decayed, or None."""
    option = LENGTHS.get(name)
    if name == "linear" and options.get("end_factor", 1) < options.get("start_factor", 1 / 3):
        option = "total_iters"
    is_number = options.get(option or "", AUTO) != AUTO
    return option if is_number and "stretched_from" not in options else None


def warmup_steps(options: dict[str, Any], steps: int) -> int:
    """Return the length of the warm-up in a run of `steps` steps."""
    share = math.ceil(round(options.get("warmup_ratio", 0) * steps, 6))
    return options.get("warmup", min(share, steps - 1))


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
    warmup = warmup_steps(options, steps)
    new_warmup = warmup * new_steps // steps  # rounded down, because it must end before the run
    new_warmup = warmup_steps(options, new_steps) if "warmup_ratio" in options else new_warmup
    ratio = (new_steps - new_warmup) / (steps - warmup)

    def stretch(count: float) -> int:
        stretched = round(count * ratio)
        if count < steps - warmup:  # what happened before the last step still does
            stretched = min(stretched, new_steps - new_warmup - 1)
        return max(1, stretched) if count else 0

    stretched: dict[str, Any] = {"warmup": new_warmup} if options.get("warmup") else {}
    has_default_length = (
        name in ("constant", "linear", "polynomial") and "total_iters" not in options
    )
    if name in PERIODIC or has_default_length or "stretched_from" in options:
        original = steps - warmup if new_steps != steps else None
        return stretched | {"stretched_from": options.get("stretched_from", original)}
    for option in STEP_OPTIONS:
        if (value := options.get(option)) not in (None, AUTO):
            stretched[option] = [*map(stretch, value)] if option == "milestones" else stretch(value)
    if "gamma" in options and name == "exponential":  # a factor for each step
        stretched["gamma"] = options["gamma"] ** (1 / ratio)
    return stretched


class Stretched:
    """Plays the first `original` steps of `schedule` in `steps`, with its first and last rate."""

    def __init__(self, schedule: lr_scheduler.LRScheduler, original: int, steps: int):
        self._schedule = schedule
        self._ratio = (original - 1) / max(1, steps - 1)
        self._last = original - 1
        self._finished = 0

    def step(self) -> None:
        """Advance the wrapped schedule to the position of the next step."""
        self._finished += 1
        while self._schedule.last_epoch < min(self._last, round(self._finished * self._ratio)):
            self._schedule.step()

    def state_dict(self) -> dict[str, Any]:
        return {"finished": self._finished, "schedule": self._schedule.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._finished = state_dict["finished"]
        self._schedule.load_state_dict(state_dict["schedule"])


class Extensible:
    """Lets `schedule` load the state of a shorter schedule, whose `length_option` is `option`."""

    def __init__(self, schedule: lr_scheduler.LRScheduler, option: str):
        self._schedule = schedule
        self._option = option
        self._initial = copy.deepcopy(schedule.state_dict())
        self._lrs = schedule.get_last_lr()
        self.step, self.state_dict = schedule.step, schedule.state_dict

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the state, or replay the steps so far. Call this after loading the optimizer."""
        if state_dict[self._option] == self._initial[self._option]:
            self._schedule.load_state_dict(state_dict)
            return
        self._schedule.load_state_dict(self._initial)
        for group, lr in zip(self._schedule.optimizer.param_groups, self._lrs, strict=True):
            group["lr"] = lr
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that the optimizer has not stepped
            for _ in range(state_dict["last_epoch"]):
                self.step()


class WarmUp:
    """A linear warm-up, lr (k+1)/steps at steps k = 0 .. steps-1, followed by `schedule`.

    lr is the initial learning rate of `schedule`, which starts from its own step 0, so the rate
    does not jump. torch's SequentialLR would warm up to the optimizer's lr instead, at which some
    schedules, such as constant and cyclic, do not start.
    """

    def __init__(
        self,
        schedule: lr_scheduler.LRScheduler | Stretched | Extensible,
        optimizer: torch.optim.Optimizer,
        steps: int,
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


Scheduler = lr_scheduler.LRScheduler | Stretched | Extensible | WarmUp
MakeScheduler = Callable[[torch.optim.Optimizer], Scheduler]


def lr_schedule(name: str, options: dict[str, Any], steps: int) -> MakeScheduler:
    """Validate a learning-rate schedule, and return a function that creates it for an optimizer.

    Args:
        name: a key of `LR_SCHEDULES`.
        options: the scheduler's arguments, which count steps rather than epochs. Every schedule
            also accepts `warmup`, the number of linear warm-up steps before it starts, or
            `warmup_ratio`, and `stretched_from`, the number of its own steps that fill the rest of
            the run. A length of "auto" follows the run; that is the default where torch has none.
        steps: the length of the run, including the warm-up.

    Raises:
        UserError: if the name or an option is invalid, or the warm-up does not end before the run.
    """
    kind = choose(LR_SCHEDULES, name, "lr_schedule.name", "learning-rate schedule")
    common = "warmup", "warmup_ratio", "stretched_from"
    bind(_common_schema, {key: options[key] for key in common if key in options}, "lr_schedule")
    if "warmup" in options and "warmup_ratio" in options:
        raise UserError("cannot be combined with warmup; remove one", "lr_schedule.warmup_ratio")
    original = options.get("stretched_from")
    warmup = warmup_steps(options, steps)
    own = {key: value for key, value in options.items() if key not in common}
    if name in ("cosine", "one_cycle") and not {"epochs", "steps_per_epoch"} & {*own}:
        own.setdefault(LENGTHS[name], AUTO)
    own |= {key: original or steps - warmup for key in LENGTHS.values() if own.get(key) == AUTO}
    bound = bind(kind, own, "lr_schedule", ("optimizer", "steps"), name, common)
    if warmup >= steps:
        raise UserError(
            f"must be below steps, which is {steps}: the schedule follows it; got {warmup}",
            "lr_schedule.warmup",
        )
    if "steps" in inspect.signature(kind).parameters:
        bound["steps"] = original or steps - warmup

    def make(optimizer: torch.optim.Optimizer) -> Scheduler:
        schedule = kind(optimizer, **bound)
        if original is not None:
            schedule = Stretched(schedule, original, steps - warmup)
        elif (option := length_option(name, bound)) is not None:
            schedule = Extensible(schedule, option)
        return WarmUp(schedule, optimizer, warmup) if warmup else schedule

    return make


def _common_schema(
    warmup: Annotated[int, Field(ge=0)] = 0,
    warmup_ratio: Annotated[float, Field(ge=0, lt=1)] = 0.0,
    stretched_from: Annotated[int, Field(ge=1, le=10**7)] = 1,
) -> None:
    """Declare the types of the options of all schedules, so that `bind` can validate them."""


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
