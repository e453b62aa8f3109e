"""Decides from a run's evaluations when the schedule `plateau` lowers the learning rate."""

import math
from collections.abc import Callable, Iterable
from functools import partial

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from decentral.core.coordinator.columns import Record
from decentral.engines.evaluation.criterion import KEY, criterion_of
from decentral.engines.experiment import Experiment
from decentral.errors import UserError
from decentral.records.run_directory import TRAIN_LOSS
from decentral.training.optim.lr_schedules import COMMON, timing_of
from decentral.training.optim.plateau import PLATEAU, Plateau

COLUMN = "plateaus"  # their number so far. It marks the records that the schedule has seen.
LOSSES = "validation_loss", "eval_loss", TRAIN_LOSS, "loss"  # the first one that is recorded counts


class PlateauWatch:
    """Steps torch's scheduler with each evaluation, beginning with those in the earlier `records`.

    Raises:
        UserError: If `lr_schedule.mode` contradicts the direction of the metric.
    """

    def __init__(self, experiment: Experiment, records: Iterable[Record]):
        config = experiment.config
        assert config.lr_schedule is not None, "`plateau_watch` checks it"
        options = config.lr_schedule.options
        self._warmup_steps = timing_of(options, config.steps, config.steps_per_epoch).warmup_steps
        plateau = Plateau(None, **{key: options[key] for key in options.keys() - COMMON})
        criterion = None if plateau.monitor else criterion_of(experiment)
        self._columns = LOSSES if criterion is None else (criterion.metric,)
        mode = "max" if criterion and criterion.greater_is_better else "min"
        if plateau.mode not in (None, mode):
            raise UserError(
                f"must be {mode} for {criterion.metric if criterion else 'the loss'}; remove it, or"
                " choose another metric with record.metric_for_best_model",
                "lr_schedule.mode",
            )
        self._plateau = plateau
        self._count = 0
        # Each plateau sets this optimizer's rate from 1 to 0.
        optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
        self._group = optimizer.param_groups[0]
        rules = plateau.patience, plateau.threshold, plateau.threshold_mode, plateau.cooldown
        self._scheduler = ReduceLROnPlateau(optimizer, mode, 0.0, *rules)
        for record in records:
            if COLUMN in record:
                self._step(record)

    def observe(self, step: int, record: Record) -> None:
        """Count the evaluation in `record` unless it is within the warm-up, and add `COLUMN`."""
        if step >= self._warmup_steps:
            self._step(record)
            record[COLUMN] = self._count

    def _step(self, record: Record) -> None:
        self._group["lr"] = 1.0
        value = next(record[name] for name in self._columns if name in record)
        self._scheduler.step(math.nan if value is None else value)  # a file stores NaN as null
        self._count += self._group["lr"] == 0

    @property
    def reduce_lr(self) -> Callable[[float], float] | None:
        """Maps a group's initial learning rate to its current one. None before any plateau."""
        return partial(self._plateau.reduced, times=self._count) if self._count else None


def plateau_watch(experiment: Experiment, records: Iterable[Record]) -> PlateauWatch | None:
    """Return the watch of a run with the earlier `records`, or None if it has another schedule."""
    schedule = experiment.config.lr_schedule
    return PlateauWatch(experiment, records) if schedule and schedule.name == PLATEAU else None


def check_plateau_metric(experiment: Experiment) -> None:
    """Raise UserError if `plateau` may follow either the training loss or the task's `evaluate`."""
    config, schedule = experiment.config, experiment.config.lr_schedule
    if schedule is None or schedule.name != PLATEAU or "monitor" in schedule.options:
        return
    is_open = config.record.metric_for_best_model is None
    if is_open and experiment.task.evaluate and not experiment.evaluation_data.held_out:
        raise UserError(
            "lr_schedule=plateau must know which result of `evaluate` to follow; name it here,"
            " and set lr_schedule.mode=min or max. To follow the training loss instead, set"
            " lr_schedule.monitor=loss",
            KEY,
        )
