"""Log to TensorBoard event files in the folder `tensorboard` of the run directory."""

from collections.abc import Sequence
from pathlib import Path

from torch.utils.tensorboard import SummaryWriter
from torch.utils.tensorboard.summary import hparams

from decentral.config.reading import dump
from decentral.config.schema import Config
from decentral.core.coordinator.columns import Record
from decentral.records.loggers import hyperparameters, scalars

FLUSH_S = 5
COMPARED = ("loss", "consensus_distance", "eval_loss", "eval_accuracy")  # in the HParams tab


class TensorBoard:
    """A Logger for TensorBoard. Resuming a run hides the events after its checkpoint."""

    def __init__(self, config: Config, directory: Path):
        self._config = config
        self._folder = directory / "tensorboard"

    def start(self, step: int) -> str:
        """Open the event file, log the config, and return a message that names the folder.

        The events that an earlier attempt has logged after `step` are hidden.
        """
        self._writer = SummaryWriter(str(self._folder), purge_step=step + 1, flush_secs=FLUSH_S)
        # add_hparams would log the hyperparameters as a separate run in a subfolder.
        for summary in hparams(hyperparameters(self._config), dict.fromkeys(COMPARED, 0.0)):
            self._writer._get_file_writer().add_summary(summary)
        self._writer.add_text("config", f"```yaml\n{dump(self._config)}```")
        return f"event files in {self._folder}"

    def log(self, records: Sequence[Record]) -> None:
        """Log the values of each record as scalars at its step."""
        for record in records:
            for key, value in scalars(record).items():
                self._writer.add_scalar(key, value, record["step"])

    def close(self, status: str) -> None:
        """Log the run's final `status` as text, and close the event file."""
        self._writer.add_text("status", status)
        self._writer.close()
