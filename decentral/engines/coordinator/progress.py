"""Measures how far a run has come, and so decides when it evaluates, saves and ends.

The config describes a run whose initial workers never change, in *planned steps*. Once workers have
left or joined, the samples that they have read give the position in that plan: with half of the
workers, a step advances it by half a planned step. Whatever counts epochs follows this position.
"""

from collections.abc import Callable, Mapping
from fractions import Fraction
from typing import Any, NamedTuple

from decentral.config.epochs import schedules_epochs, steps_for_samples
from decentral.config.schema import Config
from decentral.config.types import OneEpoch
from decentral.core.coordinator.extensions import StepCount
from decentral.core.coordinator.planner import next_multiple
from decentral.core.data_order import DataOrder
from decentral.core.segment import Plan
from decentral.utils.messages import warn_once


class Epoch(NamedTuple):
    """The length of an epoch, which a run keeps when its workers change.

    Attributes:
        data_size: The number of training samples with which the run began, or 0 if it is unknown.
        steps: The number of planned steps, or 0 if the run does not count epochs.
        samples: The number of samples, or 0 if an epoch always has `steps` steps.
    """

    data_size: int
    steps: int
    samples: int

    @classmethod
    def of(cls, config: Config, data_size: int, order: DataOrder) -> Epoch:
        """Return the epoch of `config`, which may be a pass of the initial or of all workers."""
        steps = config.steps_per_epoch or 0
        for workers in order.split, config.workers:
            is_one_pass = steps == steps_for_samples(config, data_size, workers)
            if is_one_pass and config.task.sampling != "full":
                return cls(data_size, steps, steps * workers * config.samples_per_step)
        return cls(data_size, steps, 0)


