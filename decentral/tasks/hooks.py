"""The argument `now` of a task's `before_step` and `after_step`."""

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any

from decentral.errors import UserError

BEFORE_STEP, AFTER_STEP = "before_step", "after_step"


class Now:
    """The position of a run, which a task's `before_step` and `after_step` get on every worker.

    Attributes:
        step: The number of the current optimizer step, counted from 0.
        steps: The number of steps of the whole run.
        values: The latest value of each number that callbacks have returned, by name (read-only).
            It is empty until the first record.
    """

    def __init__(self, step: int, steps: int, epoch: int | None, values: Mapping[str, float]):
        self.step = step
        self.steps = steps
        self.values: Mapping[str, float] = MappingProxyType(values)
        self._epoch = epoch

    @property
    def epoch(self) -> int:
        """The number of the current epoch, counted from 0.

        Raises:
            UserError: If the length of an epoch is unknown, as with a stream.
        """
        if self._epoch is None:
            raise UserError(
                "now.epoch needs the length of an epoch, which is unknown with a stream, norm_test,"
                " participation or pace; set it, or use now.step",
                "steps_per_epoch",
            )
        return self._epoch

    def __repr__(self) -> str:
        position = f"step={self.step}, steps={self.steps}, epoch={self._epoch}"
        return f"Now({position}, values={dict(self.values)})"

    def __reduce__(self) -> tuple[Any, ...]:  # a hook may store `now` in the model, which is copied
        return Now, (self.step, self.steps, self._epoch, dict(self.values))


type Hook = Callable[[Any, Now], object]
