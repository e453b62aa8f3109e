"""Where a run with `wrap` is."""

import math
from collections.abc import Callable

import torch
from torch import Tensor

from decentral.algorithms.schedules import Schedule
from decentral.errors import UserError

BEFORE_SCHEDULE = 8  # numbers in a `Position.tensor`


class Position:
    """The steps of a run, and what its schedule is to be told of them.

    steps: finished. Those that a GradScaler lets all workers skip do not count.
    """

    def __init__(self, schedule: Schedule, device: torch.device):
        self.steps = 0
        self._schedule = schedule
        self._loss = torch.zeros((), dtype=torch.float64, device=device)  # a sum over `_since`
        self._since = 0  # steps since the last global average
        # Step and loss of a global average. The schedule is told when the next step begins: it
        # needs the learning rate of that step.
        self._averaged: tuple[int, float] | None = (-1, math.nan)

    @property
    def has_news(self) -> bool:
        """Whether the schedule is still to be told of a global average."""
        return self._averaged is not None

    def add_loss(self, loss: float | Tensor) -> None:
        self._loss += loss.detach() if isinstance(loss, Tensor) else loss

    def tell_schedule(self, lr: float) -> None:
        """Call this when a step begins, with its learning rate."""
        if self._averaged is not None:
            self._schedule.observe(*self._averaged, lr)
            self._averaged = None

    def end_step(
        self, trained: bool, global_average: bool, mean_of_all: Callable[[Tensor], Tensor]
    ) -> None:
        """Count a step.

        trained: False if the worker skipped the step.
        mean_of_all: returns the mean of a number over all processes.
        """
        self.steps, self._since = self.steps + 1, self._since + trained
        if global_average:
            loss = math.nan
            if self._schedule.needs_loss:  # some workers may have trained in fewer steps
                since = torch.full_like(self._loss, self._since)
                total, steps = mean_of_all(torch.stack([self._loss, since])).tolist()
                loss = total / steps
            self._averaged = self.steps - 1, loss
            self._loss.zero_()
            self._since = 0

    def tensor(self, workers: int, number: int, bytes_sent: int) -> Tensor:
        """All in one tensor, as torch.distributed.checkpoint needs it."""
        step, loss = self._averaged or (-2, math.nan)
        numbers = [workers, number, self.steps, self._since, bytes_sent]
        state = self._schedule.state
        return torch.tensor(
            [*numbers, step, loss, float(self._loss), *(state[key] for key in sorted(state))],
            dtype=torch.float64,
        )

    def load(self, saved: Tensor) -> tuple[int, int, int]:
        """Go on from a `tensor`. Returns the arguments that it was made with."""
        if len(saved) != BEFORE_SCHEDULE + len(self._schedule.state):
            raise UserError(
                "the optimizer's state is that of another averaging schedule; call wrap as in the"
                " run that saved it, or load only the model"
            )
        workers, number, self.steps, self._since, sent = map(int, saved[:5].tolist())
        self._loss.fill_(float(saved[7]))
        self.load_schedule(saved)
        return workers, number, sent

    def load_schedule(self, saved: Tensor, with_average: bool = True) -> None:
        """Take over the schedule from a `tensor`, and what it is still to be told."""
        step, loss, _, *schedule = saved.tolist()[5:]
        if with_average:
            self._averaged = None if step == -2 else (int(step), loss)
        state = self._schedule.state
        state.update(zip(sorted(state), schedule, strict=True))


def has_begun(saved: Tensor) -> bool:
    """Whether a `Position.tensor` is that of a run with steps."""
    return steps_of(saved) > 0


def steps_of(saved: Tensor) -> int:
    """The finished steps in a `Position.tensor`."""
    return int(saved[2].clamp(max=torch.finfo(saved.dtype).max))  # float16 may have overflowed


def survives_rounding(saved: Tensor) -> bool:
    """Whether a `Position.tensor` in less than float64 still has all that the steps depend on."""
    has_schedule = len(saved) > BEFORE_SCHEDULE
    return saved.dtype == torch.float32 and steps_of(saved) < 2**24 and not has_schedule
