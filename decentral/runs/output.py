"""Manage the output of a run: its records, checkpoints, and run directory."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import nn

from decentral.clock.timeline import Timeline
from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.evaluation.directions import directions_of
from decentral.experiment import Experiment
from decentral.records import data_files, run_directory
from decentral.records.run_directory import Record
from decentral.records.writer import RecordWriter
from decentral.runs import task_file
from decentral.runs.best_model import BestModel
from decentral.runs.checkpoints import Checkpoints
from decentral.runs.coordinator import Coordinator
from decentral.runs.engine import Engine
from decentral.runs.model_files import modules_by_file


class Output:
    """The output of a run without a directory, which keeps its records in memory.

    Raises:
        UserError: If a logger is misconfigured.
    """

    def __init__(self, config: Config, notify: Callable[[str], None], path: Path | None = None):
        self.is_resumable = False  # whether the user relies on checkpoints
        self.worker_rows: list[dict[str, Any]] = []  # one row per evaluation, see `read_workers`
        self.writer = RecordWriter(path, notify)
        self.best = BestModel(path, notify)
        self.writer.open_loggers(config)
        keys = [f"checkpoint.{key}" for key in config.checkpoint.model_dump(exclude_defaults=True)]
        keys += ["record.timeline"] if config.record.timeline else []
        if keys and path is None:
            notify(f"warning: nothing is written, despite {' and '.join(keys)}; pass out=DIR")

    def start(self, experiment: Experiment, coordinator: Coordinator, engine: Engine) -> None:
        """Prepare the output before the first step. A resumed run loads its checkpoint here."""
        self.best.start(experiment, coordinator.step)
        self.best.update_value(experiment)

    def add_initial(self, coordinator: Coordinator) -> None:
        """Create and store the record of step 0. Without a run directory, do nothing."""

    def add(self, record: Record, worker_metrics: dict[str, Any] | None) -> None:
        """Add a record, and the per-worker metrics if the record includes an evaluation."""
        self.worker_rows += [] if worker_metrics is None else [worker_metrics]
        self.writer.add(record, worker_metrics)

    def save_checkpoint(self, coordinator: Coordinator, engine: Engine) -> None:
        """Start writing a checkpoint. The workers continue training during the write."""

    def complete_checkpoint(self, engine: Engine, wait: bool = True) -> None:
        """Finalize the pending checkpoint. With `wait=False`, do so only if its files are ready."""

    @property
    def checkpoint_error(self) -> str | None:
        """Why the newest checkpoint could not be written, or None."""

    def describe_checkpoint(self) -> str:
        """Return a message with the location of the newest checkpoint, or why there is none."""
        return "no checkpoint, because the run has no directory"

    def save(self, model: nn.Module, timeline: Timeline | None) -> None:
        """Write the averaged model, and the timeline if one was recorded."""

    @property
    def is_writing(self) -> bool:
        """Whether a checkpoint is being written in the background."""
        return False

    def close(self) -> None:
        """Release the storage of the checkpoints."""


class WrittenOutput(Output):
    """The output of a run that is written to the run directory `path`.

    `resumes_at` is the step of the newest checkpoint from which the run may continue, or None.

    Raises:
        UserError: If the checkpoint storage is not writable, or if a new run would overwrite an
            existing run.
    """

    def __init__(
        self,
        config: Config,
        notify: Callable[[str], None],
        path: Path,
        resumes_at: int | None,
        auto_resume: bool,
    ):
        super().__init__(config, notify, path)
        self._checkpoints = Checkpoints.of(config.checkpoint, path, notify)
        self._resumes_at = resumes_at
        self.resumes = resumes = resumes_at is not None
        self.is_resumable = resumes or auto_resume or config.checkpoint.every is not None
        self._is_shared = True  # whether all workers see the storage of the checkpoints
        self._notify = notify
        if not resumes:
            run_directory.check(path)
        self._checkpoints.open(resumes, auto_resume, self.is_resumable)
        assert self.writer.directory is not None, "it has a path"
        self._directory = self.writer.directory

    @property
    def checkpoint_error(self) -> str | None:
        """Why the newest checkpoint could not be written, or None."""
        return self._checkpoints.failure

    @property
    def is_writing(self) -> bool:
        return self._checkpoints.is_writing

    def close(self) -> None:
        self._checkpoints.close()

    def start(self, experiment: Experiment, coordinator: Coordinator, engine: Engine) -> None:
        """Prepare the run directory before the first step. A resumed run loads its checkpoint."""
        try:
            engine.check_storage(self._checkpoints.storage)
        except UserError as error:
            if self.is_resumable or experiment.config.checkpoint.path is not None:
                raise
            self._is_shared = False
            self._notify(f"warning: a stop will save the model, but no checkpoint: {error.message}")
        if self._resumes_at is not None:
            self._checkpoints.restore(coordinator, engine, self._resumes_at)
        config = experiment.config
        # With `stop`, periodic checkpoints let a resume repeat the lost steps with all workers.
        if config.on_worker_failure != "stop" or config.checkpoint.every is None:
            coordinator.defer_stops()
        super().start(experiment, coordinator, engine)
        # Keep the earlier hashes, because a checkpoint may refer to a moved file by its old path.
        earlier = run_directory.check_format(self._directory.path) if self.resumes else {}
        self._files = earlier | data_files.contents(experiment.config)
        user_paths = data_files.of_own_code(experiment.config)
        self._marks = data_files.marks(user_paths)
        self._directions = directions_of(experiment)
        self.writer.start(
            experiment.config,
            coordinator.step,
            experiment.shards,
            experiment.label_counts,
            self._files,
            self._directions,
        )
        if any(record["step"] == coordinator.step for record in self.writer.records[-1:]):
            coordinator.unwritten = None
        self.worker_rows += run_directory.read_workers(self._directory.path)
        self._task = task_file.content(experiment)

    def add_initial(self, coordinator: Coordinator) -> None:
        """Write the metrics of step 0, before any training, to the run directory."""
        self._directory.save_initial(*coordinator.initial_record())

    def save_checkpoint(self, coordinator: Coordinator, engine: Engine) -> None:
        """Start writing a checkpoint of the current step in the background."""
        if not self._is_shared:
            self._checkpoints.failure = "no checkpoint without a shared folder, only model.pt"
            return
        self.writer.save_incidents(coordinator.failures)
        self._untrack_written_files()
        if self._task is not None:
            with suppress(OSError):  # writing the checkpoint will report the disk error
                run_directory.write_atomically(self._directory.path / task_file.NAME, self._task)
                self._task = None
        self._checkpoints.begin(coordinator, engine)

    def _untrack_written_files(self) -> None:
        """Exclude files that changed during training from the input check of `--resume`.

        Such files, for example logs, are outputs of the user's code rather than inputs.
        """
        now = data_files.marks(self._marks)
        written = [path for path, mark in self._marks.items() if now.get(path) != mark]
        for path in written:
            self._notify(f"{path} changes during the run, so resuming will not compare it")
            del self._marks[path], self._files[path]
        if written:
            with suppress(OSError):  # writing the checkpoint will report the disk error
                run_directory.write_format(self._directory.path, self._files, self._directions)

    def complete_checkpoint(self, engine: Engine, wait: bool = True) -> None:
        """Finalize the pending checkpoint. With `wait=False`, do so only if its files are ready."""
        self._checkpoints.finish(engine, wait)

    def describe_checkpoint(self) -> str:
        """Return a message with the location of the newest checkpoint, or why it failed."""
        return self._checkpoints.failure or f"checkpoint in {self._checkpoints.last}"

    def save(self, model: nn.Module, timeline: Timeline | None) -> None:
        """Write the trained `model`, and the `timeline` if given, to the run directory."""
        if timeline is not None:
            timeline.write(self._directory.path / "timeline.json")
        for name, part in modules_by_file(model).items():
            self._directory.save_model(part.state_dict(), name)
