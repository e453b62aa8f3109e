"""Send the records of a run to TensorBoard, Weights & Biases, MLflow or Ray's metrics.

Each logger runs in a separate thread, so training neither waits for it nor stops if it fails.
"""

import importlib
import json
import queue
import re
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from decentral.config.options import bind, choose
from decentral.config.schema import Config
from decentral.config.storing import with_names
from decentral.core.coordinator.columns import Record
from decentral.errors import UserError
from decentral.records.run_directory import open_file, write_atomically
from decentral.utils.imports import install_command
from decentral.utils.masking import masked
from decentral.utils.messages import receiver, say, warn

LOGGERS = {  # module and class
    "tensorboard": ("decentral.records.loggers.tensorboard", "TensorBoard"),
    "wandb": ("decentral.records.loggers.wandb", "WeightsAndBiases"),
    "mlflow": ("decentral.records.loggers.mlflow", "MLflow"),
    "ray": ("decentral.records.loggers.ray", "RayMetrics"),
}
# The files in which loggers keep the identity of their dashboard's run, each with its logger.
ID_FILES = {"mlflow.id": "mlflow", "wandb.id": "wandb", "wandb.json": "wandb"}
MAX_BATCH = 100  # records in one call of a logger
CLOSE_S = 60.0  # at the end of a run, the timeout for a logger to send one batch


class Logger(Protocol):
    """The interface of a logging backend.

    The constructor receives the config, the run directory and the logger's options. It validates
    them but starts nothing. An exception in `log` or `close` does not end the run, and the records
    of a failed call are passed again.
    """

    def start(self, step: int) -> str:
        """Log the config and prepare for records after `step`. Return where to view the logs."""
        ...

    def log(self, records: Sequence[Record]) -> None:
        """Log the numbers of each record at its step."""

    def close(self, status: str) -> None:
        """Finish logging. `status` is `done`, `stopped` or `failed`."""


def build(config: Config, directory: Path | None) -> dict[str, Logger]:
    """Create and validate the loggers in `config` without starting them, and return them by name.

    Raise UserError if a logger is unknown, an option is invalid, or a package is missing.
    """
    loggers: dict[str, Logger] = {}
    for position, chosen in enumerate(config.loggers):
        name = chosen.name
        key = f"loggers.{position}"
        module, attribute = choose(LOGGERS, name, f"{key}.name", "logger")
        if name in loggers:
            raise UserError(f"{name} is listed twice; remove one", key)
        if directory is None:
            raise UserError(f"{name} needs a run directory; name one with out=", "loggers")
        try:
            kind = getattr(importlib.import_module(module), attribute)
            given = ("config", "directory")
            options = bind(kind, chosen.options, key, given=given, name=name, beside=("name",))
            loggers[name] = kind(config, directory, **options)
        except ModuleNotFoundError as error:
            extra = "cluster" if name == "ray" else name
            raise UserError(
                f"{name} needs the package {error.name}; {install_command(extra)}",
                key,
            ) from None
    return loggers


class Loggers:
    """Runs each logger in a thread."""

    def __init__(self, loggers: Mapping[str, Logger]):
        self._loggers = loggers
        self._threads: list[_Thread] = []

    def start(self, step: int) -> None:
        """Start all loggers. The caller must call `close` afterwards, even if this raises.

        Raises:
            UserError: If a logger cannot start.
        """
        for name, logger in self._loggers.items():
            try:
                where = logger.start(step)
            except Exception as error:
                message = (
                    f"{name} cannot start: {_first_line(error)}; correct that, or remove {name}"
                )
                raise UserError(message, "loggers") from None  # its text may have a password
            say(f"{name}: {where}")
            self._threads.append(_Thread(name, logger))

    def log(self, record: Record) -> None:
        """Queue `record` for every logger, without blocking."""
        for thread in self._threads:
            thread.put(record)

    def close(self, status: str) -> None:
        """Close all loggers with the run's final `status`: `done`, `stopped` or `failed`.

        Wait for pending records as long as a logger makes progress. Calling this twice is safe.
        """
        threads, self._threads = self._threads, []
        for thread in threads:
            thread.put(status)
        for thread in threads:
            sent = None
            while thread.is_alive() and thread.sent != sent:
                sent = thread.sent
                thread.join(CLOSE_S)
            if thread.is_alive():
                warn(
                    f"{thread.name} has not ended after {CLOSE_S:g} s; its last records may"
                    " be missing"
                )


