"""User functions that a run calls at each record: `decentral.run(..., callbacks=[f])`."""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from types import MappingProxyType
from typing import Any

from torch import Tensor, nn

from decentral.core.coordinator.columns import Record
from decentral.engines.loop.threads import in_callback
from decentral.errors import UserError
from decentral.training.model.module_copies import with_one_dtype
from decentral.utils.messages import warn

# The names that callbacks have never been allowed to return. Never add one: a user's column
# replaces any other, so that a new column cannot break a program.
RESERVED = ("step", "loss", "consensus_distance", "period", "lr", "bytes_sent", "workers")
RESERVED += ("time_s", "sim_time_s", "bytes", "time", "wall")
RESERVED_PREFIXES = ("eval_", "validation_")


class Progress:
    """The state of a run at a record, which is passed to each callback.

    Attributes:
        step: The number of steps that the workers have taken.
        metrics: The record of this step (read-only), including metrics from earlier callbacks.
        model: The mean of the workers' models, as a torch module. It is computed on first access.
        ema_model: Its moving average, likewise. It is None unless the config has `ema`.
    """

    def __init__(
        self,
        record: Record,
        average_model: Callable[[], nn.Module],
        ema_model: Callable[[], nn.Module | None] = lambda: None,
    ):
        assert isinstance(record["step"], int), "every record has a step"
        self.step = record["step"]
        self.metrics: Mapping[str, Any] = MappingProxyType(record)
        self.stopped = False
        self._average_model = average_model
        self._ema_model = ema_model

    @cached_property
    def model(self) -> nn.Module:
        """The mean of the workers' models, computed on first access."""
        return with_one_dtype(self._average_model())

    @cached_property
    def ema_model(self) -> nn.Module | None:
        """The moving average of `model`, computed on first access, or None without `ema`."""
        model = self._ema_model()
        return None if model is None else with_one_dtype(model)

    def stop(self) -> None:
        """Pause the run after this record, with an evaluation, a checkpoint and a summary."""
        self.stopped = True


type Callback = Callable[[Progress], Mapping[str, Any] | None]


def check_callbacks(callbacks: Sequence[Callback]) -> None:
    """Raise UserError if `callbacks` is not a list of functions."""
    if not isinstance(callbacks, list | tuple) or not all(map(callable, callbacks)):
        raise UserError(f"must be a list of functions; got {callbacks!r:.80}", "callbacks")


class Callbacks:
    """Calls the user's functions at each record of a run, and records what they return."""

    def __init__(self, functions: Sequence[Callback]):
        self.functions = functions
        self.returned: dict[str, float] = {}  # at the latest record
        self._users: set[str] = set()  # the columns that callbacks have returned so far
        self._recorded: set[str] = set()  # all columns so far

    def call(self, record: Record, progress: Progress) -> bool:
        """Call each function with `progress`, and add the metrics that it returns to `record`.

        Return whether a callback has asked to stop the run.

        Raises:
            TypeError: If a callback returns anything but None or a mapping of names to numbers.
            ValueError: If the name of a metric is reserved, or another callback has returned it.
        """
        self.returned = {}
        for callback in self.functions:
            name = getattr(callback, "__name__", type(callback).__name__)
            with in_callback():
                metrics = callback(progress)
            if not isinstance(metrics, Mapping | None):
                raise TypeError(
                    f"the callback {name} must return None or a mapping of names to numbers; got"
                    f" {metrics!r:.80}. To end the run, call stop()"
                )
            for column, value in (metrics or {}).items():
                returns = f"the callback {name} returns {column!r}"
                is_taken = column in (*RESERVED, *self.returned)
                if is_taken or str(column).startswith(RESERVED_PREFIXES):
                    raise ValueError(f"{returns}, which is recorded already; rename it")
                if column in self._recorded and column not in self._users:
                    warn(
                        f"{returns} from step {progress.step} on, but earlier records have"
                        " decentral's own column of that name; rename it"
                    )
                record[column] = self.returned[column] = _to_float(value, column, name)
                self._users.add(column)
        self.keep_users_columns(record)
        self._recorded |= record.keys()
        return progress.stopped

    def keep_users_columns(self, record: Record) -> None:
        """Remove the run's own values from those columns of `record` that belong to callbacks."""
        for column in self._users - self.returned.keys():
            record.pop(column, None)
        record |= self.returned


def _to_float(value: Any, column: object, callback: str) -> float:
    """Convert the metric `value` to a float. A TypeError names its `column` and `callback`."""
    try:
        if isinstance(column, str) and not isinstance(value, str):
            return float(value.detach() if isinstance(value, Tensor) else value)
    except TypeError, ValueError, RuntimeError:  # RuntimeError: a tensor with several numbers
        pass
    raise TypeError(
        f"the callback {callback} must return names with one number each; got {column!r}:"
        f" {value!r:.80}"
    )
