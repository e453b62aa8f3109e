"""Log to an MLflow tracking server or local store."""

# If mlflow is not installed, pyright imports this file instead.
# pyright: reportMissingImports=false, reportCallIssue=false

import time
from dataclasses import dataclass
from pathlib import Path

from mlflow import MlflowClient
from mlflow.entities import Metric, Param, RunTag

from decentral.config.schema import Config
from decentral.records.loggers import hyperparameters, read_or_create, scalars
from decentral.records.run_directory import Record

STATUS = {"done": "FINISHED", "stopped": "KILLED", "failed": "FAILED"}


@dataclass
class MLflow:
    """A Logger for MLflow. `tracking_uri` defaults to MLFLOW_TRACKING_URI, then MLflow's default.

    The run id is stored in the run directory, so a resumed run continues the same MLflow run.
    MLflow's parameters are immutable, so values that changed on resuming are logged as tags.
    """

    config: Config
    directory: Path
    tracking_uri: str | None = None
    experiment: str = "decentral"

    def start(self, step: int) -> str:
        """Create or reopen the MLflow run, log the config, and return the run's location."""
        self._client = MlflowClient(tracking_uri=self.tracking_uri)
        self._id = read_or_create(self.directory / "mlflow.id", self._new_run)
        self._client.update_run(self._id, status="RUNNING")
        before = self._client.get_run(self._id).data.params
        now = {key: str(value) for key, value in hyperparameters(self.config).items()}
        self._client.log_batch(
            self._id,
            params=[Param(key, now[key]) for key in now if key not in before],
            tags=[RunTag(key, now[key]) for key in now if before.get(key, now[key]) != now[key]],
        )
        return f"run {self._id} of experiment {self.experiment}, {self._client.tracking_uri}"

    def log(self, record: Record) -> None:
        """Log the values of `record` as MLflow metrics at the record's step."""
        step = int(record["step"] or 0)
        now_ms = int(time.time() * 1000)
        metrics = [Metric(key, value, now_ms, step) for key, value in scalars(record).items()]
        self._client.log_batch(self._id, metrics=metrics)

    def close(self, status: str) -> None:
        """End the MLflow run with the `status` `done`, `stopped` or `failed`."""
        self._client.set_terminated(self._id, STATUS[status])

    def _new_run(self) -> str:
        """Create an MLflow run, and its experiment if necessary. Return the run's id."""
        experiment = self._client.get_experiment_by_name(self.experiment)
        if experiment is None:
            experiment_id = self._client.create_experiment(self.experiment)
        else:
            experiment_id = experiment.experiment_id
        return self._client.create_run(experiment_id, run_name=self.config.name).info.run_id
