"""Runs evaluations on the engine, adds their results to records, and handles their errors.

engines/evaluation/ computes the losses and metrics.
"""

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any

from decentral.config.user_code import user_traceback
from decentral.core.coordinator.before_average import BeforeAverage
from decentral.core.coordinator.columns import Record
from decentral.core.coordinator.training_time import TrainingTime
from decentral.engines.coordinator.progress import RunProgress
from decentral.engines.engine import RunEngine
from decentral.engines.evaluation import own_models
from decentral.engines.evaluation.criterion import KEY, criterion_of
from decentral.engines.evaluation.directions import directions_of
from decentral.engines.evaluation.optimality import optimality_of
from decentral.engines.evaluation.scoring import FailedValue
from decentral.engines.experiment import Experiment
from decentral.errors import EvaluationInterrupted, OwnEvaluationError, RunError, WorkerError
from decentral.records.run_directory import EMA, OF_TRAINING, TRAIN_LOSS
from decentral.records.summary import has_diverged
from decentral.utils.messages import say_once, warn


class Evaluator:
    """Evaluates the models of a run. The coordinator decides when.

    `on_evaluation` is called before each evaluation.

    Attributes:
        worker_metrics: The per-worker metrics of the last evaluation, or None.
        error: Why the last evaluation has failed, or None.
        metric_error: Why a metric of the final averaged model is NaN, or None.
        wants_stop: Returns whether the run has been asked to stop.
    """

    def __init__(
        self,
        experiment: Experiment,
        engine: RunEngine,
        progress: RunProgress,
        before_average: BeforeAverage,
        time: TrainingTime,
        on_evaluation: Callable[[], None],
    ):
        self.worker_metrics: dict[str, Any] | None = None
        self.error: str | None = None
        self.metric_error: str | None = None
        self.wants_stop: Callable[[], bool] = lambda: False
        self._experiment = experiment
        self._engine = engine
        self._progress = progress
        self._before_average = before_average
        self._time = time
        self._on_evaluation = on_evaluation
        self._optimality = optimality_of(experiment)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Count the time within the context as evaluation time rather than training time."""
        with self._time.excluding("evaluation"):
            self._on_evaluation()
            yield

    def evaluate(self, step: int, record: Record, grace_s: float = math.inf) -> None:
        """Evaluate the models after `step` steps, and add the results to `record`.

        If that fails while there is a trained model to keep, warn and set `error`. A metric that
        fails is NaN. It sets `metric_error` for the final averaged model.

        Raises:
            EvaluationInterrupted: If a stop is requested, after at least `grace_s` seconds, or if
                the evaluation fails after that request.
            OwnEvaluationError: If the task's `evaluate` fails before the last step.
        """
        is_last_step = self._progress.is_finished(step)
        try:
            with self.evaluating():
                columns, per_worker = self._engine.evaluate(grace_s)
                if self._optimality is not None:
                    columns |= self._optimality.columns(self._engine.average_model(), columns)
                if self._experiment.config.ema is not None:
                    of_ema = self._engine.evaluate_ema(grace_s)
                    columns |= {name + EMA: value for name, value in of_ema.items()}
                if self._experiment.task.evaluate is not None:
                    columns |= self._own_columns(step, columns)
        except EvaluationInterrupted:
            raise
        except Exception as error:
            # The signal that stops a run also ends the processes of the user's loaders.
            if self.wants_stop() and not isinstance(error, WorkerError):
                raise EvaluationInterrupted from error
            stops_training = isinstance(error, WorkerError | OwnEvaluationError)
            if step == 0 or (stops_training and not is_last_step):
                raise
            self.error = _reason_of(error)
            warn(f"the evaluation at step {step} has failed: {self.error}")
            return
        self.error = None
        failed = {name: each for name, each in columns.items() if isinstance(each, FailedValue)}
        columns |= dict.fromkeys(failed, math.nan)
        # Many metrics reject the outputs of a diverged model, and would do so in a resume too.
        if failed and is_last_step and not has_diverged(columns):
            self.metric_error = next(iter(failed.values())).reason
        for name, values in self._before_average.metrics_for(per_worker).items():
            per_worker.setdefault(name, values)
        self._add_columns(record, columns, per_worker)
        self.worker_metrics = {"step": step, **per_worker} if per_worker else None

    def _own_columns(self, step: int, others: Collection[str]) -> dict[str, float]:
        """Return the columns of the task's `evaluate`, which may replace some `others`."""
        columns = {}
        try:
            for suffix in [""] if self._experiment.config.ema is None else ["", EMA]:
                numbers = self._engine.call_evaluate(ema=bool(suffix))
                columns |= {f"eval_{name}{suffix}": value for name, value in numbers.items()}
            if taken := columns.keys() & others:
                say_once(
                    f"the task's `evaluate` replaces the test set's {', '.join(sorted(taken))}"
                )
            if (best := criterion_of(self._experiment)) and best.metric not in {*others, *columns}:
                raise RunError(f"{KEY} needs the column {best.metric}; got {', '.join(columns)}")
        except WorkerError:
            raise
        except Exception as error:
            message = f"the task's `evaluate` has failed at step {step}: {_reason_of(error)}"
            raise OwnEvaluationError(message) from error
        return columns

    def _add_columns(
        self, record: Record, columns: dict[str, float], per_worker: dict[str, list[float]]
    ) -> None:
        of_training = {
            name: columns.pop(name) for name in (*OF_TRAINING, TRAIN_LOSS + EMA) if name in columns
        }
        record.update(columns)
        directions = directions_of(self._experiment)
        with_losses = self._experiment.evaluation.scores_positions
        for name, value in own_models.columns(per_worker, directions, with_losses).items():
            if name not in columns:  # a user-defined metric wins if names collide
                record[name] = value
        for name, value in of_training.items():
            record.setdefault(name, value)

    def evaluate_workers(self, step: int, grace_s: float) -> None:
        """Evaluate the workers' own models before an average. If the task fails, only warn."""
        try:
            with self._time.excluding("evaluation"):
                metrics = self._engine.evaluate_workers(grace_s)
                self._before_average.add_metrics(step, metrics)
        except WorkerError, EvaluationInterrupted:
            raise
        except Exception as error:
            warn(
                f"the evaluation of the workers' own models at step {step} has"
                f" failed: {_reason_of(error)}"
            )

    def diagnose(self, step: int, record: Record) -> None:
        """Add the diagnostics of the averaged model after `step` steps to `record`, or warn."""
        try:
            with self.evaluating():
                record.update(self._engine.diagnose(step))
        except WorkerError:
            raise
        except Exception as error:
            warn(f"the diagnostics at step {step} have failed: {_reason_of(error)}")


def _reason_of(error: Exception) -> str:
    """Describe why an evaluation has failed, with a traceback if the cause is the user's code."""
    return str(error) if isinstance(error, RunError) else user_traceback(error)
