"""Learning-rate schedules: those of torch, two that follow the run's length, or a user's own."""

import copy
import math
from collections.abc import Callable, Sequence
from fractions import Fraction
from functools import partial
from typing import Annotated, Any, Literal, NamedTuple

import torch
from pydantic import Field
from torch.optim import lr_scheduler

from decentral.config.options import bind, choose
from decentral.config.types import EPOCH
from decentral.errors import UserError
from decentral.training.optim.optimizers import MakeOptimizer
from decentral.training.optim.own_schedule import (
    OwnSchedule,
    OwnWarmUp,
    own_function,
    replay,
    without_own_warmup,
)
from decentral.training.optim.plateau import PLATEAU, Plateau
from decentral.utils.numbers import Count, Probability, Share
from decentral.utils.signatures import signature

MAX_CHECKED_STEPS = 100_000  # whenever a config is built; schedule_preview.py checks more


class ByLength(lr_scheduler.LambdaLR):
    """Multiplies the rate by `factor(k)` at step k, where `factor` depends on the run's length.

    A run that is resumed with more steps continues on the curve of the longer run.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, factor: Callable[[int], float]):
        self._factor = factor
        super().__init__(optimizer, factor)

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


def linear_to_zero(optimizer: torch.optim.Optimizer, steps: int) -> ByLength:
    """Return a schedule with the rate lr (1 - k/steps) at step k, and zero after the last step.

    Defazio et al., Optimal Linear Decay Learning Rate Schedules and Further Refinements, 2023,
    arXiv 2310.07831: in theory the best schedule for the last iterate, in practice as good as
    cosine.
    """
    return ByLength(optimizer, lambda k: max(0.0, 1 - k / steps))


DECAYS: dict[str, Callable[[float], float]] = {  # from 1 to 0, by the finished share of the decay
    "linear": lambda share: 1 - share,
    "cosine": lambda share: (1 + math.cos(math.pi * share)) / 2,
    "1-sqrt": lambda share: 1 - math.sqrt(share),
}


def warmup_stable_decay(
    optimizer: torch.optim.Optimizer,
    steps: int,
    decay_ratio: Share = 0.2,
    decay_type: Literal["linear", "cosine", "1-sqrt"] = "linear",
    min_lr_ratio: Probability = 0.0,
) -> ByLength:
    """Return a schedule that holds the rate, and then lowers it until the end of the run.

    Args:
        optimizer: the optimizer.
        steps: the number of steps after the warm-up.
        decay_ratio: the share of these steps in which the rate falls.
        decay_type: the shape of the decay, as in transformers' `get_wsd_schedule`.
        min_lr_ratio: the rate after the last step, as a fraction of the initial rate.
    """
    decay = max(1, round(decay_ratio * steps))

    def factor(k: int) -> float:
        share = min(max(k - (steps - decay), 0) / decay, 1)
        return min_lr_ratio + (1 - min_lr_ratio) * DECAYS[decay_type](share)

    return ByLength(optimizer, factor)


# If a schedule has a parameter `steps`, it gets the number of steps after the warm-up.
LR_SCHEDULES: dict[str, Callable[..., lr_scheduler.LRScheduler | Plateau]] = {
    "constant": lr_scheduler.ConstantLR,
    "cosine": lr_scheduler.CosineAnnealingLR,
    "cosine_warm_restarts": lr_scheduler.CosineAnnealingWarmRestarts,
    "cyclic": lr_scheduler.CyclicLR,
    "exponential": lr_scheduler.ExponentialLR,
    "linear": lr_scheduler.LinearLR,
    "linear_to_zero": linear_to_zero,
    "one_cycle": lr_scheduler.OneCycleLR,
    PLATEAU: Plateau,
    "polynomial": lr_scheduler.PolynomialLR,
    "step": lr_scheduler.MultiStepLR,
    "every": lr_scheduler.StepLR,
    "wsd": warmup_stable_decay,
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
COMMON = "warmup", "warmup_ratio", "stretched_from", "interval"  # the options of all schedules
AUTO = "auto"  # as a number of steps: all steps after the warm-up


def schedule_defaults(name: str, options: dict[str, Any]) -> dict[str, Any]:
    """Return the options that a schedule omits, and for which torch's default wastes the run."""
    if name == "polynomial" and "total_iters" not in options:
        return {"total_iters": AUTO}
    if name == "constant" and not options.keys() & {"factor", "total_iters"}:
        return {"factor": 1.0}
    return {}


