"""Tracks the progress of a run with `wrap`: the step count and the averaging schedule's state."""

import math
from collections.abc import Callable

import torch
from torch import Tensor

from decentral.core.schedules import Schedule
from decentral.errors import UserError

HEADER_LENGTH = 8  # entries of a `Position.tensor` that precede the schedule's state


class Position:
    """Counts the steps of a run and reports each global average to the averaging schedule.

    Attributes:
        steps: Number of completed steps, excluding those that a GradScaler skips on all workers.
        release: The release whose defaults the run began with. All up to 0.14 count as 0.14.
    """

    def __init__(self, schedule: Schedule, device: torch.device):
        self.steps = 0
        self.release = 0, 16
        self._schedule = schedule
        # The number of steps trained since the last global average, and the sum of their losses.
        self._steps_since_average = 0
        self._loss = torch.zeros((), dtype=torch.float64, device=device)
        # Step and mean loss of a global average that is not yet reported. The schedule observes it
        # when the next step begins, because it needs that step's learning rate.
        self._pending_average: tuple[int, float] | None = (-1, math.nan)

    @property
    def has_unreported_average(self) -> bool:
        """Whether a global average has not yet been reported to the schedule."""
        return self._pending_average is not None

    def add_loss(self, loss: float | Tensor) -> None:
        """Add a step's `loss` to the sum of losses since the last global average."""
        self._loss += loss.detach() if isinstance(loss, Tensor) else loss

    def report_to_schedule(self, lr: float) -> None:
        """Pass the step and loss of the last global average to the averaging schedule, only once.

        `lr` is the learning rate of the step that is about to begin.
        """
        if self._pending_average is not None:
            self._schedule.observe(*self._pending_average, lr)
            self._pending_average = None

    def end_step(
        self, trained: bool, global_average: bool, mean_of_all: Callable[[Tensor], Tensor]
    ) -> None:
        """Count a completed step, and record the mean loss if it ended with a global average.

        `trained` is False if this worker skipped the step. `mean_of_all` averages over processes.
        """
        self.steps += 1
        self._steps_since_average += trained
        if global_average:
            loss = math.nan
            if self._schedule.needs_loss:  # some workers may have trained in fewer steps
                since = torch.full_like(self._loss, self._steps_since_average)
                total, steps = mean_of_all(torch.stack([self._loss, since])).tolist()
                loss = total / steps
            self._pending_average = self.steps - 1, loss
            self._loss.zero_()
            self._steps_since_average = 0

    def tensor(self, workers: int, number: int, bytes_sent: int) -> Tensor:
        """Pack the step counts, the schedule's state and the arguments into one float64 tensor.

        `number` is the index of this worker, and `bytes_sent` is its own count.
        """
        step, loss = self._pending_average or (-2, math.nan)
        # The number of workers also encodes the release. A further key or entry would keep
        # torch.distributed.checkpoint from loading older files.
        signed = {(0, 14): workers, (0, 15): -workers, (0, 16): -workers - 0.5}[self.release]
        numbers = [signed, number, self.steps, self._steps_since_average, bytes_sent]
        state = self._schedule.state
        return torch.tensor(
            [*numbers, step, loss, float(self._loss), *(state[key] for key in sorted(state))],
            dtype=torch.float64,
        )

    def load(self, saved: Tensor) -> tuple[int, int, int]:
        """Restore the step counts and the schedule's state from `saved`, a result of `tensor`.

        Returns:
            The saved number of workers, index of the worker, and number of bytes sent.
        """
        if len(saved) != HEADER_LENGTH + len(self._schedule.state):
            raise UserError(
                "the optimizer's state is that of another averaging schedule; call wrap as in the"
                " run that saved it, or load only the model"
            )
        signed, number, self.steps, self._steps_since_average, sent = map(int, saved[:5].tolist())
        self.release = (0, 14) if signed > 0 else (0, 15) if signed == saved[0] else (0, 16)
        self._loss.fill_(float(saved[7]))
        self.load_schedule(saved)
        return abs(signed), number, sent

    def load_schedule(self, saved: Tensor, with_average: bool = True) -> None:
        """Restore the averaging schedule's state from `saved`, a result of `tensor`.

        `with_average` also restores the record of a global average not yet reported to the
        schedule.
        """
        step, loss, _, *schedule = saved.tolist()[5:]
        if with_average:
            self._pending_average = None if step == -2 else (int(step), loss)
        state = self._schedule.state
        state.update(zip(sorted(state), schedule, strict=True))


def has_begun(saved: Tensor) -> bool:
    """Return whether the progress tensor `saved` records at least one completed step."""
    return completed_steps(saved) > 0


def completed_steps(saved: Tensor) -> int:
    """Return the number of completed steps in `saved`, a result of `Position.tensor`."""
    return int(saved[2].clamp(max=torch.finfo(saved.dtype).max))  # float16 may have overflowed


def survives_rounding(saved: Tensor) -> bool:
    """Return whether a run can resume from the progress tensor `saved` after a cast from float64.

    That requires float32, fewer than 2**24 steps, and an averaging schedule without state.
    """
    has_schedule = len(saved) > HEADER_LENGTH
    return saved.dtype == torch.float32 and completed_steps(saved) < 2**24 and not has_schedule
