"""Drives a run to its end: records, callbacks, checkpoints and the final model.

The loop tracks the run's state in a `Lifecycle`, and calls its `Saver` wherever a checkpoint is
possible. Whatever is due at a step is saved before that step's evaluation, which may fail.
"""

import signal
from collections.abc import Sequence
from contextlib import suppress

from torch import nn

from decentral.core.coordinator.columns import Record
from decentral.core.coordinator.time_split import UploadDelay
from decentral.engines.checkpoints.lease import TakenOver
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.engine import RunEngine
from decentral.engines.loop.callbacks import Callback, Callbacks, Progress
from decentral.engines.loop.change_checks import ChangeChecks
from decentral.engines.loop.lifecycle import Lifecycle, State
from decentral.engines.loop.output import Output
from decentral.engines.loop.plateau_watch import plateau_watch
from decentral.engines.loop.saver import Saver
from decentral.engines.loop.threads import in_callback
from decentral.errors import EvaluationInterrupted, OwnEvaluationError, RunError, WorkerError
from decentral.records.progress import Watcher
from decentral.records.summary import has_diverged
from decentral.tasks.task import functions_of, model_and_loss
from decentral.training.model.own_variables import update_variables_of
from decentral.utils.messages import say

EVALUATION_GRACE_S = 3.0  # an evaluation of at most this duration finishes despite a stop


