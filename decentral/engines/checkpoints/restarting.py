"""Decides what `--auto-resume` does with a run that has no usable checkpoint."""

import os
from pathlib import Path

from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.engines.checkpoints.checkpoints import FORMAT, Checkpoint, Checkpoints
from decentral.engines.checkpoints.model_files import set_aside
from decentral.engines.checkpoints.resuming import (
    Resumed,
    check_same_config,
    resumed_run,
    with_stored_keys,
)
from decentral.errors import UserError
from decentral.records import clipping_rule, run_directory


def resumed_or_cleared(directory: Path, config: Config) -> Resumed | None:
    """Return `resumed_run` if there is a checkpoint. Otherwise let the run start from step 0.

    Raises:
        UserError: If `directory` holds a different run, or a model but no checkpoint.
    """
    if Checkpoints.of(config.checkpoint, directory).has_any():
        return resumed_run(directory, config)
    return cleared(directory, config)


def cleared(directory: Path, config: Config) -> Resumed | None:
    """Let the run in `directory` start from step 0, unless it has finished without a checkpoint.

    Raises:
        UserError: If `directory` holds a different run, or a model.
    """
    checkpoints = Checkpoints.of(config.checkpoint, directory)
    if not os.path.isfile(directory / "config.yaml"):
        return None
    before = clipping_rule.load_stored(directory / "config.yaml")
    summary = run_directory.read_summary(directory)
    rule = clipping_rule.inherited(config, before.gradient.clip_before_average)
    check_same_config(before, load(config, rule) if rule else config, {})
    could_not_save = "checkpoint_error" in summary
    if could_not_save and summary.get("status") == "done":
        missing = Checkpoint("step-0", {}, {}, {}, FORMAT, {})
        completed = with_stored_keys(before, config, before.workers)
        resumed = Resumed(directory, missing, before, completed)
        if resumed.finished_summary() is not None:
            return resumed
    elif could_not_save and before.checkpoint.path == config.checkpoint.path:
        set_aside(directory, "interrupted_")  # the run starts again
    if (directory / "model.pt").exists() or before.checkpoint.path != config.checkpoint.path:
        raise UserError(
            f"{directory} holds the results of a run, but {checkpoints.storage.url} has no"
            " checkpoint; use another folder",
            "--out",
        )
    for name in ("metrics.jsonl", "config.yaml"):
        (directory / name).unlink(missing_ok=True)
    return None
