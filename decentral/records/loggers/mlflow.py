"""Log to an MLflow tracking server or local store."""

# If mlflow is not installed, pyright imports this file instead.
# pyright: reportMissingImports=false, reportCallIssue=false

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from filelock import FileLock
from mlflow import MlflowClient, get_tracking_uri
from mlflow.entities import Metric, Param, RunTag
from mlflow.exceptions import MlflowException

from decentral.config.paths import expand_home
from decentral.config.schema import Config
from decentral.core.coordinator.columns import Record
from decentral.records.loggers import escaped, hyperparameters, read_or_create, scalars

STATUS = {"done": "FINISHED", "stopped": "KILLED", "failed": "FAILED"}
SQLITE = "sqlite:///"
# MLflow allows few characters in a name, and the name must be a normalized relative path.
FORBIDDEN = r"[^\w./: -]|^/|/$|(?<=/)/|^\.(?=\.|/|$)|(?<=/)\.(?=\.?(/|$))"
LOCK_S = 600.0  # timeout for another run to create the database


@dataclass
class MLflow:
    """A Logger for MLflow. `tracking_uri` defaults to MLFLOW_TRACKING_URI, then MLflow's default.

    `experiment` defaults to MLFLOW_EXPERIMENT_NAME, then MLFLOW_EXPERIMENT_ID, then decentral.

    The run id is stored in the run directory, so a resumed run continues the same MLflow run.
    MLflow's parameters are immutable, so values that changed on resuming are logged as tags.
    """

    config: Config
    directory: Path
    tracking_uri: str | None = None
    experiment: str | None = None

    def start(self, step: int) -> str:
        """Create or reopen the MLflow run, log the config, and return the run's location."""
        with _exclusive(self.tracking_uri or get_tracking_uri()) as uri:
            self._client = MlflowClient(tracking_uri=uri)
            self._id = self._run_id()
        self._client.update_run(self._id, status="RUNNING")
        run = self._client.get_run(self._id)
        before = run.data.params
        values = hyperparameters(self.config)
        now = {escaped(key, FORBIDDEN): str(value) for key, value in values.items()}
        self._client.log_batch(
            self._id,
            params=[Param(key, now[key]) for key in now if key not in before],
            tags=[RunTag(key, now[key]) for key in now if before.get(key, now[key]) != now[key]],
        )
        experiment = self._client.get_experiment(run.info.experiment_id).name
        return f"run {self._id} of experiment {experiment}, {self._client.tracking_uri}"

    def log(self, records: Sequence[Record]) -> None:
        """Log the values of each record as MLflow metrics at its step."""
        now_ms = int(time.time() * 1000)
        metrics = [
            Metric(escaped(key, FORBIDDEN), value, now_ms, int(record["step"] or 0))
            for record in records
            for key, value in scalars(record).items()
        ]
        self._client.log_batch(self._id, metrics=metrics)

    def close(self, status: str) -> None:
        """End the MLflow run with the `status` `done`, `stopped` or `failed`."""
        self._client.set_terminated(self._id, STATUS[status])

    def _run_id(self) -> str:
        """Return the stored id, or a new one if the store was lost with an earlier machine."""
        path = self.directory / "mlflow.id"
        try:
            self._client.get_run(read_or_create(path, self._new_run))
        except MlflowException as error:
            if error.error_code != "RESOURCE_DOES_NOT_EXIST":
                raise
            path.unlink(missing_ok=True)
        return read_or_create(path, self._new_run)

    def _new_run(self) -> str:
        return self._client.create_run(self._experiment_id(), run_name=self.config.name).info.run_id

    def _experiment_id(self) -> str:
        name = self.experiment or os.environ.get("MLFLOW_EXPERIMENT_NAME")
        if not name and (chosen := os.environ.get("MLFLOW_EXPERIMENT_ID")):
            return chosen
        name = name or "decentral"
        if (experiment := self._client.get_experiment_by_name(name)) is None:
            try:
                return self._client.create_experiment(name)
            except MlflowException:  # another run may have created it on the server meanwhile
                if (experiment := self._client.get_experiment_by_name(name)) is None:
                    raise
        return experiment.experiment_id


@contextmanager
def _exclusive(uri: str) -> Iterator[str]:
    """Lock a local store within the context, and yield its URI with `~` expanded.

    MLflow creates its tables on first use, which fails if several runs of a sweep do so at once.
    """
    scheme = next((each for each in (SQLITE, "file://") if uri.startswith(each)), "")
    path = uri.removeprefix(scheme)
    if path.startswith("~"):
        path = str(expand_home(path))
    with ExitStack() as stack:
        if scheme or (":" not in path and path != "databricks"):
            # If the store cannot be used, MLflow reports that itself.
            with suppress(OSError, NotImplementedError):
                file = path.partition("?")[0].rstrip("/")
                stack.enter_context(FileLock(f"{file}.lock", timeout=LOCK_S))
        yield scheme + path
