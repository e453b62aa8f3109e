"""User functions that a run calls at each record: `decentral.run(..., callbacks=[f])`."""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from types import MappingProxyType
from typing import Any, TypeAlias

from torch import Tensor, nn

from decentral.errors import UserError
from decentral.records.run_directory import OF_TRAINING, ROUNDS, Record
from decentral.runs.threads import regain_turn
from decentral.training.module_copies import with_one_dtype

RESERVED_PREFIXES = ("eval_", "validation_")  # of columns that only some records have
AXES = ("bytes", "time", "wall")  # aliases of other columns in figures and reports


class Progress:
    """The state of a run at a record, which is passed to each callback.

    Attributes:
        step: The number of steps that the workers have taken.
        metrics: The record of this step (read-only), including metrics from earlier callbacks.
        model: The mean of the workers' models, as a torch module. It is computed on first access.
    """

    def __init__(self, record: Record, average_model: Callable[[], nn.Module]):
        assert isinstance(record["step"], int), "every record has a step"
        self.step = record["step"]
        self.metrics: Mapping[str, Any] = MappingProxyType(record)
        self.stopped = False
        self._average_model = average_model

    @cached_property
    def model(self) -> nn.Module:
        """The mean of the workers' models, computed on first access."""
        return with_one_dtype(self._average_model())

    def stop(self) -> None:
        """End the run after this record, with an evaluation, a checkpoint and a summary."""
        self.stopped = True


Callback: TypeAlias = Callable[[Progress], Mapping[str, Any] | None]


def check_callbacks(callbacks: Sequence[Callback]) -> None:
    """Raise UserError if `callbacks` is not a list of functions."""
    if not isinstance(callbacks, list | tuple) or not all(map(callable, callbacks)):
        raise UserError(f"must be a list of functions; got {callbacks!r:.80}", "callbacks")


def call_callbacks(
    callbacks: Sequence[Callback], record: Record, average_model: Callable[[], nn.Module]
) -> bool:
    """Call each callback with a `Progress`, and add the metrics that it returns to `record`.

    Args:
        callbacks: The user's functions.
        record: The metrics of the current step.
        average_model: Computes the mean of the workers' models, if a callback reads it.

    Returns:
        Whether a callback has asked to stop the run.

    Raises:
        TypeError: If a callback returns anything but None or a mapping of names to numbers.
        ValueError: If the name of a metric is already in use.
    """
    progress = Progress(record, average_model)
    for callback in callbacks:
        name = getattr(callback, "__name__", type(callback).__name__)
        metrics = callback(progress)
        regain_turn()
        if not isinstance(metrics, Mapping | None):
            raise TypeError(
                f"the callback {name} must return None or a mapping of names to numbers; got"
                f" {metrics!r:.80}. To end the run, call stop()"
            )
        for column, value in (metrics or {}).items():
            # Older programs return these names, which runs did not record at the time.
            is_taken = column in (*record, *AXES) and column not in (*OF_TRAINING, ROUNDS)
            if is_taken or str(column).startswith(RESERVED_PREFIXES):
                message = f"the callback {name} returns {column!r}, which is recorded already"
                raise ValueError(f"{message}; rename it")
            record[column] = _to_float(value, column, name)
    return progress.stopped


def _to_float(value: Any, column: object, callback: str) -> float:
    """Convert the metric `value` to a float. A TypeError names its `column` and `callback`."""
    try:
        if isinstance(column, str) and not isinstance(value, str):
            return float(value.detach() if isinstance(value, Tensor) else value)
    except (TypeError, ValueError, RuntimeError):  # RuntimeError: a tensor with several numbers
        pass
    raise TypeError(
        f"the callback {callback} must return names with one number each; got {column!r}:"
        f" {value!r:.80}"
    )
