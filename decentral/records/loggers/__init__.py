"""Sends the records of a run to TensorBoard, Weights & Biases, MLflow or Ray's metrics.

Each logger has its own thread: training does not wait for it, and continues if it fails.
"""

import importlib
import json
import queue
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol

from decentral.config.options import bind, choose
from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.imports import install_command
from decentral.records.run_directory import Record, open_file, write_atomically

LOGGERS = {  # module and class
    "tensorboard": ("decentral.records.loggers.tensorboard", "TensorBoard"),
    "wandb": ("decentral.records.loggers.wandb", "WeightsAndBiases"),
    "mlflow": ("decentral.records.loggers.mlflow", "MLflow"),
    "ray": ("decentral.records.loggers.ray", "RayMetrics"),
}
CLOSE_S = 60.0  # at the end, a logger may take so long to send the last records


class Logger(Protocol):
    """Sends records somewhere.

    The constructor gets the config, the run directory and the logger's own options. It checks them
    and starts nothing. An exception in `log` or `close` ends the logger, not the run.
    """

    def start(self, step: int) -> str:
        """Get ready for the records after `step`, and log the config. Returns where to look."""
        ...

    def log(self, record: Record) -> None:
        """Log the numbers of a record at its step."""

    def close(self, status: str) -> None:
        """The run has ended. `status` is done, stopped or failed."""


def build(config: Config, directory: Path | None) -> dict[str, Logger]:
    """The loggers of a run, by name. They are checked, but not started. Raises UserError, naming
    the key, for an unknown logger, a wrong option or a missing package."""
    loggers: dict[str, Logger] = {}
    for position, chosen in enumerate(config.loggers):
        name, key = chosen.name, f"loggers.{position}"
        module, attribute = choose(LOGGERS, name, f"{key}.name", "logger")
        if name in loggers:
            raise UserError(f"{name} is there twice; remove one", key)
        if directory is None:
            raise UserError(f"{name} needs a run directory; name one with out=", "loggers")
        try:
            kind = getattr(importlib.import_module(module), attribute)
            given = ("config", "directory")
            options = bind(kind, chosen.options, key, given=given, name=name, beside=("name",))
            loggers[name] = kind(config, directory, **options)
        except ModuleNotFoundError as error:
            raise UserError(
                f"{name} needs the package {error.name}; {install_command(name)}",
                key,
            ) from None
    return loggers


class Loggers:
    """The loggers of a run. `notify` is told where to look, and which logger fails."""

    def __init__(self, loggers: Mapping[str, Logger], notify: Callable[[str], None]):
        self._loggers, self._notify = loggers, notify
        self._threads: list[_Thread] = []

    def start(self, step: int) -> None:
        """Start all loggers. Raises UserError if one cannot start, before the first step. Call
        `close` in any case."""
        for name, logger in self._loggers.items():
            try:
                where = logger.start(step)
            except Exception as error:
                told = f"{name} cannot start: {_first_line(error)}; correct that, or remove {name}"
                raise UserError(told, "loggers") from error
            self._notify(f"{name}: {where}")
            self._threads.append(_Thread(name, logger, self._notify))

    def log(self, record: Record) -> None:
        for thread in self._threads:
            thread.put(record)

    def close(self, status: str) -> None:
        """Wait until all records are logged, at most CLOSE_S. May be called twice."""
        threads, self._threads = self._threads, []
        for thread in threads:
            thread.put(status)
        for thread in threads:
            thread.join(CLOSE_S)
            if thread.is_alive():
                self._notify(
                    f"{thread.name} has not ended after {CLOSE_S:g} s; its last records may"
                    " be missing"
                )


class _Thread(threading.Thread):
    """Logs records one after the other. A status instead of a record ends it."""

    def __init__(self, name: str, logger: Logger, notify: Callable[[str], None]):
        super().__init__(name=name, daemon=True)
        self._logger, self._notify = logger, notify
        self._items: queue.SimpleQueue[Record | str] = queue.SimpleQueue()
        self.start()

    def put(self, item: Record | str) -> None:
        if self.is_alive():  # it ends if its logger fails
            self._items.put(item)

    def run(self) -> None:
        try:
            while not isinstance(item := self._items.get(), str):
                self._logger.log(item)
            self._logger.close(item)
        except Exception as error:
            self._notify(
                f"{self.name} failed, and the run continues without it: {_first_line(error)}"
            )


def scalars(record: Record) -> dict[str, float]:
    """The numbers of a record without its step, and without those that are null."""
    return {key: value for key, value in record.items() if key != "step" and value is not None}


def hyperparameters(config: Config) -> dict[str, bool | int | float | str]:
    """The config with keys such as "topology.name", without the loggers."""
    flat: dict[str, bool | int | float | str] = {}

    def add(key: str, value: Any) -> None:
        if isinstance(value, Mapping):
            for inner, item in value.items():
                add(f"{key}.{inner}" if key else inner, item)
        else:
            flat[key] = value if isinstance(value, bool | int | float | str) else json.dumps(value)

    add("", config.known(exclude=["loggers"]))
    return flat


def read_or_create(path: Path, make: Callable[[], str]) -> str:
    """The text in a file, which is created by `make` if it is missing. A resumed run finds it.

    Links are not followed: the text goes to a server, and a link may lead to a secret.
    """
    if path.is_symlink() or not path.exists():
        write_atomically(path, (make() + "\n").encode())
    with open_file(path) as file:
        return file.read().decode().strip()


def _first_line(error: Exception) -> str:
    """Type and first line of an error. Some packages append advice, or a whole traceback."""
    first = (str(error).strip() or "no reason given").splitlines()[0]
    return f"{type(error).__name__}: {first}"