def length_option(name: str, options: dict[str, Any]) -> str | None:
    """Return the option in `options` that says when the schedule has decayed, or None."""
    option = LENGTHS.get(name)
    if name == "linear" and options.get("end_factor", 1) < options.get("start_factor", 1 / 3):
        option = "total_iters"
    is_number = options.get(option or "", AUTO) != AUTO
    return option if is_number and "stretched_from" not in options else None


def has_own_length(name: str) -> bool:
    """Return whether `name` is a user's schedule that is not told the length of the run."""
    return ":" in name and "steps" not in signature(own_function(name)).parameters


def warmup_length(options: dict[str, Any], total: int) -> int:
    """Return the length of the warm-up in a run of `total` steps or epochs, in the same unit."""
    share = math.ceil(round(options.get("warmup_ratio", 0) * total, 6))
    return options.get("warmup", min(share, total - 1))


class Timing(NamedTuple):
    """How a schedule fits into a run. An interval is a step or an epoch.

    Attributes:
        unit: The number of steps in an interval.
        warmup: The number of intervals of the warm-up.
        length: The number of intervals after the warm-up.
    """

    unit: Fraction
    warmup: int
    length: int

    @property
    def warmup_steps(self) -> int:
        return int(self.warmup * self.unit)


def timing_of(options: dict[str, Any], steps: int, steps_per_epoch: int | None) -> Timing:
    """Return the timing of a schedule with `options` in a run of `steps` steps."""
    unit = Fraction(1)
    if options.get("interval") == EPOCH:
        assert steps_per_epoch is not None, "config/epochs.py sets it"
        epochs = options.get("stretched_from")
        unit = Fraction(steps, epochs) if epochs else Fraction(steps_per_epoch)
    total = math.ceil(steps / unit)
    warmup = warmup_length(options, total)
    return Timing(unit, warmup, total - warmup)


def early_end(
    name: str, options: dict[str, Any], steps: int, steps_per_epoch: int | None
) -> int | None:
    """Return the number of steps that a one-cycle schedule covers, if the run has more."""
    total = options.get("total_steps")
    if name != "one_cycle" or total == AUTO or "stretched_from" in options:
        return None
    total = total or int(options.get("epochs") or 0) * int(options.get("steps_per_epoch") or 0)
    unit, warmup, _ = timing_of(options, steps, steps_per_epoch)
    end = int((warmup + int(total) + 1) * unit) - 1  # torch fails one interval after the cycle
    return end if total and end < steps else None


class HeldOneCycle(lr_scheduler.OneCycleLR):
    """Holds the last rate where torch would raise, for a run that was expected to stop earlier."""

    def get_lr(self) -> Any:
        step = self.last_epoch
        self.last_epoch = step if step <= self.total_steps else self.total_steps - 1
        try:
            return super().get_lr()
        finally:
            self.last_epoch = step