class _Thread(threading.Thread):
    """Passes queued records to one logger. A status string in the queue ends the thread."""

    def __init__(self, name: str, logger: Logger):
        super().__init__(name=name, daemon=True)
        self.sent = 0  # the number of records that the logger has accepted
        self._logger = logger
        self._receiver = receiver()
        self._items: queue.SimpleQueue[Record | str] = queue.SimpleQueue()
        self.start()

    def put(self, item: Record | str) -> None:
        """Queue a record to log, or the run's final status, which closes the logger."""
        self._items.put(item)

    def run(self) -> None:
        """Log queued records until the final status arrives, and then close the logger."""
        pending: list[Record] = []
        status = None
        has_warned = False
        while status is None:
            item = self._items.get()
            if isinstance(item, str):
                status = item
            else:
                pending.append(item)
            if not self._items.empty():
                continue
            try:
                self._send(pending)
            except Exception as error:
                if status is not None:
                    self._warn(f"lacks the last {len(pending)} records", error)
                elif not has_warned:
                    self._warn("failed, and gets its records again later", error)
                    has_warned = True
        try:
            self._logger.close(status)
        except Exception as error:
            self._warn("lacks the end of the run", error)

    def _send(self, pending: list[Record]) -> None:
        """Pass the `pending` records to the logger, and remove those that it accepts."""
        while batch := pending[:MAX_BATCH]:
            self._logger.log(batch)
            self.sent += len(batch)
            del pending[:MAX_BATCH]

    def _warn(self, problem: str, error: Exception) -> None:
        self._receiver.warn(f"{self.name} {problem}: {_first_line(error)}")


def scalars(record: Record) -> dict[str, float]:
    """Return the values of a record, except `step` and null values."""
    return {key: value for key, value in record.items() if key != "step" and value is not None}


def escaped(name: str, forbidden: str) -> str:
    """Replace each match of the pattern `forbidden` in a metric's name by its code point.

    `A+` becomes `A_2b_` and `A-` becomes `A_2d_`, so that names remain distinct.
    """
    return re.sub(forbidden, lambda match: f"_{ord(match[0]):x}_", name)


def shown_config(config: Config) -> dict[str, Any]:
    """Return the config as plain data for a dashboard, without `loggers`."""
    return with_names(config).known(exclude=["loggers"])


def hyperparameters(config: Config) -> dict[str, bool | int | float | str]:
    """Flatten the config to dotted keys such as `topology.name`, omitting `loggers`."""
    flat: dict[str, bool | int | float | str] = {}

    def add(key: str, value: Any) -> None:
        if isinstance(value, Mapping):
            for inner, item in value.items():
                add(f"{key}.{inner}" if key else inner, item)
        else:
            flat[key] = (
                value
                if isinstance(value, bool | int | float | str)
                else json.dumps(value, default=str)
            )

    add("", shown_config(config))
    return flat


def read_or_create(path: Path, make: Callable[[], str]) -> str:
    """Return the text of a file, first writing `make()` to it if the file is missing.

    A symbolic link is replaced rather than followed, because the text is sent to a server and the
    link may point to a secret.
    """
    if path.is_symlink() or not path.exists():
        write_atomically(path, (make() + "\n").encode())
    with open_file(path) as file:
        return file.read().decode().strip()


def _first_line(error: Exception) -> str:
    """Format an error's type and first line, because some packages append a whole traceback."""
    first = (str(error).strip() or "no reason given").splitlines()[0]
    return masked(f"{type(error).__name__}: {first}")
