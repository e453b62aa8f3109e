"""Functions of the user that a run calls at each record: `decentral.run(..., callbacks=[f])`."""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from types import MappingProxyType
from typing import Any, TypeAlias

from torch import Tensor, nn

from decentral.errors import UserError
from decentral.records.run_directory import OF_TRAINING, ROUNDS, Record

OWN_COLUMNS = ("eval_", "validation_")  # the beginnings of columns that only some records have
AXES = ("bytes", "time", "wall")  # what figures and reports call other columns


class Progress:
    """A run at one of its records, as a callback sees it.

    step: steps that the workers have taken.
    metrics: the record of this step, with what callbacks before this one have added.
    model: the mean of the workers' models, a torch module. The workers compute it when it is first
        used.
    """

    def __init__(self, record: Record, average_model: Callable[[], nn.Module]):
        assert isinstance(record["step"], int), "every record has it"
        self.step = record["step"]
        self.metrics: Mapping[str, Any] = MappingProxyType(record)
        self.stopped = False
        self._average_model = average_model

    @cached_property
    def model(self) -> nn.Module:
        return self._average_model()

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
    """Call them, and add the metrics that they return to the record. Returns whether one of them
    stops the run. Raises TypeError or ValueError for metrics that cannot be recorded."""
    progress = Progress(record, average_model)
    for callback in callbacks:
        name = getattr(callback, "__name__", type(callback).__name__)
        metrics = callback(progress)
        if not isinstance(metrics, Mapping | None):
            raise TypeError(
                f"the callback {name} must return None or a mapping of names to numbers; got"
                f" {metrics!r:.80}. To end the run, call stop()"
            )
        for column, value in (metrics or {}).items():
            # Programs had these names for their own metrics before runs recorded them.
            is_taken = column in (*record, *AXES) and column not in (*OF_TRAINING, ROUNDS)
            if is_taken or str(column).startswith(OWN_COLUMNS):
                told = f"the callback {name} returns {column!r}, which is recorded already"
                raise ValueError(f"{told}; rename it")
            record[column] = _number(value, column, name)
    return progress.stopped


def _number(value: Any, column: object, callback: str) -> float:
    try:
        if isinstance(column, str) and not isinstance(value, str):
            return float(value.detach() if isinstance(value, Tensor) else value)
    except (TypeError, ValueError, RuntimeError):  # RuntimeError: a tensor with several numbers
        pass
    raise TypeError(
        f"the callback {callback} must return names with one number each; got {column!r}:"
        f" {value!r:.80}"
    )
