"""Log to Weights & Biases, either online or to files in the run directory for `wandb sync`."""

# If wandb is not installed, pyright imports this file instead.
# pyright: reportAttributeAccessIssue=false

import json
import os
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import wandb

from decentral.config.schema import Config
from decentral.core.coordinator.columns import Record
from decentral.records.loggers import read_or_create, scalars, shown_config
from decentral.utils.quoting import shell_words

VARIABLES = {"project": "WANDB_PROJECT", "entity": "WANDB_ENTITY", "group": "WANDB_RUN_GROUP"}


@dataclass
class WeightsAndBiases:
    """A Logger for W&B. Its options default to W&B's environment variables.

    The run id and the values of `VARIABLES` are stored in the run directory, so a resumed run
    continues the same W&B run.
    """

    config: Config
    directory: Path
    project: str | None = None
    entity: str | None = None
    group: str | None = None
    mode: Literal["online", "offline"] | None = None

    def start(self, step: int) -> str:
        """Create or resume the W&B run. Return its URL, or the command that syncs it if offline."""
        first = json.loads(read_or_create(self.directory / "wandb.json", self._from_environment))
        self._run = wandb.init(
            project=self.project or first.get("project") or "decentral",
            entity=self.entity or first.get("entity"),
            group=self.group or first.get("group"),
            name=first.get("name") or self.config.name,
            id=read_or_create(self.directory / "wandb.id", lambda: secrets.token_hex(4)),
            resume="allow",
            mode=self.mode,
            dir=os.environ.get("WANDB_DIR") or str(self.directory),
            config=shown_config(self.config),
            allow_val_change=True,
            reinit="create_new",  # another run in this process may have a W&B run open
            settings=wandb.Settings(console="off", silent=True),
        )
        # W&B's built-in step cannot decrease, so it would drop records after a resume.
        self._run.define_metric("*", step_metric="step")
        if self._run.offline:
            return f"offline; wandb sync {shell_words(self._run.dir.removesuffix('/files'))}"
        return str(self._run.url)

    def log(self, records: Sequence[Record]) -> None:
        """Log the values of each record, including its step, to the W&B run."""
        for record in records:
            self._run.log({"step": record["step"], **scalars(record)})

    def close(self, status: str) -> None:
        """Finish the W&B run, with the `status` `done`, `stopped` or `failed` in its summary."""
        self._run.summary["status"] = status
        self._run.finish(exit_code=1 if status == "failed" else 0)

    def _from_environment(self) -> str:
        """Return the settings that W&B's environment variables give to a new run, as JSON."""
        if (self.directory / "wandb.id").exists():  # begun by a release that ignored WANDB_PROJECT
            return "{}"
        is_named = self.config.name != Config.model_fields["name"].default
        variables = VARIABLES if is_named else VARIABLES | {"name": "WANDB_NAME"}
        return json.dumps({option: os.environ.get(name) for option, name in variables.items()})
