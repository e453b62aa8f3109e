"""Converts the arguments of `launch` to a run config.

The config's schema validates the arguments, and the run directory stores them.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from decentral.config.epochs import lacks_epoch
from decentral.config.objects import name_of
from decentral.config.reading import override
from decentral.config.schema import Config, as_name
from decentral.config.storing import require_secrets
from decentral.errors import UserError
from decentral.records import run_directory
from decentral.records.loggers import build
from decentral.utils.quoting import shell_words
from decentral.wrapper.saving import folder as checkpoint_folder

ARGUMENTS = {  # config key -> argument of `launch`
    "workers": "workers",
    "min_workers": "min_workers",
    "on_worker_failure": "on_worker_failure",
    "seed": "seed",
    "ray.address": "address",
    "ray.processes_per_worker": "processes_per_worker",
    "ray.sizes": "sizes",
    "ray.gpus_per_worker": "gpus_per_worker",
    "ray.cpus_per_worker": "cpus_per_worker",
    "ray.resources": "resources",
    "ray.env": "env",
    "checkpoint.every": "save_every",
    "record.every": "record_every",
    "loggers": "loggers",
}
MAX_ARGUMENT_CHARS = 1000  # a longer argument is stored in the config by name only


class Request(NamedTuple):
    """A validated call of `launch`.

    Attributes:
        config: The arguments, as the config of a run.
        out: The run directory, or None if nothing is saved.
        resumes: Whether to continue from the checkpoint in `out`.
        probe: The name of a file in `out`. Workers look for it to verify that they see the same
            directory as the driver.
    """

    config: Config
    out: Path | None
    resumes: bool
    probe: str | None = None

    @property
    def checkpoint(self) -> Path:
        """The path of the checkpoint in the run directory."""
        assert self.out is not None, "checked"
        return self.out / "checkpoint"

    def check(self) -> None:
        """Raise UserError if the arguments are inconsistent with each other or with `out`."""
        require_secrets(self.config)
        ray = self.config.ray
        if ray.processes_per_worker > 1 and ray.gpus_per_worker % ray.processes_per_worker:
            raise UserError(
                f"{ray.processes_per_worker} processes cannot share {ray.gpus_per_worker:g} GPUs,"
                " because each needs its own; use as many processes as GPUs",
                "processes_per_worker",
            )
        if self.out is None and (self.config.checkpoint.is_periodic or self.resumes):
            name = "resume" if self.resumes else "save_every"
            raise UserError("needs a folder; set out as well", name)
        if self.resumes and checkpoint_folder.find(self.checkpoint) is None:
            raise UserError(f"there is no checkpoint in {self.out}; start a new run", "resume")
        if self.out is not None and not self.resumes:
            run_directory.check(self.out)
        with naming_arguments():
            build(self.config, self.out)


def as_config(train: Callable[..., Any], arguments: Mapping[str, Any]) -> Config:
    """Return the config of a run that calls `train` with these `arguments` of `launch`.

    The algorithm, optimizer and number of steps are placeholders. They are filled in when the
    user's training loop starts.

    Raises:
        UserError: If an argument is invalid.
    """
    function = train.func if isinstance(train, partial) else train
    keywords = train.keywords if isinstance(train, partial) else {}
    task: dict[str, Any] = {"name": function}
    if keywords:
        task["arguments"] = {name: to_config_value(value) for name, value in keywords.items()}
    placeholders = {"steps": 1, "optimizer": "unknown", "algorithm": "unknown"}
    name = as_name(getattr(function, "__name__", type(function).__name__))
    raw = {"name": name, "engine": "launch", "task": task, **placeholders}
    keys = {key: arguments[name] for key, name in ARGUMENTS.items() if arguments[name] is not None}
    with naming_arguments():
        config = Config(**override(raw, keys))
        if lacks_epoch(config):
            raise UserError(
                "must be a number of steps, a duration or never; got 'epoch'", "checkpoint.every"
            )
    return config


def loop_of(folder: Path) -> tuple[str, dict[str, Any], dict[str, Any]]:
    """Read the call that started the launched run in `folder`, in order to resume it.

    Returns:
        The training function as `FILE.py:FUNCTION`, its arguments, and the arguments of `launch`.
        `address` is omitted, so that an untrusted folder cannot choose the Ray cluster to join.
    """
    config = run_directory.read_config(folder)
    if config.engine != "launch":
        raise UserError(
            f"this run was not started by launch; use decentral run --resume {shell_words(folder)}",
            "--resume",
        )
    module, _, name = config.task.name.rpartition(":")
    if not module or module == "__main__":
        raise UserError(
            "the run does not say where its function is; name it again: decentral launch"
            f" FILE.py:FUNCTION --workers {config.workers} --resume {shell_words(folder)}",
            "--resume",
        )
    file = Path(*module.split(".")).with_suffix(".py")
    arguments = {}
    for key, argument in ARGUMENTS.items():
        value: Any = config.known()
        for part in key.split("."):
            value = (value or {}).get(part)
        if value is not None and argument != "address":
            arguments[argument] = value
    function = f"{file if file.is_file() else module}:{name}"
    return function, config.task.options.get("arguments", {}), arguments


def to_config_value(value: Any) -> Any:
    """Convert `value` to JSON types for a config, replacing objects and long values by names."""
    text = json.dumps(value, default=lambda part: str(name_of(part)), skipkeys=True)
    return json.loads(text) if len(text) <= MAX_ARGUMENT_CHARS else str(name_of(value))


@contextmanager
def naming_arguments() -> Iterator[None]:
    """Reword a UserError raised in this context to use the argument names of `launch`.

    For example, the config key `checkpoint.every` becomes `save_every`.
    """

    def renamed(text: str) -> str:
        for key, name in ARGUMENTS.items():
            text = text.replace(key, name)
        return text

    try:
        yield
    except UserError as error:
        raise UserError(renamed(error.message), error.key and renamed(error.key)) from None
