"""Builds the core's coordinator for an experiment, and evaluates the models at its pauses."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import nn

from decentral.config.storing import option_forms
from decentral.core.coordinator.columns import Record
from decentral.core.coordinator.coordinator import Coordinator
from decentral.core.coordinator.norm_test import NormTest
from decentral.core.coordinator.plan import RunPlan
from decentral.core.coordinator.time_split import TimeSplit
from decentral.core.segment import Report
from decentral.engines.coordinator.evaluator import Evaluator
from decentral.engines.coordinator.monitors import Monitors
from decentral.engines.coordinator.progress import RunProgress, in_batches_of
from decentral.engines.coordinator.simulated_time import SimulatedTime
from decentral.engines.engine import RunEngine
from decentral.engines.experiment import Experiment
from decentral.errors import EvaluationInterrupted
from decentral.records.run_directory import TRAIN_LOSS
from decentral.training.model.flat_model import load_unsaved_buffers


def plan_of(experiment: Experiment) -> RunPlan:
    """Return the values of `experiment` that the coordinator needs."""
    config = experiment.config
    test, diagnostics = config.norm_test, config.diagnostics
    accumulate = config.gradient.accumulate
    # An evaluation may kill real workers. A run that evaluates only at its end has saved the
    # model by then, and an earlier evaluation would put the whole run at risk.
    is_safe = config.engine == "sim" or config.evaluation_interval is not None
    # A run with early stopping ends by itself, and has a best model to return.
    stops_early = config.record.early_stopping_patience is not None
    return RunPlan(
        experiment.algorithm,
        config.workers,
        config.steps,
        config.record.every,
        experiment.topology_of,
        lambda members: experiment.weighting(torch.tensor(members), members),
        experiment.initial_lr,
        accumulate,
        norm_test=test and NormTest(test.tolerance, test.every, test.max_accumulate, accumulate),
        pause_every=diagnostics and diagnostics.every,
        measures_drift=experiment.watches_drift,
        evaluates_workers=is_safe and experiment.task.test is not None,
        stops_if_not_finite=config.on_not_finite == "stop",
        stops_if_lost=config.on_not_finite == "warn" and not stops_early,
        initial_workers=experiment.initial_workers,
        scripted=experiment.faults if experiment.faults.changes_members else None,
        on_worker_failure=config.on_worker_failure,
        is_elastic=config.min_workers is not None,
    )


class RunCoordinator(Coordinator):
    """The coordinator of an experiment, with epochs, simulated time and evaluations.

    `on_evaluation` is called before each evaluation.

    Attributes:
        clock: The simulated time.
        evaluator: Evaluates the models, and has the result of the last evaluation.
        evaluation_grace_s: The duration after which a stop interrupts an evaluation of `records`,
            which then raises EvaluationInterrupted.
        unwritten: The record of this step without its evaluation, until `mark_written` is
            called. A checkpoint stores it, and a resumed run completes it.
    """

    _engine: RunEngine
    progress: RunProgress

    def __init__(
        self,
        experiment: Experiment,
        engine: RunEngine,
        on_evaluation: Callable[[], None] = lambda: None,
        times: TimeSplit | None = None,
        observers: Sequence[Callable[[int, Report], None]] = (),
    ):
        self.config = experiment.config
        self.clock = SimulatedTime(experiment, engine)
        self.evaluation_grace_s = math.inf
        self.unwritten: Record | None = None
        self._experiment = experiment
        make_progress = partial(RunProgress, self.config, experiment.split.samples)
        parts = self.clock, Monitors(experiment), make_progress, times, observers
        super().__init__(plan_of(experiment), engine, *parts)
        self.evaluator = Evaluator(
            experiment,
            engine,
            self.progress,
            self._before_average,
            self.training_time,
            on_evaluation,
        )

    def records(
        self, before_evaluation: Callable[[], None] = lambda: None
    ) -> Iterator[Record | None]:
        """Run the remaining steps like `advance`, and add the evaluations to the records.

        `before_evaluation` is called before each evaluation or diagnostics, when `state` is already
        that of the finished step.
        """
        if self.unwritten is not None:
            yield self._with_evaluation(self.unwritten, before_evaluation)
        while not self.is_last_step:
            if self._planner.evaluates_workers(self.step):
                self.evaluator.evaluate_workers(self.step, self.evaluation_grace_s)
            for record in self.advance():
                self.unwritten = record
                yield None if record is None else self._with_evaluation(record, before_evaluation)

    def _with_evaluation(self, record: Record, before_evaluation: Callable[[], None]) -> Record:
        """Return a copy of `record` with the evaluation and the diagnostics that are due."""
        record = dict(record)
        diagnostics = self.config.diagnostics
        diagnoses = diagnostics and diagnostics.of_the_model and self._planner.diagnoses(self.step)
        if self.evaluates or diagnoses:
            before_evaluation()
        if self.evaluates:
            self.evaluator.evaluate(self.step, record, self.evaluation_grace_s)
        if diagnoses:
            self.evaluator.diagnose(self.step, record)
        return record

    def initial_record(self) -> tuple[Record, dict[str, Any] | None]:
        """Return the record and the per-worker metrics of step 0.

        The record includes an evaluation only if the run evaluates at regular intervals.
        """
        record = self._recorder.initial_record()
        if self.config.evaluation_interval is not None:
            with suppress(EvaluationInterrupted):  # the run stops after its first segment
                self.evaluator.evaluate(0, record)
            if TRAIN_LOSS in record:
                record["loss"] = record[TRAIN_LOSS]
        per_worker = self.evaluator.worker_metrics
        self.evaluator.worker_metrics = None
        return record, per_worker

    def mark_written(self) -> None:
        """Note that the record of this step is written, so that a resume does not repeat it."""
        self.unwritten = None
        self.evaluator.worker_metrics = None

    def average_model(self, ema: bool = False) -> nn.Module:
        """Return a new module that holds the mean of the workers' models, or of their `ema`."""
        module = self._experiment.module_for_user(self._engine.changed_attributes())
        state = self._engine.average_model(module, ema)
        module.load_state_dict(load_unsaved_buffers(module, state))
        return module

    def _has_lost_weights(self) -> bool:
        """Return whether a weight is no longer finite. A mask may be -inf from the start."""
        initial = dict(self._experiment.task.model.named_parameters())
        return any(
            (initial[name].isfinite().cpu() & ~weight.isfinite()).any()
            for name, weight in self.average_model().named_parameters()
        )

    def state(self) -> dict[str, Any]:
        return super().state() | {
            "unwritten": [[*item] for item in (self.unwritten or {}).items()],
            "option_forms": [[*item] for item in option_forms(self.config).items()],
        }

    def restore(self, state: dict[str, Any], load: Callable[[dict[int, int]], None]) -> None:
        super().restore(in_batches_of(self.config, state), load)
        if state["unwritten"]:
            self.unwritten = dict(state["unwritten"]) | self._engine.absent