class TrainingLoop:
    """The steps of one run, from the coordinator's current step.

    Attributes:
        exit: The exit to raise after a stop: a callback's `sys.exit(0)`, as in Ray Tune, or that of
            SIGTERM if the run's machine is shutting down.
        ema_model: The final moving average, if the run keeps one.
    """

    def __init__(
        self,
        coordinator: RunCoordinator,
        engine: RunEngine,
        output: Output,
        watcher: Watcher,
        callbacks: Sequence[Callback],
    ):
        self._coordinator = coordinator
        self._engine = engine
        self._output = output
        self._checkpoints = output.checkpoints
        self._watcher = watcher
        self._callbacks = Callbacks(callbacks)
        self._change_checks = ChangeChecks(coordinator, engine, callbacks)
        self._config = coordinator.config
        self._shown_steps = self._config.steps  # the total that the watcher knows
        self._times = coordinator.times
        self._lifecycle = Lifecycle()
        self._is_stop_requested = False
        self._saver: Saver | None = None
        if output.checkpoints is not None:
            self._saver = Saver(coordinator, engine, output, self._wants_stop)
        self._plateau = plateau_watch(engine.experiment, output.writer.records)
        coordinator.reduce_lr = self._plateau and self._plateau.reduce_lr
        self._model: nn.Module | None = None
        self._uploads = UploadDelay(self._times, coordinator.step)
        self.exit: SystemExit | None = None
        self.ema_model: nn.Module | None = None

    def to_the_end(self) -> tuple[str, nn.Module]:
        """Train, and return the status, "done" or "stopped", and the averaged model."""
        if self._callbacks.functions:
            self._coordinator.pause_at_records()
        if self._saver is not None:
            if self._config.saves_after_worker_failure:
                self._coordinator.defer_stops()
            # Without a checkpoint, no resume could repeat an interrupted evaluation.
            self._coordinator.evaluation_grace_s = EVALUATION_GRACE_S
            self._engine.pause_when(self._saver.policy.wants_pause)
        self._engine.stop_when(self._wants_stop)
        try:
            self._train()
            self._save_at_end()
        except TakenOver:
            self._final_model()
            raise
        if self._lifecycle.state is State.STOPPED:
            say(f"stopped at step {self._coordinator.step}; {self._describe_checkpoint()}")
            # A script must not take the model of an unfinished run for its result.
            if self._engine.is_shutting_down and not self._watcher.wants_stop():
                self.exit = self.exit or SystemExit(128 + signal.SIGTERM)
        model = self._final_model()
        return self._lifecycle.state.name.lower(), model

    def _train(self) -> None:
        lifecycle = self._lifecycle
        self._times.switch("waiting")  # the coordinator reassigns the time that workers compute
        try:
            self._check_early_stopping()  # the run may have been killed before it could finish
            if lifecycle.state is State.TRAINING:
                self._follow_records()
        except Exception as error:
            if self._saver is None:
                raise
            if isinstance(error, WorkerError) and self._engine.can_save_at(self._coordinator.step):
                self._fail(str(error))
                return
            self._saver.finish()
            raise
        finally:
            self._times.reassign(self._uploads.seconds(), "checkpoints")

    def _follow_records(self) -> None:
        try:
            for record in self._coordinator.records(self._before_evaluation):
                self._after_segment(record)
                if self._lifecycle.state is not State.TRAINING:
                    return
        except EvaluationInterrupted:
            say(f"interrupted the evaluation at step {self._coordinator.step}; a resume repeats it")
            self._check_divergence()
            self._check_failures()
            self._lifecycle.end(State.STOPPED)
        except OwnEvaluationError as error:
            self._lifecycle.fail(lambda error=error: error)
        else:
            self._lifecycle.end(State.DONE)

    def _after_segment(self, record: Record | None) -> None:
        coordinator = self._coordinator
        lifecycle = self._lifecycle
        if record is not None:
            self._add(record)
        if lifecycle.state is State.FAILED:
            return
        if record is not None and coordinator.evaluates:
            self._check_early_stopping()
        self._show_progress(record)
        if self._saver is not None:
            self._saver.poll()
        self._check_divergence()
        self._wants_stop()  # the watcher is asked after each call of `advance`
        if coordinator.is_last_step:
            lifecycle.end(State.DONE)
        if coordinator.may_stop:
            self._between_steps()

    def _show_progress(self, record: Record | None) -> None:
        last_step = self._coordinator.progress.last_step
        with in_callback():
            if last_step != self._shown_steps:
                self._shown_steps = last_step
                self._watcher.resize(last_step)
            self._watcher.advance(self._coordinator.step, record)

    def _between_steps(self) -> None:
        """Fail, save or stop as needed, while all workers are at the current step."""
        self._check_failures()
        if self._saver is not None and self._lifecycle.state is State.TRAINING:
            self._saver.between_steps()
        if self._is_stop_requested:
            self._lifecycle.end(State.STOPPED)
        is_writing = self._checkpoints is not None and self._checkpoints.is_writing
        self._uploads.observe(self._coordinator.step, is_writing)

    def _wants_stop(self) -> bool:
        """Return whether the watcher has asked to stop, or the run must save before a shutdown."""
        if self._watcher.wants_stop() or (self._saver and self._engine.is_shutting_down):
            self._is_stop_requested = True
        return self._is_stop_requested

    def _check_divergence(self) -> None:
        coordinator = self._coordinator
        if coordinator.has_diverged:
            message = f"{coordinator.not_finite}; stopped after {coordinator.step} steps"
            if self._checkpoints is None:
                message += ". This error has the results so far, as `metrics` and `best_model`"
            raise RunError(message)

    def _check_early_stopping(self) -> None:
        patience = self._config.record.early_stopping_patience
        records = self._output.writer.records
        if patience is None or self._coordinator.is_last_step:
            return
        is_periodic = self._coordinator.progress.has_periodic_evaluation
        count = self._output.best.evaluations_since(records, is_periodic)
        if any(map(has_diverged, records[-1:])):
            say("finishing early, because the model has diverged")
        elif count >= patience:
            say(f"finishing early, after {count} evaluations without a better model")
        else:
            return
        self._lifecycle.end(State.DONE)

    def _check_failures(self) -> None:
        """Fail if a worker's failure ends the run."""
        if (reason := self._coordinator.stop_reason) is not None:
            self._fail(reason)

    def _fail(self, reason: str) -> None:
        """End the run with a WorkerError, once its healthy workers have saved."""
        step = self._coordinator.step
        checkpoint = self._describe_checkpoint
        self._lifecycle.fail(
            lambda: WorkerError(f"{reason}; stopped after {step} steps; {checkpoint()}")
        )

    def _add(self, record: Record) -> None:
        """Pass `record` to the callbacks, and write it unless the run fails."""
        coordinator = self._coordinator
        lifecycle = self._lifecycle
        has_failed = coordinator.is_last_step and coordinator.evaluator.error is not None
        # Without a directory, an exception would lose the model.
        if has_failed and self._checkpoints is not None:
            # The processes of a sharded worker may be stuck in the evaluation's collectives.
            is_sharded = self._config.engine == "ray" and self._config.ray.uses_fsdp
            if is_sharded or not self._engine.members:
                raise self._evaluation_error()
            lifecycle.fail(self._evaluation_error)
            return
        if coordinator.evaluator.metric_error is not None and self._saver is not None:
            # A resume can repeat the evaluation only from a checkpoint that precedes its record.
            with suppress(RunError):  # the model is saved, so the run can finish without it
                self._saver.at_end(State.FAILED)
            if self._has_checkpoint:
                say("a metric has failed in the last evaluation; a resume repeats that evaluation")
        self._watch_plateau(record)
        self._consider_best(record)  # first, because a callback may end the process
        if self._callbacks.functions or self._change_checks.is_needed:
            self._call_callbacks(record, has_failed)
        if lifecycle.state is State.FAILED:
            return
        if lifecycle.state is State.STOPPED and not coordinator.evaluates and self.exit is None:
            if self._saver is not None:
                self._saver.at_end(State.STOPPED)
            # A run without a break lacks this evaluation, so it cannot yield the best model.
            coordinator.evaluator.evaluate(coordinator.step, record)
            self._callbacks.keep_users_columns(record)
        self._output.add(record, coordinator.evaluator.worker_metrics)
        coordinator.mark_written()

    def _call_callbacks(self, record: Record, uses_final_model: bool) -> None:
        """Call the user's callbacks, which may stop the run or make it fail."""

        def model() -> nn.Module:
            module = self._final_model() if uses_final_model else self._coordinator.average_model()
            return model_and_loss(module)[0]

        def ema_model() -> nn.Module | None:
            return self.ema_model if uses_final_model else self._fetch_ema()

        try:
            with self._coordinator.evaluator.evaluating():
                self._change_checks.before_callbacks()
                try:
                    with self._change_checks.in_callbacks():
                        stops = self._callbacks.call(record, Progress(record, model, ema_model))
                finally:  # a callback may stop the run with `sys.exit`
                    self._coordinator.values |= self._callbacks.returned
                self._change_checks.after_callbacks(stops)
                if stops:
                    self._lifecycle.end(State.STOPPED)
        except (Exception, SystemExit) as error:
            if isinstance(error, SystemExit) and error.code in (0, None):
                self.exit = error
                self._lifecycle.end(State.STOPPED)
            elif isinstance(error, WorkerError) or self._coordinator.has_diverged:
                raise
            else:
                self._lifecycle.fail(lambda error=error: error)

    def _watch_plateau(self, record: Record) -> None:
        coordinator = self._coordinator
        is_periodic = coordinator.progress.has_periodic_evaluation(coordinator.step)
        if self._plateau is not None and is_periodic and coordinator.evaluator.error is None:
            self._plateau.observe(coordinator.step, record)
            coordinator.reduce_lr = self._plateau.reduce_lr

    def _consider_best(self, record: Record) -> None:
        if self._config.record.metric_for_best_model is not None:
            with self._coordinator.training_time.excluding("checkpoints"):
                self._output.best.consider(record, self._coordinator.average_model)

    def _evaluation_error(self) -> RunError:
        message = "the model is in model.pt"
        if self._has_checkpoint:
            message += ", and --resume repeats the evaluation"
        return RunError(
            f"the training is complete, but its evaluation has failed; {message}. The error was:"
            f" {self._coordinator.evaluator.error}"
        )

    def _before_evaluation(self) -> None:
        """Save the checkpoint and the final model, if they are due at this step."""
        if self._coordinator.has_diverged:
            return
        if self._saver is not None:
            self._saver.before_evaluation()
        if self._coordinator.is_last_step:
            self._final_model()

    def _save_at_end(self) -> None:
        """Write the last checkpoint. A failed run without one saves its model, and then raises."""
        self._times.switch("end")
        make_error = self._lifecycle.make_error
        if self._saver is not None:
            try:
                self._saver.at_end(self._lifecycle.state)
            except RunError:
                if make_error is None:  # otherwise, the first error is the one to report
                    raise
            if make_error is not None and not self._has_checkpoint:
                with suppress(RunError):
                    self._final_model()
        if make_error is not None:
            raise make_error()

    def _describe_checkpoint(self) -> str:
        if self._checkpoints is None:
            return "no checkpoint, because the run has no directory"
        return self._checkpoints.describe()

    def _final_model(self) -> nn.Module:
        """Return the averaged model. The first call fetches and saves it, and `ema_model`."""
        if self._model is None:
            with self._times.counting("end"):
                self.ema_model = self._fetch_ema()
                self._model = self._coordinator.average_model()
                if functions_of(self._engine.experiment.task.model):
                    update_variables_of(self._model, self._engine.changed_attributes())
                timeline = self._coordinator.clock.timeline
                self._output.save(self._engine.experiment, self._model, self.ema_model, timeline)
        return self._model

    def _fetch_ema(self) -> nn.Module | None:
        """Return the user's model with the current moving average, or None without `ema`."""
        if self._config.ema is None:
            return None
        return model_and_loss(self._coordinator.average_model(ema=True))[0]

    @property
    def _has_checkpoint(self) -> bool:
        """Whether the checkpoint of the current step has begun, and has not failed."""
        if self._checkpoints is None:
            return False
        return self._checkpoints.has_checkpoint(self._coordinator.step)
