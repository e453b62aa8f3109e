"""`Comm`, the interface for communication between workers, and helpers of its implementations.

`StackedComm` in stacked.py holds all n workers in one process, as the rows of [n, D]. `PeerComm` in
peer.py is one worker, [D], and exchanges tensors with the others. `Replica` calls them.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from typing import Protocol

import torch
from torch import Tensor

from decentral.core.events import Event, Kind
from decentral.core.mixing import Mixing
from decentral.errors import PeerError

# Bytes of a large buffer to process at a time. On a CPU it is a quarter of a core's second-level
# cache. On a GPU it is large, to keep kernel launches few.
BLOCK_BYTES = {"cpu": 2**18, "cuda": 2**28}
GPU_PARTS = 16  # see `blocks_at_once`


class Averaging(Enum):
    """With whom a worker averages in a step."""

    NOBODY = "nobody"
    NEIGHBOURS = "neighbours"
    GROUP = "group"
    EVERYONE = "everyone"

    @property
    def is_exact(self) -> bool:
        """Whether the workers that average have identical models afterwards."""
        return self in (Averaging.GROUP, Averaging.EVERYONE)


Decode = Callable[[Tensor], Tensor]
Pending = Callable[[], Tensor]  # an exchange in flight: waits, and returns its result
# An exchange in flight that averages in place. Call it with the tensor that was sent, or with a
# modified copy of that tensor. The modification is then added to the average.
Finish = Callable[[Tensor], None]


class Mix(Protocol):
    """Gossip messages that have arrived. They stay valid until the next exchange starts."""

    def __call__(self, decode: Decode, masks: bool = True, /) -> tuple[Tensor, Tensor]:
        """Return the decoded local message and the average. Finite messages need no `masks`."""
        ...


class PendingMean(Protocol):
    """A mean in flight."""

    def __call__(self, into: Tensor | None = None) -> Tensor:
        """Wait for the mean and return it. If `into` is given, it receives the result."""
        ...


def is_finite(x: Tensor) -> Tensor:
    """Return whether all values along the last axis of `x` are finite, bool [...].

    This tests their sum, which is faster than `isfinite`.
    """
    return x.sum(dim=-1, dtype=_dtype_of_sum(x)).isfinite()


def all_finite(x: Tensor) -> bool:
    """Return whether all values of `x` are finite."""
    return math.isfinite(x.sum(dtype=_dtype_of_sum(x)).item())


def _dtype_of_sum(x: Tensor) -> torch.dtype:
    """Return a dtype in which the sum of `x` does not overflow."""
    return torch.float32 if x.dtype == torch.float16 else accumulation_dtype(x.dtype)


def masked_average(local: Tensor, total: Tensor, weight: Tensor) -> Tensor:
    """Return the element-wise weighted average of those workers' values that are finite.

    The weight of the non-finite values goes to `local`. Where `local` is not finite, the result is
    `total / weight`. Where no value is finite, the result is `local`.

    Args:
        local: The worker's own values.
        total: The weighted sum of the finite values.
        weight: The sum of the weights of the finite values, at most 1.
    """
    others = torch.where(weight > 0, total / weight, local)
    return torch.where(local.isfinite(), total + (1 - weight) * local, others)


def identity(message: Tensor) -> Tensor:
    """Return `message` unchanged. This is the decoder of messages that are not encoded."""
    return message


# Earlier messages that may still be delivered late: (step, message), the oldest first, for each
# call of `mix` within a step.
History = dict[int, list[tuple[int, Tensor]]]


class Left(PeerError):
    """The `failure` of a worker that has left voluntarily."""


class Comm(ABC):
    """Averages tensors over n workers, which all start and finish exchanges in the same order.

    A `start_` method begins an exchange that continues while the caller computes. Its tensor must
    not change until the exchange has finished.

    Averages leave out non-finite values. The last three attributes record this, until
    `take_not_finite` clears them.

    Args:
        n: Number of workers.
        mixing: The mixing matrices, or None if neighbours do not average.

    Attributes:
        n: The number of workers.
        bytes_sent: Bytes sent by this worker, or by all workers if they are stacked.
        events: The computations and exchanges since the last `take_events`.
        history: Past messages that may arrive late, which a checkpoint must store. Only the
            simulator delays messages.
        failure: The error of the failed exchange after which this worker continues alone.
        left_out: Marks the workers that a counted global mean has left out, bool [...]. If no
            worker was left out, it is None on all workers.
        masked: Marks the workers whose own values a gossip average has left out. Other workers are
            not informed.
        not_finite: For each worker marked in either: the index of its first non-finite value, and
            the length of its message.
    """

    failure: PeerError | None = None
    left_out: Tensor | None = None
    masked: Tensor | None = None

    def __init__(self, n: int, mixing: Mixing | None):
        self.n = n
        self.bytes_sent = 0
        self.events: list[Event] = []
        self.history: History = {}
        self.not_finite: dict[int, tuple[int, int]] = {}
        self._given_mixing = mixing

    @property
    def mixing(self) -> Mixing:
        """The mixing matrices, which only a method with a topology has."""
        assert self._given_mixing is not None, "the method has a topology"
        return self._given_mixing

    def continue_from(self, bytes_sent: int, history: History | None = None) -> None:
        """Set `bytes_sent`, and `history` if given, to continue after a resume or a reconnect.

        `history` holds the past messages that the simulator may still deliver late.
        """
        self.bytes_sent = bytes_sent
        if history is not None:
            self.history = history

    def count_sent(self, size: int) -> None:
        """Add `size` bytes that were sent by other means, such as a bucket, to `bytes_sent`."""
        self.bytes_sent += size

    def count_compute(self, step: int, load: float) -> None:
        """Record the computation of `step` for the simulated clock.

        `load` is the amount of computation, relative to a step with the configured batch size.
        """
        self.events.append(Event("compute", step, 0, load))

    @contextmanager
    def beside(self) -> Iterator[None]:
        """Mark the exchanges that finish in the context as `Event.beside`."""
        first = len(self.events)
        yield
        self.events[first:] = [event._replace(beside=True) for event in self.events[first:]]

    @contextmanager
    def uncounted(self) -> Iterator[None]:
        """Leave the exchanges of the context out of the statistics, and let them repair nobody."""
        sent, events, not_finite = self.bytes_sent, self.take_events(), self.take_not_finite()
        try:
            yield
        finally:
            self.bytes_sent, self.events = sent, events
            self.left_out, self.masked, self.not_finite = not_finite

    def free_buffers(self) -> None:  # noqa: B027, the simulator keeps none
        """Release the memory that earlier exchanges have left for later ones."""

    def take_events(self) -> list[Event]:
        """Return and clear the recorded events."""
        events, self.events = self.events, []
        return events

    def take_not_finite(self) -> tuple[Tensor | None, Tensor | None, dict[int, tuple[int, int]]]:
        """Return and clear the records of workers whose values were dropped as NaN or infinite.

        Returns:
            A bool mask of the workers dropped from a global average (or None), the same for gossip
            averages, and {worker: (index of its first non-finite value, length of its message)}.
        """
        records = self.left_out, self.masked, self.not_finite
        self.left_out, self.masked, self.not_finite = None, None, {}
        return records

    def count_exchange(self, kind: Kind, step: int, size: int, sent: int) -> None:
        """Record an exchange with messages of `size` bytes, and add `sent` to `bytes_sent`."""
        self.bytes_sent += sent
        self.events.append(Event(kind, step, size))

    def mean_of(self, messages: Tensor) -> Tensor:
        """Average the received `messages`, [..., n, M], over the n workers that sent them.

        Messages that are not finite are left out. A sender must make its message either entirely
        finite or entirely non-finite.
        """
        mean = messages.mean(dim=-2)
        if all_finite(mean):
            return mean
        finite = is_finite(messages)
        if not finite.any():
            return mean
        for worker in (~finite).reshape(-1, self.n).any(dim=0).nonzero().flatten().tolist():
            self._leave_out(worker, messages[..., worker, :].reshape(-1))
        kept = finite.unsqueeze(-1)
        return torch.where(kept, messages, 0).sum(dim=-2) / kept.sum(dim=-2)

    @abstractmethod
    def _leave_out(self, worker: int | None, message: Tensor) -> None:
        """Record that a global mean left out `worker`, because its `message` is not finite.

        `worker` is None for an unknown worker in another process.
        """

    def _note_not_finite(self, worker: int, message: Tensor) -> None:
        """Record the index of the first non-finite value in the `message` of `worker`."""
        place = int((~message.isfinite()).to(torch.uint8).argmax())
        self.not_finite.setdefault(worker, (place, message.numel()))

    def has_failed(self, step: int) -> bool:
        """Return whether an exchange has failed.

        All processes of a worker must call this, and they get the same result.
        """
        return self.failure is not None

    def mix(self, message: Tensor, step: int, decode: Decode = identity) -> Tensor:
        """Return the gossip average sum_j W(step)_ij decode(message_j), as a new tensor.

        Args:
            message: The tensor to send, [M], or [n, M] if all workers are in this process.
            step: The step, which selects the mixing matrix W.
            decode: Converts each message, including the worker's own, to the values to average.
        """
        return self.start_mix(message, step, decode)()

    def start_mix(self, message: Tensor, step: int, decode: Decode = identity) -> Pending:
        """Start a gossip average of decoded messages, and return a function that waits for it."""
        wait = self.start_gossip(message, step)
        return lambda: wait()(decode)[1]

    @abstractmethod
    def start_gossip(self, message: Tensor, step: int) -> Callable[[], Mix]:
        """Send `message` to the neighbours, and return a function that waits for their messages."""

    @abstractmethod
    def start_mix_(self, x: Tensor, step: int) -> Finish:
        """Start an in-place gossip average of `x`, [n, D] or [D]: x_i <- sum_j W(step)_ij x_j.

        The returned function waits, and writes the average into its argument. Pass it `x`, or a
        copy of `x` that has changed since; the change is then added to the average.
        """

    def mean(self, x: Tensor, step: int, counted: bool = True) -> Tensor:
        """Return the mean of `x` over all workers, as a new tensor that broadcasts against `x`.

        With `counted=False`, as for metrics, the exchange is not added to `bytes_sent` or `events`.
        """
        return self.start_mean(x, step, counted)()

    @abstractmethod
    def start_mean(
        self,
        x: Tensor,
        step: int,
        counted: bool = True,
        of_group: bool = False,
        among: int | None = None,
    ) -> PendingMean:
        """Start averaging `x` over the workers, and return a function that waits for the mean.

        Args:
            x: The values, [n, ...] if all workers are in this process.
            step: The current step.
            counted: Whether the exchange counts in `bytes_sent` and `events`.
            of_group: Average within the worker's group only. The mean then has the shape of `x`.
            among: Count the bytes of an all-reduce over this number of workers. Defaults to all.
        """

    @abstractmethod
    def mean_of_others(self, x: Tensor, new: Tensor) -> Tensor:
        """Return the mean of `x` over the workers for which the bool mask `new` is False.

        The result broadcasts against `x`. The traffic is not added to `bytes_sent`.
        """

    @abstractmethod
    def give_mean_(self, tensors: Sequence[Tensor], new: Tensor) -> None:
        """Overwrite the `tensors`, [..., M] each, of the `new` workers with the others' mean.

        Values that are equal on the other workers are copied exactly. The traffic is not counted.
        """

    @abstractmethod
    def minimum(self, x: Tensor, step: int, counted: bool = True) -> Tensor:
        """Return the element-wise minimum of `x` over all workers, broadcastable against `x`.

        If `counted` is True, the exchange is added to `bytes_sent` and `events`.
        """

    # Direct messages from each worker to every other, for averaging encoded values.

    @abstractmethod
    def start_scatter(self, messages: Tensor, step: int) -> Pending:
        """Start an all-to-all exchange that sends row j of `messages` to worker j.

        The returned function waits, and returns the message from each worker, [..., n, M].
        """

    @abstractmethod
    def start_gather(self, message: Tensor, step: int) -> Pending:
        """Start an all-gather of every worker's `message`.

        The returned function waits, and returns the message from each worker, [..., n, M].
        """

    # A different message for each neighbour, on an undirected static graph. A per-link tensor is
    # [links, M], with rows sorted by (worker, neighbour), or [neighbours, M] for a single worker.

    @abstractmethod
    def spread(self, x: Tensor) -> Tensor:
        """Repeat each worker's `x` once per neighbour: [n, M] -> [directed links, M]."""

    @abstractmethod
    def collect(self, messages: Tensor) -> Tensor:
        """Sum each worker's per-neighbour `messages`: [directed links, M] -> [n, M]."""

    @abstractmethod
    def swap(self, messages: Tensor, step: int) -> Tensor:
        """Send each neighbour its row of `messages`, and return the rows that they sent."""


def blocks_at_once(blocks: int) -> int:
    """Return how many of a vector's `blocks`, which fit a CPU's cache, a GPU takes at a time.

    A GPU needs few operations, but their temporary memory must stay a small share of a model.
    """
    return max(1, blocks // GPU_PARTS)


def accumulation_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which to sum `dtype` values: float32 for bfloat16, else `dtype`."""
    return torch.float32 if dtype == torch.bfloat16 else dtype


def nbytes(x: Tensor) -> int:
    """Return the size of `x` in bytes."""
    return x.numel() * x.element_size()


def summed_bytes(x: Tensor) -> int:
    """Return the size of `x` in bytes in an all-reduce, which sends bfloat16 as float32."""
    return x.numel() * accumulation_dtype(x.dtype).itemsize
