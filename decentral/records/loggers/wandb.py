"""Log to Weights & Biases, either online or to files in the run directory for `wandb sync`."""

# If wandb is not installed, pyright imports this file instead.
# pyright: reportAttributeAccessIssue=false

import secrets
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import wandb

from decentral.config.schema import Config
from decentral.records.loggers import read_or_create, scalars
from decentral.records.run_directory import Record


@dataclass
class WeightsAndBiases:
    """A Logger for W&B. `mode` defaults to the environment variable WANDB_MODE, then to online.

    The run id is stored in the run directory, so a resumed run continues the same W&B run.
    """

    config: Config
    directory: Path
    project: str = "decentral"
    entity: str | None = None
    group: str | None = None
    mode: Literal["online", "offline"] | None = None

    def start(self, step: int) -> str:
        """Create or resume the W&B run. Return its URL, or the command that syncs it if offline."""
        self._run = wandb.init(
            project=self.project,
            entity=self.entity,
            group=self.group,
            name=self.config.name,
            id=read_or_create(self.directory / "wandb.id", lambda: secrets.token_hex(4)),
            resume="allow",
            mode=self.mode,
            dir=str(self.directory),
            config=self.config.known(exclude=["loggers"]),
            allow_val_change=True,
            reinit="create_new",  # another run in this process may have a W&B run open
            settings=wandb.Settings(console="off", silent=True),
        )
        # W&B's built-in step cannot decrease, so it would drop records after a resume.
        self._run.define_metric("*", step_metric="step")
        if self._run.offline:
            return f"offline; wandb sync {self._run.dir.removesuffix('/files')}"
        return str(self._run.url)

    def log(self, record: Record) -> None:
        """Log the values of `record`, including its step, to the W&B run."""
        self._run.log({"step": record["step"], **scalars(record)})

    def close(self, status: str) -> None:
        """Finish the W&B run, with the `status` `done`, `stopped` or `failed` in its summary."""
        self._run.summary["status"] = status
        self._run.finish(exit_code=1 if status == "failed" else 0)
