"""The budget of a run in a sweep, and `budget.yaml`, which records it in the run directory.

The run's `config.yaml` holds the steps that fit into the budget. `budget.yaml` holds the original
values, so that sweeps and reports can recover the config as the user wrote it. This module also
defines which keys apply to the runs of `compare.one_machine`, which both of them need.
"""

from pathlib import Path
from typing import Any

from pydantic import ValidationError, model_validator

from decentral.config.reading import load, read, to_yaml
from decentral.config.schema import Config
from decentral.config.types import Keys
from decentral.errors import UserError
from decentral.records.run_directory import write_atomically
from decentral.utils.numbers import Positive

FILE = "budget.yaml"
# Keys that only describe how several workers cooperate. They are removed for one-machine runs.
REMOVED_KEYS = (
    "min_workers",
    "pace",
    "weighting",
    "participation",
    "topology",
    "over",
    "faults",
    "task.partition",
)
KEPT_NETWORK_KEYS = {"compute_ms", "jitter", "stragglers"}


class Budget(Keys):
    """The resources that each run may spend. Set either `seconds` or `bytes`."""

    seconds: Positive | None = None
    """Simulated seconds on the configured network."""
    bytes: Positive | None = None
    """Total bytes sent by all workers."""

    @model_validator(mode="after")
    def _check_one_unit(self) -> Budget:
        if (self.seconds is None) == (self.bytes is None):
            raise ValueError("must have one of seconds and bytes, such as {seconds: 3600}")
        return self

    @property
    def amount(self) -> float:
        """The number of seconds or bytes."""
        return self.seconds or self.bytes or 0.0

    @property
    def column(self) -> str:
        """The name of the recorded column that the budget limits."""
        return "bytes_sent" if self.seconds is None else "sim_time_s"

    @property
    def unit(self) -> str:
        """The unit of the budget: "seconds" or "bytes"."""
        return "bytes" if self.seconds is None else "seconds"


class BudgetRecord(Keys):
    """The content of `budget.yaml`."""

    budget: Budget
    planned: dict[str, Any]
    """The dotted keys that were fitted to the budget, with their original values."""
    closing_share: float = 0.0
    """The cost of a final average over all workers, as a fraction of the budget."""

    def planned_config(self, fitted: Config) -> Config:
        """Return the config as the user wrote it, given the config `fitted` to the budget."""
        return load(fitted, self.planned)


def applies_to_one_machine(key: str) -> bool:
    """Return whether the dotted config `key` also applies to a single-machine baseline run.

    Keys that describe how several workers cooperate, such as `topology`, do not apply.
    """
    if key.startswith("network."):
        return key.split(".")[1] in KEPT_NETWORK_KEYS
    replaced = (*REMOVED_KEYS, "workers", "algorithm")
    return not any(f"{key}.".startswith(f"{section}.") for section in replaced)


def write_budget(directory: Path, record: BudgetRecord) -> None:
    """Write `budget.yaml` into a run directory."""
    write_atomically(directory / FILE, to_yaml(record.model_dump(exclude_none=True)).encode())


def read_budget(directory: Path) -> BudgetRecord | None:
    """Read `budget.yaml`. Return None if the run had no budget.

    Raises:
        UserError: If the file is damaged.
    """
    if not (directory / FILE).is_file():
        return None
    try:
        return BudgetRecord.model_validate(read(directory / FILE))
    except ValidationError:
        raise UserError(f"{FILE} is damaged") from None