def stretch_options(
    name: str,
    options: dict[str, Any],
    steps: int,
    new_steps: int,
    steps_per_epoch: int | None = None,
) -> dict[str, Any]:
    """Rescale a learning-rate schedule's `options` from a run of `steps` to one of `new_steps`.

    Only the rescaled options are returned. A schedule that ended at the last step of the old run
    ends at the last step of the new run.

    Raises:
        UserError: If the schedule is invalid, or if it has its own `steps_per_epoch`.
    """
    lr_schedule(name, options, steps, steps_per_epoch)
    written_warmup, options = options.get("warmup"), without_own_warmup(name, options)
    _, warmup, length = timing_of(options, steps, steps_per_epoch)
    if options.get("interval") == EPOCH:
        original = warmup + length if new_steps != steps else None
        return {"stretched_from": options.get("stretched_from", original)}
    if "steps_per_epoch" in options:
        raise UserError(
            "cannot be stretched to another length; set total_steps instead",
            "lr_schedule.steps_per_epoch",
        )
    new_warmup = warmup * new_steps // steps  # rounded down, because it must end before the run
    new_warmup = warmup_length(options, new_steps) if "warmup_ratio" in options else new_warmup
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
    if (
        name in PERIODIC
        or has_default_length
        or has_own_length(name)
        or "stretched_from" in options
    ):
        original = steps - warmup if new_steps != steps else None
        return stretched | {"stretched_from": options.get("stretched_from", original)}
    if isinstance(written_warmup, int) and "warmup" not in options:
        stretched["warmup"] = stretch(written_warmup)
    for option in STEP_OPTIONS if name in LR_SCHEDULES else ():
        if (value := options.get(option)) not in (None, AUTO):
            stretched[option] = [*map(stretch, value)] if option == "milestones" else stretch(value)
    if "gamma" in options and name == "exponential":  # a factor for each step
        stretched["gamma"] = options["gamma"] ** (1 / ratio)
    return stretched


