"""What a run gives beside its model: records, checkpoints, and the files of its run directory."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import Tensor

from decentral.clock.timeline import Timeline
from decentral.config.schema import Config
from decentral.experiment import Experiment
from decentral.records import data_files, run_directory
from decentral.records.run_directory import Record
from decentral.records.writer import RecordWriter
from decentral.runs.checkpoints import Checkpoints
from decentral.runs.coordinator import Coordinator
from decentral.runs.engine import Engine


class Output:
    """Keeps the records of a run without a directory. Raises UserError if loggers cannot work."""

    def __init__(self, config: Config, notify: Callable[[str], None], path: Path | None = None):
        self.resumes = False
        self.of_workers: list[dict[str, Any]] = []  # at each evaluation, see RunDirectory
        self.writer = RecordWriter(path, notify)
        self.writer.open_loggers(config)

    def start(self, experiment: Experiment, coordinator: Coordinator, engine: Engine) -> None:
        """Before the first step. A resumed run goes back to its checkpoint here."""

    def add_initial(self, coordinator: Coordinator) -> None:
        """Make the record of step 0. Only a run directory has a place for it."""

    def add(self, record: Record, own: dict[str, Any] | None) -> None:
        """own: the metrics of each worker, if this record has an evaluation."""
        self.of_workers += [] if own is None else [own]
        self.writer.add(record, own)

    def save_checkpoint(self, coordinator: Coordinator, engine: Engine) -> None:
        """Begin a checkpoint. The workers go on while it is written."""

    def complete_checkpoint(self, engine: Engine, wait: bool = True) -> None:
        """Complete the checkpoint that is being written, if all its files are there, or `wait`."""

    @property
    def checkpoint_error(self) -> str | None:
        """Why the newest checkpoint could not be written, or None."""

    def describe_checkpoint(self) -> str:
        """Where the newest checkpoint is, or why there is none."""
        return "no checkpoint, because the run has no directory"

    def save(self, model: Mapping[str, Tensor], timeline: Timeline | None) -> None:
        """Write the averaged model, and the timeline if the config asks for one."""


class WrittenOutput(Output):
    """Writes to the run directory `path`.

    Raises UserError if that cannot work, or if a new run would overwrite an old one.
    """

    def __init__(self, config: Config, notify: Callable[[str], None], path: Path, resumes: bool):
        super().__init__(config, notify, path)
        self._checkpoints = Checkpoints.of(config.checkpoint, path, notify)
        self.resumes, self._notify = resumes, notify
        if not resumes:
            run_directory.check(path)
        self._checkpoints.check(new=not resumes)
        assert self.writer.directory is not None, "it has a path"
        self._directory = self.writer.directory

    @property
    def checkpoint_error(self) -> str | None:
        return self._checkpoints.failure

    def start(self, experiment: Experiment, coordinator: Coordinator, engine: Engine) -> None:
        engine.check_storage(self._checkpoints.storage)
        if self.resumes:
            self._checkpoints.restore(coordinator, engine)
        # A checkpoint may name a file by the path that it had before it was moved.
        earlier = run_directory.check_format(self._directory.path) if self.resumes else {}
        self._files = earlier | data_files.contents(experiment.config)
        own = data_files.of_own_code(experiment.config)
        self._marks = data_files.marks(own)
        self.writer.start(
            experiment.config,
            coordinator.step,
            experiment.shards,
            experiment.label_counts,
            self._files,
        )
        self.of_workers += run_directory.read_workers(self._directory.path)

    def add_initial(self, coordinator: Coordinator) -> None:
        self._directory.save_initial(*coordinator.initial_record())

    def save_checkpoint(self, coordinator: Coordinator, engine: Engine) -> None:
        self._forget_outputs()
        self._checkpoints.begin(coordinator, engine)

    def _forget_outputs(self) -> None:
        """What an option names is no data if it changes while the run trains, as logs do."""
        now = data_files.marks(self._marks)
        written = [path for path, mark in self._marks.items() if now.get(path) != mark]
        for path in written:
            self._notify(f"{path} changes during the run, so --resume will not compare it")
            del self._marks[path], self._files[path]
        if written:
            with suppress(OSError):  # the checkpoint will say what is wrong with the disk
                run_directory.write_format(self._directory.path, self._files)

    def complete_checkpoint(self, engine: Engine, wait: bool = True) -> None:
        self._checkpoints.finish(engine, wait)

    def describe_checkpoint(self) -> str:
        return self._checkpoints.failure or f"checkpoint in {self._checkpoints.last}"

    def save(self, model: Mapping[str, Tensor], timeline: Timeline | None) -> None:
        if timeline is not None:
            timeline.write(self._directory.path / "timeline.json")
        self._directory.save_model(model)
