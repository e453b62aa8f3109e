"""Sets the learning rate of a site from the progress of the run, and from nothing else.

The progress is an estimate that can jump in both directions. Most of torch's schedulers only step
forward, and derive each rate from the previous one, so they are reset and replayed.
"""

import copy
import warnings
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import (
    ChainedScheduler,
    CosineAnnealingWarmRestarts,
    LambdaLR,
    LRScheduler,
    ReduceLROnPlateau,
    SequentialLR,
)

from decentral.errors import UserError
from decentral.utils.messages import warn

Scheduler = LRScheduler | Callable[[float], float]
SNAPSHOT_EVERY = 200  # steps; limits the replay after the estimate has decreased


class Follower:
    """Sets the learning rate from the combined progress of all sites, using a scheduler.

    Args:
        scheduler: A torch scheduler, or a function from the completed fraction of the run to a
            factor of the initial learning rate.
        groups: The parameter groups whose learning rate is set if `scheduler` is a function.

    Raises:
        UserError: If the scheduler is not a function of the step.
    """

    def __init__(self, scheduler: Scheduler, groups: list[dict[str, Any]]):
        _check_scheduler(scheduler)
        self._scheduler = scheduler
        self._groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", groups)
        self._initial = [float(g.setdefault("initial_lr", float(g["lr"]))) for g in self._groups]
        self._snapshots: dict[int, tuple[dict[str, Any], list[dict[str, Any]]]] = {}
        if isinstance(scheduler, LRScheduler):
            if _can_reset(scheduler):
                self._set_rates(self._initial)
                _reset(scheduler)
            elif _last_epoch(scheduler) > 0:
                warn(
                    "%s has its own step method and is already at step %d, so the learning rate"
                    " cannot follow the run to an earlier step. Do not load the scheduler's state.",
                    type(scheduler).__name__,
                    _last_epoch(scheduler),
                )
        self._step = max(0, _last_epoch(scheduler))
        self._take_snapshot()
        self._note_position()

    @classmethod
    def of_each_optimizer(
        cls, schedulers: Sequence[Any], groups: list[dict[str, Any]]
    ) -> list[Follower]:
        """Create one `Follower` for each optimizer that `schedulers` control.

        Schedulers of the same optimizer are chained. A plain function applies to the parameter
        `groups`.
        """
        chains: dict[int, list[Any]] = {}
        for scheduler in schedulers:
            _check_scheduler(scheduler)
            chains.setdefault(id(getattr(scheduler, "optimizer", scheduler)), []).append(scheduler)
        return [cls(c[0] if len(c) == 1 else ChainedScheduler(c), groups) for c in chains.values()]

    def check_untouched(self) -> None:
        """Raise UserError if the scheduler has been stepped since the last `move`."""
        if _last_epoch(self._scheduler) != self._last_epoch:
            raise UserError(
                "optimizer.batches steps it, as all sites progress; remove scheduler.step() from"
                " the loop",
                "scheduler",
            )

    def move(self, step: int, share: float) -> None:
        """Set the learning rate for the given progress of the run.

        A torch scheduler is moved to `step`. A function receives `share`, the completed fraction.
        """
        scheduler = self._scheduler
        if not isinstance(scheduler, LRScheduler):
            self._set_rates([rate * scheduler(share) for rate in self._initial])
            return
        if by_trainer := _last_epoch(scheduler) - self._last_epoch:
            self._step += by_trainer
        else:
            self._set_rates(self._rates)  # a rate that the loop has set must not accumulate
        with warnings.catch_warnings():  # a site that joins has taken no step yet
            warnings.filterwarnings("ignore", r".*`(lr_scheduler|optimizer)\.step\(\)`")
            if type(scheduler) is LambdaLR:  # its rate depends on the step alone
                scheduler.last_epoch, self._step = step - 1, step
                scheduler.step()
            else:
                self._replay(scheduler, step)
        self._note_position()

    def _replay(self, scheduler: LRScheduler, step: int) -> None:
        """Step `scheduler` up to `step`, first rewinding to a snapshot if it is past `step`."""
        if step < self._step:
            self._step = max(
                (n for n in self._snapshots if n <= step), default=min(self._snapshots)
            )
            state, options = copy.deepcopy(self._snapshots[self._step])
            scheduler.load_state_dict(state)
            self._set_rates([each.pop("lr") for each in options])
            for group, each in zip(self._groups, options, strict=True):
                group.update(each)
        while self._step < step:
            scheduler.step()
            self._step += 1
            if self._step % SNAPSHOT_EVERY == 0:
                self._take_snapshot()

    def _take_snapshot(self) -> None:
        if isinstance(self._scheduler, LRScheduler):
            options = [
                {key: group[key] for key in _scheduled_keys(group)} for group in self._groups
            ]
            self._snapshots[self._step] = copy.deepcopy((self._scheduler.state_dict(), options))

    def _note_position(self) -> None:
        """Record the scheduler's step count and learning rates, to notice outside changes."""
        self._last_epoch = _last_epoch(self._scheduler)
        self._rates = [float(group["lr"]) for group in self._groups]

    def _set_rates(self, rates: Sequence[float]) -> None:
        for group, rate in zip(self._groups, rates, strict=True):
            if isinstance(group["lr"], Tensor):
                group["lr"].fill_(float(rate))
            else:
                group["lr"] = rate


def _check_scheduler(scheduler: Any) -> None:
    """Raise UserError unless `scheduler` is a step-based torch scheduler or a function."""
    if isinstance(scheduler, ReduceLROnPlateau) or not (
        isinstance(scheduler, LRScheduler) or callable(scheduler)
    ):
        raise UserError(
            "must be a scheduler of torch that counts steps, or a function from the share of"
            f" the run that is done to a factor; got {type(scheduler).__name__}",
            "scheduler",
        )


def _scheduled_keys(group: dict[str, Any]) -> list[str]:
    """List the keys of a parameter group that a scheduler sets: "lr", and any cycled momentum."""
    cycled = ["momentum", "betas"] if "max_momentum" in group else []
    return ["lr", *(key for key in cycled if key in group)]


def _last_epoch(scheduler: Scheduler) -> int:
    if isinstance(scheduler, ChainedScheduler):
        return _last_epoch(scheduler._schedulers[0])
    return getattr(scheduler, "last_epoch", 0)


def _can_reset(scheduler: LRScheduler) -> bool:
    """Return whether `scheduler` can be reset to step 0, which a custom `step` method rules out."""
    if isinstance(scheduler, ChainedScheduler | SequentialLR):
        return all(map(_can_reset, scheduler._schedulers))
    return type(scheduler).step in (LRScheduler.step, CosineAnnealingWarmRestarts.step)


def _reset(scheduler: LRScheduler) -> None:
    """Reset `scheduler` to step 0. Its optimizer must already have the initial learning rates."""
    if not isinstance(scheduler, ChainedScheduler | SequentialLR):
        scheduler.last_epoch = -1
        scheduler._initial_step()
        return
    for part in scheduler._schedulers:
        _reset(part)
    if isinstance(scheduler, SequentialLR):
        parts = scheduler._schedulers, scheduler._milestones
        SequentialLR.__init__(scheduler, scheduler.optimizer, *parts)