class _Retimed:
    """The base class of schedules that count steps, to decide when `schedule` advances."""

    def __init__(self, schedule: Any):
        self._schedule = schedule
        self._finished = 0

    def state_dict(self) -> dict[str, Any]:
        return {"finished": self._finished, "schedule": self._schedule.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._finished = state_dict["finished"]
        self._schedule.load_state_dict(state_dict["schedule"])


class Stretched(_Retimed):
    """Plays the first `original` steps of `schedule` in `steps`, with its first and last rate."""

    def __init__(self, schedule: lr_scheduler.LRScheduler | OwnSchedule, original: int, steps: int):
        super().__init__(schedule)
        self._ratio = (original - 1) / max(1, steps - 1)
        self._last = original - 1

    def step(self) -> None:
        """Advance the wrapped schedule to the position of the next step."""
        self._finished += 1
        while self._schedule.last_epoch < min(self._last, round(self._finished * self._ratio)):
            self._schedule.step()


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
        replay(self.step, state_dict["last_epoch"])


class PerEpoch(_Retimed):
    """Advances `schedule` once in every `unit` steps, up to its epoch `last`."""

    def __init__(self, schedule: Scheduler, unit: Fraction, last: int):
        super().__init__(schedule)
        self._steps, self._epochs = unit.as_integer_ratio()
        self._last = last

    @property
    def _epoch(self) -> int:
        return min(self._last, self._finished * self._epochs // self._steps)

    def step(self) -> None:
        """Count a step, and advance the wrapped schedule if an epoch ends."""
        before = self._epoch
        self._finished += 1
        for _ in range(before, self._epoch):
            self._schedule.step()


class WarmUp(_Retimed):
    """A linear warm-up, lr (k+1)/steps at steps k = 0 .. steps-1, followed by `schedule`.

    lr is the initial learning rate of `schedule`, which starts from its own step 0, so the rate
    does not jump. torch's SequentialLR would warm up to the optimizer's lr instead, at which some
    schedules, such as constant and cyclic, do not start.
    """

    def __init__(
        self,
        schedule: Scheduler,
        optimizer: torch.optim.Optimizer,
        steps: int,
    ):
        super().__init__(schedule)
        self._optimizer = optimizer
        self._steps = steps
        self._lrs = [group["lr"] for group in optimizer.param_groups]
        self._set_warmup_lr()

    def step(self) -> None:
        """Advance the warm-up by one step, or the wrapped schedule once the warm-up is over."""
        self._finished += 1
        if self._finished > self._steps:
            self._schedule.step()
        else:
            self._set_warmup_lr()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the state. Call this after loading the optimizer, which restores the rate."""
        super().load_state_dict(state_dict)
        if self._finished <= self._steps:
            self._set_warmup_lr()

    def _set_warmup_lr(self) -> None:
        factor = min(1.0, (self._finished + 1) / self._steps)
        for group, lr in zip(self._optimizer.param_groups, self._lrs, strict=True):
            group["lr"] = lr * factor


Scheduler = (
    lr_scheduler.LRScheduler | OwnSchedule | OwnWarmUp | Stretched | Extensible | PerEpoch | WarmUp
)
MakeScheduler = Callable[[torch.optim.Optimizer], Scheduler]


def lr_schedule(
    name: str,
    options: dict[str, Any],
    steps: int,
    steps_per_epoch: int | None = None,
    lrs: Sequence[float] = (),
) -> MakeScheduler:
    """Validate a learning-rate schedule, and return a function that creates it for an optimizer.

    Args:
        name: a key of `LR_SCHEDULES`, or a user's `module:function` that takes the optimizer.
        options: the scheduler's arguments. They count steps, or epochs if `interval` is "epoch".
            Every schedule also accepts `warmup`, the length of a linear warm-up before it starts,
            or `warmup_ratio`. `stretched_from` is the number of its own steps that fill the rest of
            the run, or of epochs that fill the whole run. A length of "auto" follows the run; that
            is the default of cosine, one_cycle and polynomial.
        steps: the length of the run, including the warm-up.
        steps_per_epoch: the length of an epoch, if `options` count epochs.
        lrs: the configured learning rates, in the order of a list in `max_lr`.

    Raises:
        UserError: if the name or an option is invalid, or the warm-up does not end before the run.
    """
    if is_own := ":" in name:
        kind = own_function(name)
    else:
        kind = choose(LR_SCHEDULES, name, "lr_schedule.name", "learning-rate schedule")
    written, options = options, without_own_warmup(name, options)
    own_warmup = {key: value for key, value in written.items() if key not in options}
    bind(_common_schema, {key: options[key] for key in COMMON if key in options}, "lr_schedule")
    if "warmup" in options and "warmup_ratio" in options:
        raise UserError("cannot be combined with warmup; remove one", "lr_schedule.warmup_ratio")
    in_epochs = options.get("interval") == EPOCH
    if in_epochs and "steps_per_epoch" in options:
        message = "is for a schedule that advances at each step; remove it, or interval"
        raise UserError(message, "lr_schedule.steps_per_epoch")
    original = None if in_epochs else options.get("stretched_from")
    unit, warmup, length = timing = timing_of(options, steps, steps_per_epoch)
    own = {key: value for key, value in options.items() if key not in COMMON} | own_warmup
    own |= schedule_defaults(name, own)
    if name in ("cosine", "one_cycle") and not {"epochs", "steps_per_epoch"} & {*own}:
        own.setdefault(LENGTHS[name], AUTO)
    own |= {key: original or length for key in LENGTHS.values() if own.get(key) == AUTO}
    has_peaks = "max_lr" in own
    if name == "one_cycle":
        own.setdefault("max_lr", [*lrs])
    given = next(iter(signature(kind).parameters)), "steps"
    bound = bind(kind, own, "lr_schedule", given, name, COMMON, LR_SCHEDULES)
    if length <= 0:
        raise UserError(
            f"must be below {'epochs' if in_epochs else 'steps'}, which is {warmup + length}: the"
            f" schedule follows it; got {warmup}",
            "lr_schedule.warmup",
        )
    if "steps" in signature(kind).parameters:
        bound["steps"] = original or length
    peaks = _peaks(bound["max_lr"], lrs) if name == "one_cycle" and lrs else None
    if (early_end(name, options, steps, steps_per_epoch) or 0) >= MAX_CHECKED_STEPS:
        kind = HeldOneCycle

    def make(optimizer: torch.optim.Optimizer) -> Scheduler:
        of_groups = {}
        if peaks:
            rates = [group["lr"] for group in optimizer.param_groups]
            of_groups["max_lr"] = [_peak(peaks, lr) for lr in rates] if has_peaks else rates
        create = partial(kind, optimizer, **bound | of_groups)
        schedule: Any = OwnSchedule(create, optimizer, lrs) if is_own else create()
        if original is not None:
            schedule = Stretched(schedule, original, length)
        else:
            if (option := length_option(name, bound)) is not None:
                schedule = Extensible(schedule, option)
            if in_epochs:
                schedule = PerEpoch(schedule, unit, length)
        if timing.warmup_steps:
            return WarmUp(schedule, optimizer, timing.warmup_steps)
        return OwnWarmUp(schedule) if any(own_warmup.values()) else schedule

    return make


def innermost(schedule: Any) -> Any:
    """Return torch's or the user's scheduler within a result of `lr_schedule`."""
    while isinstance(schedule, OwnSchedule | OwnWarmUp | Extensible | _Retimed):
        schedule = schedule._schedule
    return schedule


def _peaks(max_lr: float | list[float], lrs: Sequence[float]) -> dict[float, float]:
    """Map each configured learning rate to its peak in a one-cycle schedule."""
    given: list[float] = max_lr if isinstance(max_lr, list) else [max_lr]
    peaks = dict(zip(lrs, given, strict=False))
    if [*map(peaks.get, lrs)] != given:
        raise UserError(
            f"needs one value for each of the learning rates {[*lrs]}, and equal values for equal"
            f" rates; got {max_lr}. Remove it, and each group peaks at its own lr",
            "lr_schedule.max_lr",
        )
    return peaks


def _peak(peaks: dict[float, float], lr: float) -> float:
    """Return the peak of a group with the rate `lr`, which its optimizer may have rescaled."""
    if len({*peaks.values()}) == 1:
        return next(iter(peaks.values()))
    if lr not in peaks:
        raise UserError(
            f"lists peaks for the learning rates {[*peaks]}, but the optimizer has changed one to"
            f" {lr}. Remove it, and each group peaks at its own lr",
            "lr_schedule.max_lr",
        )
    return peaks[lr]


def _common_schema(
    warmup: Count = 0,
    warmup_ratio: Annotated[float, Field(ge=0, lt=1)] = 0.0,
    stretched_from: Annotated[int, Field(ge=1, le=10**7)] = 1,
    interval: Literal["step", "epoch"] = "step",
) -> None:
    """Declare the types of the options of all schedules, so that `bind` can validate them."""


def check_schedule(
    make: MakeScheduler, make_optimizer: MakeOptimizer, steps: int, max_steps: int | None = None
) -> list[float]:
    """Run a schedule on a dummy parameter, and return its rates for up to `max_steps` steps.

    The default of `max_steps` is `MAX_CHECKED_STEPS`.

    Raises:
        UserError: if torch rejects the schedule for this optimizer or this number of steps.
    """
    optimizer = make_optimizer([torch.zeros(1)])
    rates = []
    try:
        scheduler = make(optimizer)
        optimizer.step()  # torch warns if the scheduler steps before the optimizer
        for _ in range(min(steps, max_steps or MAX_CHECKED_STEPS)):
            rates.append(float(optimizer.param_groups[0]["lr"]))
            scheduler.step()
    except UserError:
        raise
    except Exception as error:  # torch validates only some options; others fail in any way
        when = f" after step {len(rates):,}" if rates else ""
        raise UserError(f"torch refuses it{when}: {error}", "lr_schedule") from None
    return rates