class RunProgress(StepCount):
    """The progress of a run. Each `step` argument is a number of finished steps.

    Future steps assume that the present workers stay. A failure can only postpone them. `data_size`
    is the number of training samples, or 0 for a stream. `order` returns the changes of the workers
    so far.
    """

    def __init__(self, config: Config, data_size: int, order: Callable[[], DataOrder]):
        super().__init__(config.steps)
        self._config = config
        self._data_size = data_size
        self._order = order
        self._epoch = Epoch.of(config, data_size, order())
        if self._counted_order() is not None:
            # Rounding up to whole steps of workers that have not started could add many samples.
            self._epoch = self._epoch._replace(samples=data_size)
        # Whether an interval with the steps of an epoch means an epoch, rather than these steps.
        has_epochs = config.epochs is not None
        self._evaluates_epochs = has_epochs or isinstance(config.record.evaluate_every, OneEpoch)
        self._saves_epochs = has_epochs or isinstance(config.checkpoint.every, OneEpoch)
        self._position = 0  # in planned steps, at the last `advance`
        # The steps at which the position has completed an interval.
        self._evaluations: set[int] = set()
        self._checkpoint: int | None = None

    @property
    def plan(self) -> Plan | None:
        return self._plan if self._config.epochs is not None and self._epoch.samples else None

    def position(self, step: int) -> int:
        return step if self._config.epochs is None else self._planned_steps(step)

    def step_at(self, position: int) -> int:
        return position if self._config.epochs is None else self._step_reaching(position)

    def next_evaluation(self, step: int) -> int:
        return self._next(step, self._config.evaluation_interval, self._evaluates_by_samples)

    def next_checkpoint(self, step: int) -> int:
        return self._next(step, self._config.checkpoint.every_steps, self._saves_by_samples)

    def has_periodic_evaluation(self, step: int) -> bool:
        if self._evaluates_by_samples and self._is_after_change(step):
            return step in self._evaluations
        every = self._config.evaluation_interval
        return every is not None and step % every == 0

    def has_periodic_checkpoint(self, step: int) -> bool:
        """Return whether the current `step` ends an interval of `checkpoint.every`."""
        if self._saves_by_samples and self._is_after_change(step):
            return step == self._checkpoint
        every = self._config.checkpoint.every_steps
        return every is not None and step % every == 0

    def passes(self, batches: int) -> float | None:
        """Return the passes of all workers over the data before their batch number `batches`.

        None if that is unknown: with a stream, with full batches, or if workers skip steps.
        """
        config = self._config
        skips = config.has_rounds or config.pace != "equal"
        if skips or config.task.sampling == "full" or not self._data_size:
            return None
        return self._order().drawn_before(batches) * config.task.batch_size / self._data_size

    def advance(self, step: int, workers: int) -> None:
        config = self._config
        before = self._position
        self._position = self._planned_steps(step)

        def completes(every: int | None) -> bool:
            return every is not None and self._position // every > before // every

        if self._is_after_change(step):
            if self._evaluates_by_samples and completes(config.evaluation_interval):
                self._evaluations.add(step)
            if completes(config.checkpoint.every_steps):
                self._checkpoint = step
        order = self._order()
        if order.has_changed or workers != order.split:
            self._warn_of_fixed_steps()

    def state(self) -> dict[str, Any]:
        return {
            "epoch": self._epoch._asdict(),
            "evaluations": sorted(self._evaluations),
        }

    def restore(self, state: Mapping[str, Any], step: int) -> None:
        """Continue at `step` from the result of `state`. The order must be restored first."""
        stored = Epoch(**state["epoch"])
        current = Epoch.of(self._config, self._data_size, self._order())
        if stored.data_size != current.data_size:  # the samples so far are no share of this data
            self._epoch = Epoch(stored.data_size, current.steps, 0)
        elif stored.steps == current.steps:
            self._epoch = stored
        else:
            self._epoch = current
        self._evaluations = set(state["evaluations"])
        self._position = self._planned_steps(step)

    @property
    def _plan(self) -> Plan:
        config = self._config
        batches = Fraction(self._epoch.samples, self._epoch.steps * config.task.batch_size)
        return Plan(config.steps, batches, config.gradient.accumulate)

    def _counted_order(self) -> DataOrder | None:
        """Return the order whose samples give the position, or None if the steps give it."""
        order = self._order()
        if not self._epoch.samples:
            return None
        batches = len(order.members) * self._config.gradient.accumulate
        return order if order.has_changed or batches != self._plan.batches else None

    def _is_after_change(self, step: int) -> bool:
        order = self._counted_order()
        return order is not None and step * self._config.gradient.accumulate > order.first_change

    def _planned_steps(self, step: int) -> int:
        order = self._counted_order()
        return step if order is None else self._plan.position(order, step)

    def _step_reaching(self, position: int) -> int:
        order = self._counted_order()
        return position if order is None else self._plan.step_at(order, position)

    @property
    def _evaluates_by_samples(self) -> bool:
        every = self._config.record.evaluate_every
        if every is None:  # `record.evaluations` divides the whole run
            return self._config.epochs is not None
        return self._evaluates_epochs and every == self._epoch.steps

    @property
    def _saves_by_samples(self) -> bool:
        return self._saves_epochs and self._config.checkpoint.every_steps == self._epoch.steps

    def _next(self, step: int, every: int | None, by_samples: bool) -> int:
        """Return the end of the interval of `every` steps after `step`, or else the last step."""
        if every is None:
            return self.last_step
        if by_samples:
            end = self._step_reaching(next_multiple(self._planned_steps(step), every))
        else:
            end = next_multiple(step, every)
        return min(end, self.last_step)

    def _warn_of_fixed_steps(self) -> None:
        """Warn of the settings that cannot follow the samples now that workers have changed."""
        config = self._config
        if not self._epoch.steps or config.task.sampling == "full":
            return
        if not self._epoch.samples:
            warn_once(
                f"workers have changed, but each epoch of this run has {self._epoch.steps} steps"
                " with any number of workers, so it may read fewer or more samples than planned;"
                " see docs/faults.md"
            )
        elif config.epochs is None and schedules_epochs(config):
            warn_once(
                f"workers have changed, but lr_schedule still advances every {self._epoch.steps}"
                " steps; set epochs instead of steps, and it follows the samples"
            )
        elif config.epochs is not None and "steps" in config.algorithm.options:
            warn_once(
                "workers have changed, so the run takes another number of steps for its epochs,"
                " but algorithm.steps stays the same; set steps instead of epochs"
            )


def in_batches_of(config: Config, state: dict[str, Any]) -> dict[str, Any]:
    """Return a coordinator's `state` with its data position counted in the batches of `config`.

    A resume may divide the samples of a step into more batches than the checkpoint did.
    """
    step = state["step"]
    if config.norm_test is not None or not 0 < step <= state["drawn"]:
        return state
    old = state["drawn"] // step
    new = config.gradient.accumulate
    if old == new:
        return state
    order = DataOrder.from_state(state["order"]).with_accumulation(old, new).state()
    return state | {"drawn": step * new, "order": order}
