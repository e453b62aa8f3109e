"""Decides whether `--auto-resume` continues a run, or starts it again from step 0.

A run starts again if it has no checkpoint, or only automatic ones that it cannot use. Its files are
first set aside: see earlier_runs.py.
"""

import os
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from decentral.compat.checkpoints import Origin
from decentral.config.epochs import period_of
from decentral.config.reading import dump, load
from decentral.config.schema import Config
from decentral.config.types import EPOCH
from decentral.engines.checkpoints import earlier_runs, task_file
from decentral.engines.checkpoints.checkpoints import (
    DEFAULT_FOLDER,
    FORMAT,
    Checkpoint,
    Checkpoints,
    NotResumable,
)
from decentral.engines.checkpoints.lease import Lease
from decentral.engines.checkpoints.model_files import LOSS_FILE, holds_state_dict, set_aside
from decentral.engines.checkpoints.resume_command import resume_command
from decentral.engines.checkpoints.resuming import (
    Resumed,
    check_same_config,
    resumed_run,
    with_stored_keys,
)
from decentral.errors import UserError
from decentral.records import run_directory
from decentral.records.disk_space import note_if_full
from decentral.records.storage import KEY, reason_of
from decentral.utils.masking import masked
from decentral.utils.messages import say, warn


def resumed_or_cleared(directory: Path, config: Config) -> Resumed | None:
    """Return `resumed_run` if there is a checkpoint, and otherwise `cleared`."""
    if Checkpoints.of(config.checkpoint, directory).has_any():
        return resumed_run(directory, config)
    return cleared(directory, config)


def cleared(directory: Path, config: Config, refusal: NotResumable | None = None) -> Resumed | None:
    """Let the run in `directory` start from step 0, unless it has finished without a checkpoint.

    Return the finished run, or None if it starts again with `config`. `refusal` says why the run
    cannot use its automatic checkpoints, if it has any.

    Raises:
        UserError: If `directory` holds a different run, or a model.
    """
    if not os.path.isfile(directory / "config.yaml"):
        if refusal is not None:
            _warn_of_restart(refusal.message)
        return None
    before = run_directory.load_stored(directory / "config.yaml")
    summary = run_directory.read_summary(directory)
    derived: dict[str, Any] = {}  # keys that decentral has set in `before`
    if config.task.is_own and before.task.has_batch_size and not config.task.has_batch_size:
        derived["task.batch_size"] = before.task.batch_size  # the task's loader may have chosen it
    if period_of(config) == EPOCH:
        derived["steps_per_epoch"] = before.steps_per_epoch
    check_same_config(before, load(config, derived) if derived else config)
    has_same_path = masked(before.checkpoint.path) == masked(config.checkpoint.path)
    could_not_save = "checkpoint_error" in summary
    if could_not_save and summary.get("status") == "done":
        missing = Checkpoint("step-0", {}, {}, {}, Origin(FORMAT), {})
        completed = with_stored_keys(before, config, before.workers)
        resumed = Resumed(directory, missing, before, completed)
        if resumed.finished_summary() is not None:
            return resumed
    elif could_not_save and has_same_path:  # the run starts again
        has_loss = holds_state_dict(directory / LOSS_FILE)  # the task is not built yet
        set_aside(directory, "interrupted_", has_loss=has_loss, has_ema=before.ema is not None)
    if (directory / "model.pt").exists() or not has_same_path:
        url = Checkpoints.of(config.checkpoint, directory).storage.url
        message = f"{directory} holds the results of a run, but {url} has no checkpoint"
        raise refusal or UserError(f"{message}; use another folder", "--out")
    try:
        if refusal is None or refusal.key == KEY:  # any checkpoints are those of another run
            _set_records_aside(directory, config, refusal)
        else:
            _set_run_aside(directory, before, config, refusal)
        earlier_runs.remove_records(directory)
    except OSError as error:
        reason = reason_of(error) + note_if_full(error, directory)
        message = f"cannot set the earlier run in {directory} aside: {reason}"
        raise UserError(f"{message}; correct that, or use another folder", "--out") from None
    return None


def _set_records_aside(directory: Path, config: Config, refusal: NotResumable | None) -> None:
    """Copy the records of a run that has no checkpoint, unless there are none."""
    if refusal is not None:
        _warn_of_restart(refusal.message)
    metrics = directory / "metrics.jsonl"
    if metrics.exists() and metrics.stat().st_size:
        target = directory / earlier_runs.unused_name(os.listdir(directory))
        earlier_runs.copy_records(directory, target)
        say(f"the earlier attempt has left no checkpoint; its records are now in {target}")
        for folder in earlier_runs.remove_older_models(target, config.checkpoint.path):
            say(f"removed the model of the older attempt in {folder}, whose records stay")


def _set_run_aside(directory: Path, before: Config, config: Config, refusal: NotResumable) -> None:
    """Copy the records of the run with the config `before`, and move its checkpoints."""
    checkpoints = Checkpoints.of(config.checkpoint, directory)
    storage = checkpoints.storage
    with checkpoints.before_training(), ExitStack() as stack:
        name = earlier_runs.unused_name([*os.listdir(directory), *storage.files()])
        target = directory / name
        if config.checkpoint.path is None:
            earlier_runs.copy_records(directory, target)
            (directory / DEFAULT_FOLDER).rename(target / DEFAULT_FOLDER)
        else:
            lease = Lease(storage, directory.resolve().name)
            stack.callback(lease.release)
            lease.acquire(resumes=False, auto_resume=True)
            earlier_runs.copy_records(directory, target)
            moved = load(before, {KEY: storage.at(name)})
            run_directory.write_atomically(target / "config.yaml", dump(moved).encode())
            earlier_runs.move_checkpoints(storage, checkpoints.folders(), name)
    reason = refusal.message.replace(str(directory / task_file.NAME), str(target / task_file.NAME))
    reason += f". The earlier run is now in {target}"
    if not run_directory.has_finished(target):
        command = resume_command(target, config)
        reason += f". After correcting the cause, continue it with: {command}"
    _warn_of_restart(reason)


def _warn_of_restart(reason: str) -> None:
    warn(f"starting from step 0, because the automatic checkpoint cannot be used: {reason}")
