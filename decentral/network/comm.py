"""Communication between workers: the interface, and what both implementations use.

`StackedComm` in stacked.py holds all n workers in one process, as the rows of [n, D]. `PeerComm` in
peer.py is one worker, [D], and exchanges tensors with the others. `Replica` calls them.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Literal, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor

from decentral.errors import PeerError
from decentral.network.mixing import Mixing

# How much of a large buffer to process at a time, measured with benchmarks/mixing.py. On a CPU it
# is a quarter of a core's second-level cache. On a GPU it is so much that kernel launches are few.
BLOCK_BYTES = {"cpu": 2**18, "cuda": 2**28}


Kind = Literal["compute", "neighbours", "group", "everyone", "direct"]


class Event(NamedTuple):
    """Something that all workers did at a step, for the simulated clock.

    kind: "direct" is a message from each worker to each other.
    size: bytes of a message. load: the amount of computing, relative to a step with the configured
    batch size.
    """

    kind: Kind
    step: int
    size: int
    load: float = 1.0


Decode = Callable[[Tensor], Tensor]
Pending = Callable[[], Tensor]  # an exchange in flight: waits, and returns its result
# An exchange in flight that averages in place. Call it with the tensor that was sent, or with a
# changed copy of it: the change since then is added to the average.
Finish = Callable[[Tensor], None]


class PendingMean(Protocol):
    """A mean in flight."""

    def __call__(self, into: Tensor | None = None) -> Tensor:
        """Wait, and write the mean into `into` or a new tensor."""
        ...


def is_finite(x: Tensor) -> Tensor:
    """Whether all numbers are finite, over the last axis of x. A sum is faster than `isfinite`."""
    return x.sum(dim=-1, dtype=_dtype_of_sum(x)).isfinite()


def all_finite(x: Tensor) -> bool:
    """Whether all numbers of x are finite."""
    return math.isfinite(x.sum(dtype=_dtype_of_sum(x)).item())


def _dtype_of_sum(x: Tensor) -> torch.dtype:
    """One in which a sum does not overflow."""
    return torch.float32 if x.dtype == torch.float16 else accumulation_dtype(x.dtype)


def masked_average(own: Tensor, total: Tensor, weight: Tensor) -> Tensor:
    """What an average is without the numbers that are not finite.

    total: the weighted sum of the finite ones, and `weight`: the sum of their weights, element by
    element. The rest of the weight goes to the worker's own number or, if that is not finite, to
    the others. If none is finite, the worker keeps its own.
    """
    others = torch.where(weight > 0, total / weight, own)
    return torch.where(own.isfinite(), total + (1 - weight) * own, others)


def identity(message: Tensor) -> Tensor:
    """The decoder of messages that are not encoded."""
    return message


# Earlier messages that may still be delivered late: (step, message), the oldest first, for each
# call of `mix` within a step.
History = dict[int, list[tuple[int, Tensor]]]


class Left(PeerError):
    """The worker has left by itself."""


class Comm(ABC):
    """Averages over n workers. All workers start and finish exchanges in the same order.

    An exchange that a `start_` method starts goes on while the caller computes. Its tensor must not
    change until the exchange is finished.

    mixing: who averages with whom; None if neighbours do not average.
    bytes_sent: by all workers if they are stacked, or by this one.
    events: the exchanges of the method since `take_events`.
    history: belongs into a checkpoint. Only the simulator delays messages.
    failure: the failed exchange after which this worker goes on alone.

    Averages are taken without what is not finite. `take_not_finite` clears these:

    left_out: the workers that a counted mean of all lacked, bool [...]; None if it lacked none. All
        workers know it.
    masked: the workers whose own part a mix lacked. Only these know it.
    not_finite: for each of both, by row: the place of the first number that was not finite, and how
        many numbers the message had.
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
    def _mixing(self) -> Mixing:
        assert self._given_mixing is not None, "the method has a topology"
        return self._given_mixing

    def continue_from(self, bytes_sent: int, history: History | None = None) -> None:
        """Go on from what a checkpoint, or the connections before a failure, had counted."""
        self.bytes_sent = bytes_sent
        if history is not None:
            self.history = history

    def count_sent(self, size: int) -> None:
        """Count bytes that have gone another way, such as through a bucket."""
        self.bytes_sent += size

    def count_compute(self, step: int, load: float) -> None:
        """Put a pass between the exchanges, for the simulated clock."""
        self.events.append(Event("compute", step, 0, load))

    def take_events(self) -> list[Event]:
        """The events since the last call."""
        events, self.events = self.events, []
        return events

    def take_not_finite(self) -> tuple[Tensor | None, Tensor | None, dict[int, tuple[int, int]]]:
        """`left_out`, `masked` and `not_finite` since the last call."""
        found = self.left_out, self.masked, self.not_finite
        self.left_out, self.masked, self.not_finite = None, None, {}
        return found

    def _count(self, kind: Kind, step: int, size: int, sent: int) -> None:
        """Count an exchange with messages of `size` bytes. `sent`: bytes of all of them."""
        self.bytes_sent += sent
        self.events.append(Event(kind, step, size))

    def mean_of(self, messages: Tensor) -> Tensor:
        """The mean over the workers of what all have sent directly, [..., n, M]. If a part of a
        message is not finite, all of it must be."""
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
        """Note that a mean of all lacks a worker, because its message is not finite. None: another
        one than those that are here."""

    def _note_not_finite(self, worker: int, message: Tensor) -> None:
        place = int((~message.isfinite()).to(torch.uint8).argmax())
        self.not_finite.setdefault(worker, (place, message.numel()))

    def has_failed(self, step: int) -> bool:
        """Whether there is a `failure`. All processes of a worker call this, and have the same."""
        return self.failure is not None

    def mix(self, message: Tensor, step: int, decode: Decode = identity) -> Tensor:
        """sum_j W(step)_ij decode(message_j), a new tensor.

        A message is [n, M] or [M] and is sent as it is. The receiver decodes it to [n, D] or [D]. A
        worker's own message is decoded too.
        """
        return self.start_mix(message, step, decode)()

    @abstractmethod
    def start_mix(self, message: Tensor, step: int, decode: Decode = identity) -> Pending: ...

    @abstractmethod
    def start_mix_(self, x: Tensor, step: int) -> Finish:
        """x_i <- sum_j W(step)_ij x_j in place, x [n, D] or [D]."""

    def mean(self, x: Tensor, step: int, counted: bool = True) -> Tensor:
        """(1/n) sum_j x_j, a new tensor that broadcasts against x.

        counted: False leaves it out of `bytes_sent` and `events`, for what only records need.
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
        """of_group: over the worker's own group. The mean is then a tensor like x.
        among: count the bytes of an all-reduce of so many workers, because the others are idle."""

    @abstractmethod
    def mean_of_others(self, x: Tensor, new: Tensor) -> Tensor:
        """The mean of x over the workers that are not `new`, bool [...]; it broadcasts against x.

        Not counted.
        """

    @abstractmethod
    def minimum(self, x: Tensor, step: int, counted: bool = True) -> Tensor:
        """min_j x_j, element by element, a new tensor that broadcasts against x."""

    # Messages from each worker to each other one, for sums of encoded numbers.

    @abstractmethod
    def start_scatter(self, messages: Tensor, step: int) -> Pending:
        """Send message j to worker j. The result has a message from each worker: [..., n, M]."""

    @abstractmethod
    def start_gather(self, message: Tensor, step: int) -> Pending:
        """The messages of all workers, [..., n, M], which broadcast against the workers."""

    # A different message for each neighbour, on an undirected static graph. "Per link" tensors are
    # [links, M], with a row for each (worker, neighbour) in this order, or [neighbours, M].

    @abstractmethod
    def spread(self, x: Tensor) -> Tensor:
        """The worker's own x, per link."""

    @abstractmethod
    def collect(self, messages: Tensor) -> Tensor:
        """For each worker, the sum over its links: [links, M] -> [n, M]."""

    @abstractmethod
    def swap(self, messages: Tensor, step: int) -> Tensor:
        """Send each neighbour its message, and return what the neighbours sent, per link."""


def consecutive_groups(n: int, groups: int | None) -> list[np.ndarray]:
    """Workers 0 .. n-1 in so many blocks of neighbouring numbers, sizes equal or one apart.

    A block each where there are fewer workers than that.
    """
    return np.array_split(np.arange(n), min(groups, n)) if groups else []


def all_reduce_bytes(size: int, n: int) -> int:
    """Bytes that all n workers together send in a ring all-reduce of `size` bytes."""
    return 2 * (n - 1) * size


def accumulation_dtype(dtype: torch.dtype) -> torch.dtype:
    """Sums of bfloat16 are taken in float32: eight bits would lose the mean."""
    return torch.float32 if dtype == torch.bfloat16 else dtype


def nbytes(x: Tensor) -> int:
    """Bytes of one message that carries x."""
    return x.numel() * x.element_size()


def summed_bytes(x: Tensor) -> int:
    """Bytes of x in an all-reduce, which sends sums."""
    return x.numel() * accumulation_dtype(x.dtype).itemsize
