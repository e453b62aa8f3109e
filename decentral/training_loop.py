"""Drives a run to its end: records, callbacks, checkpoints and the final model.

Whatever is due to be saved at a step is saved before that step's evaluation, which may fail.
"""

from collections.abc import Sequence
from contextlib import suppress

from torch import nn

from decentral.callbacks import Callback, call_callbacks
from decentral.errors import RunError, WorkerError
from decentral.optim.lr_schedules import early_end
from decentral.records.progress import Watcher
from decentral.records.run_directory import Record
from decentral.records.summary import has_diverged
from decentral.records.time_split import UploadDelay
from decentral.runs.coordinator import Coordinator
from decentral.runs.engine import Engine
from decentral.runs.lease import TakenOver
from decentral.runs.output import Output
from decentral.runs.threads import regain_turn
from decentral.tasks.task import model_and_loss


class TrainingLoop:
    """The steps of one run, from the coordinator's current step.

    Attributes:
        exit: The `sys.exit(0)` with which a callback has stopped the run, as Ray Tune's does.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        engine: Engine,
        output: Output,
        watcher: Watcher,
        callbacks: Sequence[Callback],
    ):
        self._coordinator = coordinator
        self._engine = engine
        self._output = output
        self._watcher = watcher
        self._callbacks = callbacks
        self._config = coordinator.config
        self._times = coordinator.times
        self._saved_at = coordinator.step  # of the newest checkpoint
        self._savers = 0  # the number of workers that began to write it
        self._has_evaluated = coordinator.step == 0 and coordinator.evaluates
        self._model: nn.Module | None = None
        self.exit: SystemExit | None = None
        self._uploads = UploadDelay(self._times, coordinator.step)

    def run(self) -> tuple[str, nn.Module]:
        """Train, and return the status, "done" or "stopped", and the averaged model."""
        try:
            return self._train(), self._final_model()
        except TakenOver:
            self._final_model()
            raise

    def _train(self) -> str:
        self._times.switch("waiting")  # the coordinator reassigns the time that workers compute
        try:
            status = self._take_steps()
        except Exception as error:
            if not isinstance(error, WorkerError):
                self._complete_checkpoint()
            raise
        finally:
            self._times.reassign(self._uploads.seconds(), "checkpoints")
        self._times.switch("end")
        self._complete_last_checkpoint()
        if status == "stopped":
            step = self._coordinator.step
            self._watcher.say(f"stopped at step {step}; {self._output.describe_checkpoint()}")
        return status

    def _take_steps(self) -> str:
        coordinator = self._coordinator
        callback_stops = False
        if self._callbacks:
            coordinator.pause_at_records()
        if stops_early := self._should_stop_early():  # it was killed before it could finish
            return "done"
        for record in coordinator.run(self._before_evaluation):
            if record is not None:
                callback_stops = self._add(record)
                stops_early = coordinator.evaluates and self._should_stop_early()
            self._watcher.advance(coordinator.step, record)
            regain_turn()
            self._complete_checkpoint(wait=False)
            if self._has_diverged:
                raise RunError(f"{coordinator.not_finite}; stopped after {coordinator.step} steps")
            wants_stop = callback_stops or self._watcher.wants_stop()
            stops = coordinator.may_stop and wants_stop and not self._is_done
            if stops or self._is_checkpoint_due or (stops_early and self._output.is_resumable):
                self._save_checkpoint()
            if coordinator.may_stop:
                self._uploads.observe(coordinator.step, self._output.is_writing)
                self._raise_deferred_failure()
                self._raise_after_schedule()
            if stops or stops_early:
                return "done" if stops_early else "stopped"
        return "done"

    def _should_stop_early(self) -> bool:
        """Return whether `record.early_stopping_patience` finishes the run now, and say so."""
        record, output = self._config.record, self._output
        if (patience := record.early_stopping_patience) is None or self._is_done:
            return False
        if any(map(has_diverged, output.writer.records[-1:])):
            self._watcher.say("finishing early, because the model has diverged")
            return True
        interval = self._config.evaluation_interval
        count = output.best.evaluations_since(output.writer.records, interval)
        if count >= patience:
            self._watcher.say(f"finishing early, after {count} evaluations without a better model")
        return count >= patience

    def _raise_deferred_failure(self) -> None:
        """If a failure ends the run, keep what the healthy workers have, and raise WorkerError."""
        reason = self._coordinator.stop_reason
        if reason is not None:
            self._save_before_error()
            step, checkpoint = self._coordinator.step, self._output.describe_checkpoint()
            raise WorkerError(f"{reason}; stopped after {step} steps; {checkpoint}")

    def _raise_after_schedule(self) -> None:
        """If the run has passed the end of its learning-rate schedule, save and raise RunError."""
        step, end = self._coordinator.step, early_end(self._config)
        if end is not None and step > end:
            self._save_before_error()
            raise RunError(
                f"lr_schedule ends after step {end:,}, so the run has stopped after {step:,} steps;"
                f" {self._output.describe_checkpoint()}. A resume with steps={step} finishes it"
            )

    def _save_before_error(self) -> None:
        """Before an error ends the run, save a checkpoint, or else the model."""
        with suppress(RunError):  # the first error is the one to report
            with suppress(TakenOver):
                self._save_checkpoint()
                self._complete_last_checkpoint()
                if self._output.checkpoint_error is None:
                    return
            self._final_model()

    def _complete_last_checkpoint(self) -> None:
        """Wait for the last checkpoint. If a worker fails meanwhile, the others repeat it."""
        self._complete_checkpoint()
        is_last = self._saved_at == self._coordinator.step
        while (
            is_last
            and self._output.checkpoint_error
            and 0 < len(self._engine.members) < self._savers
        ):
            self._saved_at = -1
            self._save_checkpoint()
            self._complete_checkpoint()

    def _add(self, record: Record) -> bool:
        """Pass `record` to the callbacks, and write it. Return whether they stop the run."""
        coordinator, stops = self._coordinator, False
        has_failed = self._is_done and coordinator.evaluation_error is not None
        # Without a directory, an exception would lose the model.
        if has_failed and self._output.writer.directory is not None:
            raise self._evaluation_error()
        self._consider_best(record)  # first, because a callback may end the process
        if self._callbacks:
            model = self._final_model if has_failed else coordinator.average_model
            try:
                with coordinator.evaluation():
                    stops = call_callbacks(
                        self._callbacks, record, lambda: model_and_loss(model())[0]
                    )
            except (Exception, SystemExit) as error:
                if isinstance(error, SystemExit) and error.code in (0, None):
                    self.exit = error
                else:
                    if not isinstance(error, WorkerError) and not self._has_diverged:
                        self._save_before_error()
                    raise
        if stops and not coordinator.evaluates:
            self._save_checkpoint()
            self._complete_checkpoint()
            coordinator.evaluate(record)
            self._consider_best(record)
        self._output.add(record, coordinator.worker_metrics)
        coordinator.worker_metrics = coordinator.unwritten = None
        return stops or self.exit is not None

    def _consider_best(self, record: Record) -> None:
        if self._config.record.metric_for_best_model is not None:
            with self._coordinator.outside_training("checkpoints"):
                self._output.best.consider(record, self._coordinator.average_model)

    def _evaluation_error(self) -> RunError:
        """Save a checkpoint after the last evaluation has failed, and return the error to raise."""
        message = "the model is in model.pt"
        # The processes of a sharded worker may be stuck in the evaluation's collectives.
        is_sharded = self._config.engine == "ray" and self._config.ray.uses_fsdp
        if self._engine.members and not is_sharded:
            self._save_checkpoint()
            self._complete_checkpoint()
        if self._saved_at == self._coordinator.step and self._output.checkpoint_error is None:
            message += ", and --resume repeats the evaluation"
        return RunError(
            f"the training is complete, but its evaluation has failed; {message}. The error was:"
            f" {self._coordinator.evaluation_error}"
        )

    def _before_evaluation(self) -> None:
        """Save the checkpoint and the final model, if they are due at this step."""
        if self._has_diverged:
            return
        if self._is_checkpoint_due:
            self._save_checkpoint()
        # An evaluation that has not yet succeeded may kill the processes that write the files.
        self._complete_checkpoint(wait=self._is_done or not self._has_evaluated)
        self._has_evaluated |= self._coordinator.evaluates
        if self._is_done:
            self._final_model()

    def _final_model(self) -> nn.Module:
        """Return the averaged model. The first call fetches and saves it."""
        if self._model is None:
            with self._times.counting("end"):
                self._model = self._coordinator.average_model()
                self._output.save(self._model, self._coordinator.timeline)
        return self._model

    def _save_checkpoint(self) -> None:
        if self._saved_at != self._coordinator.step:
            self._savers = len(self._engine.members)
            with self._times.counting("checkpoints"):
                self._output.save_checkpoint(self._coordinator, self._engine)
            self._saved_at = self._coordinator.step

    def _complete_checkpoint(self, wait: bool = True) -> None:
        with self._times.counting("checkpoints"):
            self._output.complete_checkpoint(self._engine, wait)

    @property
    def _is_done(self) -> bool:
        return self._coordinator.step == self._config.steps

    @property
    def _has_diverged(self) -> bool:
        return self._coordinator.not_finite is not None and self._config.on_not_finite == "stop"

    @property
    def _is_checkpoint_due(self) -> bool:
        """Whether to save at this step. A run that has any checkpoints also saves its last step."""
        every = self._config.checkpoint.every
        if self._is_done:
            return self._output.is_resumable
        return every is not None and self._coordinator.step % every == 0
