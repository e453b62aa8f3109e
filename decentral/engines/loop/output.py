"""Manage the output of a run: its records, checkpoints, and run directory."""

import tempfile
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from decentral.core.coordinator.columns import Record
from decentral.engines.checkpoints import best_model, frozen_file, task_file
from decentral.engines.checkpoints.best_model import BestModel
from decentral.engines.checkpoints.checkpoint_writer import CheckpointWriter
from decentral.engines.checkpoints.model_files import (
    ATTRIBUTES,
    EMA_FILE,
    LOSS_FILE,
    set_other_attributes_aside,
    states_by_file,
)
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.engine import RunEngine
from decentral.engines.evaluation.directions import directions_of
from decentral.engines.experiment import Experiment
from decentral.errors import RunError
from decentral.records import data_files, run_directory
from decentral.records.disk_space import note_if_full
from decentral.records.writer import RecordWriter
from decentral.tasks.task import WithLoss
from decentral.topology.timing.timeline import Timeline
from decentral.utils.messages import say, warn, warn_once


class Output:
    """The output of a run. Without a run directory `path`, it only keeps the records in memory.

    `resumes_at` is the step of the newest checkpoint from which the run may continue, or None.

    Attributes:
        checkpoints: Writes the run's checkpoints. None if the run has no directory.
        is_resumable: Whether the user relies on checkpoints.
        worker_rows: One row per evaluation; see `read_workers`.

    Raises:
        UserError: If a logger is misconfigured, the checkpoint storage is not writable, or a new
            run would replace an existing file.
    """

    def __init__(
        self, experiment: Experiment, path: Path | None, resumes_at: int | None, auto_resume: bool
    ):
        config = experiment.config
        self._resumes_at = resumes_at
        resumes = resumes_at is not None
        self.is_resumable = resumes or auto_resume or config.checkpoint.is_periodic
        self.worker_rows: list[dict[str, Any]] = []
        self.writer = RecordWriter(path)
        self.best = BestModel(path)
        self.writer.open_loggers(config)
        self.checkpoints = path and CheckpointWriter.of(config.checkpoint, path)
        if path and not resumes:
            run_directory.check(path, _output_names(experiment))
        given = config.checkpoint.model_dump(exclude_defaults=True)
        if not config.checkpoint.is_periodic:
            given.pop("every", None)
        keys = [f"checkpoint.{key}" for key in given]
        if config.record.timeline:
            keys.append("record.timeline")
        if self.checkpoints is not None:
            self.checkpoints.open(resumes, auto_resume, self.is_resumable)
        elif keys:
            warn(f"nothing is written, despite {' and '.join(keys)}; pass out=DIR")

    def close(self) -> None:
        if self.checkpoints is not None:
            self.checkpoints.close()

    def load_checkpoint(self, coordinator: RunCoordinator, engine: RunEngine) -> None:
        """Find out which workers see the checkpoints, and load one if the run is resumed."""
        if self.checkpoints is not None:
            engine.check_storage(self.checkpoints.storage)
            if self._resumes_at is not None:
                self.checkpoints.resume(coordinator, engine, self._resumes_at)

    def drop_record(self, step: int) -> None:
        """Remove the stored record of `step` before `start`, so that the run writes it again."""
        assert self.writer.directory is not None, "a resumed run has a directory"
        path = self.writer.directory.path
        try:
            files = {
                "workers.jsonl": run_directory.read_workers(path),
                "metrics.jsonl": run_directory.read(path / "metrics.jsonl"),
            }
            for name, rows in files.items():
                with closing(run_directory.Lines(path / name)) as lines:
                    lines.start([row for row in rows if row["step"] != step])
        except OSError as error:
            raise RunError(f"cannot rewrite the records in {path}: {error.strerror}") from None

    def start(self, experiment: Experiment, coordinator: RunCoordinator) -> None:
        """Prepare the output before the first step."""
        config = experiment.config
        directory = self.writer.directory
        self.best.start(experiment, coordinator.step)
        self.best.update_value(experiment)
        if directory is None:
            return
        # Keep the earlier hashes, because a checkpoint may refer to a moved file by its old path.
        earlier = {} if self._resumes_at is None else run_directory.check_format(directory.path)
        self._files = earlier | data_files.contents(config)
        self._marks = data_files.marks(data_files.of_own_code(config))
        self._directions = directions_of(experiment)
        shards = experiment.data.shards
        label_counts = experiment.data.count_labels(shards)
        self.writer.start(
            config, coordinator.step, shards, label_counts, self._files, self._directions
        )
        if any(record["step"] == coordinator.step for record in self.writer.records[-1:]):
            coordinator.mark_written()
        self.worker_rows += run_directory.read_workers(directory.path)
        self._task = task_file.content(experiment)

    def add(self, record: Record, worker_metrics: dict[str, Any] | None) -> None:
        """Add a record, and the per-worker metrics if the record includes an evaluation."""
        if worker_metrics is not None:
            self.worker_rows.append(worker_metrics)
        self.writer.add(record, worker_metrics)

    def save_checkpoint(
        self, coordinator: RunCoordinator, engine: RunEngine, is_prepared: bool, is_automatic: bool
    ) -> None:
        """Start writing a checkpoint of the current step. See `CheckpointWriter.begin`."""
        if self.checkpoints is None or self.writer.directory is None:
            return
        path = self.writer.directory.path
        self.writer.save_incidents(coordinator.failures)
        self._untrack_written_files(path)
        save_task = partial(self._save_task, path, engine.experiment)
        self.checkpoints.begin(coordinator, engine, is_prepared, is_automatic, save_task)

    def _save_task(self, path: Path, experiment: Experiment) -> None:
        """Write the fingerprint and the frozen tensors of a user's task, unless that is done."""
        if self._task is None:
            return
        try:
            run_directory.write_atomically(path / task_file.NAME, self._task)
            if self._resumes_at is None or not (path / frozen_file.NAME).exists():
                frozen_file.write(path, experiment)
            self._task = None
        except OSError as error:  # a `checkpoint.path` may still have room
            reason = f"{error.strerror}{note_if_full(error, path)}"
            warn_once(f"cannot store the task in {path}, which a resume may need: {reason}")

    def _untrack_written_files(self, path: Path) -> None:
        """Exclude files that changed during training from the input check of `--resume`.

        Such files, for example logs, are outputs of the user's code rather than inputs.
        """
        now = data_files.marks(self._marks)
        written = [file for file, mark in self._marks.items() if now.get(file) != mark]
        for file in written:
            say(f"{file} changes during the run, so resuming will not compare it")
            del self._marks[file], self._files[file]
        if written:
            with suppress(OSError):  # writing the checkpoint will report the disk error
                run_directory.write_format(path, self._files, self._directions)

    def save(
        self,
        experiment: Experiment,
        model: nn.Module,
        ema_model: nn.Module | None,
        timeline: Timeline | None,
    ) -> None:
        """Write the trained `model` to the run directory, and the others if they are given."""
        if (directory := self.writer.directory) is None:
            return
        if timeline is not None:
            timeline.write(directory.path / "timeline.json")
        states = {} if ema_model is None else {EMA_FILE: ema_model.state_dict()}
        states |= states_by_file(experiment, model)
        if ATTRIBUTES in states:
            set_other_attributes_aside(directory.path / ATTRIBUTES)
        try:
            _save_states(directory, states)
        except RunError:
            _rescue("model", lambda path: _save_states(run_directory.RunDirectory(path), states))
            raise

    def save_best(self) -> None:
        """Write the best model if that has failed so far. Raise RunError if it fails again."""
        if self.writer.directory is None or self.best.is_saved:
            return
        path = self.writer.directory.path
        try:
            self.best.save(path)
        except (OSError, RuntimeError) as error:
            message = f"cannot write the best model to {path}: {error}{note_if_full(error, path)}"
            if _rescue("best model", self.best.save):
                message += ". Correct that, and move the rescued files there before you resume"
            raise RunError(message) from error


def _output_names(experiment: Experiment) -> list[str]:
    """List the files that this run writes, besides those of every run directory."""
    config = experiment.config
    names = ["model.pt"]
    if isinstance(experiment.task.model, WithLoss):
        names.append(LOSS_FILE)
    if config.record.metric_for_best_model is not None:
        names += [best_model.PREFIX + name for name in names] + [best_model.INFO]
    if config.ema is not None:
        names.append(EMA_FILE)
    if config.record.timeline:
        names.append("timeline.json")
    if config.task.is_own:
        names += [task_file.NAME, frozen_file.NAME]
    return [*names, run_directory.INITIAL, "split.npz"]


def _save_states(directory: run_directory.RunDirectory, states: dict[str, dict[str, Any]]) -> None:
    for name, state in states.items():
        directory.save_model(state, name)


def _rescue(what: str, save: Callable[[Path], None]) -> bool:
    """Try to `save` to a temporary folder, since no checkpoint may be deleted for room."""
    with suppress(OSError, RuntimeError):
        folder = Path(tempfile.mkdtemp(prefix="decentral-model-"))
        save(folder)
        warn(f"the {what} could not be written to the run directory, so it is in {folder}")
        return True
    return False
