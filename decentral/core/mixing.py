"""The mixing matrix of each step: the topology's matrix, adjusted for lost and late messages.

`StackedComm` multiplies by this matrix, and `PeerComm` exchanges messages along its entries.

If the message from j to i is lost, its weight W_ij moves to the diagonal, in one of two ways:

    the receiver keeps it    W_ii += W_ij    rows still sum to 1: each worker has an average
    the sender keeps it      W_jj += W_ij    columns still sum to 1: the sum over workers is kept

If both directions of an exchange are lost and W is symmetric, the two rules agree: W stays
symmetric and doubly stochastic, and the mean is preserved exactly.

If single messages are lost, or W is not symmetric, each rule preserves only its own sums. Let each
message be lost with probability p. If receivers keep the weights, E[W'] = (1 - p) W + p I, which is
doubly stochastic if W is: the mean is preserved in expectation, and follows a random walk. If
senders keep them, as push-sum requires, sums are preserved, and x / w still converges to the true
mean.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import cached_property
from typing import NamedTuple, Protocol

import numpy as np
from scipy.sparse import csr_array

from decentral.core.topology import Topology


class MessageFates(Protocol):
    """Says which of k messages are lost in a step, bool [k], and how many steps late, int [k]."""

    def lost(self, step: int) -> np.ndarray: ...

    def late(self, step: int) -> np.ndarray: ...


class LinkFaults(Protocol):
    """The faults that lose or delay messages: see `Faults` in network/faults.py."""

    @property
    def delays(self) -> tuple[int, ...]: ...

    def touches_links(self, step: int) -> bool: ...

    def of_messages(self, senders: np.ndarray, receivers: np.ndarray) -> MessageFates: ...


class Mixing:
    """The mixing matrices W(step) of the workers that are present.

    Args:
        topology: The topology of `members`.
        faults: The faults that lose or delay messages.
        members: Sorted worker ids, by default all. Row r of the topology is worker `members[r]`.
        turn_steps: Number of steps for which each matrix of the topology's sequence is used.
        sender_keeps: If True, the weight of a lost message goes to its sender, not its receiver.
        masks_non_finite: If True, non-finite values are treated as lost messages: see
            `masked_average` in comm.py.
    """

    def __init__(
        self,
        topology: Topology,
        faults: LinkFaults | None = None,
        members: Sequence[int] | None = None,
        turn_steps: int = 1,
        sender_keeps: bool = False,
        masks_non_finite: bool = False,
    ):
        self.matrices = topology.matrices
        self.masks_non_finite = masks_non_finite
        self.delays = faults.delays if faults is not None else ()
        self._faults = faults
        self._ids = np.arange(topology.n) if members is None else np.array(members, dtype=np.int64)
        self._turn_steps = turn_steps
        self._sender_keeps = sender_keeps
        self._entries: dict[int, tuple[_Entries, MessageFates]] = {}  # by position in the sequence
        self._last: dict[int, tuple[np.ndarray, csr_array]] = {}  # last lost messages, and their W
        self._now: tuple[int, csr_array] | None = None  # the last step and its W

    @cached_property
    def max_senders(self) -> int:
        """The maximum number of messages that any worker receives in any step."""
        return max(int((np.diff(W.indptr) - (W.diagonal() != 0)).max()) for W in self.matrices)

    def matrix(self, step: int) -> csr_array:
        """Return the mixing matrix W(step), adjusted for the messages lost at `step`.

        Callers can cache by identity. If no message is lost, the result is the topology's own
        object. If the same messages are lost as last time, it is the same object as last time.
        """
        turn = step // self._turn_steps % len(self.matrices)
        if self._faults is None or not self._faults.touches_links(step):
            return self.matrices[turn]
        if self._now is None or self._now[0] != step:
            self._now = step, self._with_losses(turn, step)
        return self._now[1]

    def _with_losses(self, turn: int, step: int) -> csr_array:
        """Return matrix number `turn` of the topology without the messages lost at `step`."""
        entries, messages = self._entries_of(turn)
        lost = messages.lost(step)
        if not lost.any():
            return self.matrices[turn]
        last = self._last.get(turn)
        if last is None or not np.array_equal(last[0], lost):
            last = self._last[turn] = lost, entries.without(lost, self._sender_keeps)
        return last[1]

    def split(
        self, step: int, available: Collection[int]
    ) -> tuple[csr_array, dict[int, csr_array]]:
        """Split W(step) into the weights of punctual messages and those of late messages.

        Args:
            step: The current step.
            available: The delays for which an earlier message exists. A message with any other
                delay counts as lost.

        Returns:
            The matrix of punctual messages, and a matrix for each delay. The rows of their sum add
            up to 1.
        """
        turn = step // self._turn_steps % len(self.matrices)
        if self._faults is None or not self._faults.touches_links(step):
            return self.matrices[turn], {}
        entries, messages = self._entries_of(turn)
        lost, late = messages.lost(step), messages.late(step)
        lost |= (late > 0) & ~np.isin(late, list(available))
        late[lost] = 0
        if not (lost.any() or late.any()):
            return self.matrices[turn], {}
        now = entries.without(lost, self._sender_keeps, late > 0)
        return now, {int(d): entries.only(late == d) for d in np.unique(late[late > 0])}

    def _entries_of(self, turn: int) -> tuple[_Entries, MessageFates]:
        """Return the entries of the topology's matrix number `turn`, and its message faults."""
        assert self._faults is not None
        if turn not in self._entries:
            entries = _Entries(self.matrices[turn])
            messages = self._faults.of_messages(
                self._ids[entries.sender], self._ids[entries.receiver]
            )
            self._entries[turn] = entries, messages
        return self._entries[turn]


class Links(NamedTuple):
    """One worker's entries in a mixing matrix.

    Attributes:
        self_weight: The weight of its own values.
        sources: The sorted ranks that it receives from.
        weights: The weights of their messages.
        targets: The sorted ranks that it sends to.
    """

    self_weight: float
    sources: list[int]
    weights: list[float]
    targets: list[int]


def links_of(W: csr_array, rank: int) -> Links:
    """Return the links of worker `rank` in the mixing matrix W."""
    row = W[[rank], :].tocoo()
    weights = {int(j): float(w) for j, w in zip(row.col, row.data, strict=True)}
    self_weight = weights.pop(rank, 0.0)
    sources = sorted(weights)
    targets = sorted(int(i) for i in W[:, [rank]].tocoo().row if i != rank)
    return Links(self_weight, sources, [weights[j] for j in sources], targets)


class PerMatrix[T]:
    """Caches `derive(W)` for each of `matrices`, and for the most recent other matrix."""

    def __init__(self, derive: Callable[[csr_array], T], matrices: Iterable[csr_array]):
        self._derive = derive
        self._kept = {id(W): derive(W) for W in matrices}
        self._last: tuple[csr_array, T] | None = None

    def __call__(self, W: csr_array) -> T:
        """Return `derive(W)`, from the cache if possible."""
        if id(W) in self._kept:
            return self._kept[id(W)]
        if self._last is None or self._last[0] is not W:
            self._last = W, self._derive(W)
        return self._last[1]


class _Entries:
    """The entries of a mixing matrix, row by row, including zeros on the diagonal.

    Each off-diagonal entry is a message from `sender` to `receiver`.
    """

    def __init__(self, W: csr_array):
        self._n = n = len(W.indptr) - 1
        entries = W.tocoo()
        between = entries.row != entries.col
        row = np.concatenate([entries.row[between], np.arange(n)]).astype(np.int64)
        col = np.concatenate([entries.col[between], np.arange(n)]).astype(np.int64)
        order = np.lexsort((col, row))
        self._row, self._col = row[order], col[order]
        self._data = np.concatenate([entries.data[between], W.diagonal()])[order]
        self._diagonal = np.flatnonzero(self._row == self._col)
        self._message = np.flatnonzero(self._row != self._col)
        self.receiver, self.sender = self._row[self._message], self._col[self._message]

    def without(
        self, lost: np.ndarray, sender_keeps: bool, late: np.ndarray | None = None
    ) -> csr_array:
        """Return the mixing matrix without the `lost` and `late` messages (bool masks).

        The weight of a lost message is added to the diagonal entry of its sender if `sender_keeps`
        is True, and of its receiver otherwise. The weight of a late message is dropped.
        """
        keeper = (self.sender if sender_keeps else self.receiver)[lost]
        share = self._data[self._message[lost]]
        data = self._data.copy()
        data[self._diagonal] += np.bincount(keeper, weights=share, minlength=self._n)
        kept = np.ones(len(data), dtype=bool)
        kept[self._message] = ~lost if late is None else ~(lost | late)
        return self._matrix(data, kept)

    def only(self, selected: np.ndarray) -> csr_array:
        """Return a matrix with only the weights of the `selected` messages, bool [messages]."""
        kept = np.zeros(len(self._data), dtype=bool)
        kept[self._message] = selected
        return self._matrix(self._data, kept)

    def _matrix(self, data: np.ndarray, kept: np.ndarray) -> csr_array:
        """Build a sparse matrix from `data`, one value per entry, keeping those in mask `kept`."""
        ends = np.cumsum(np.bincount(self._row[kept], minlength=self._n))
        starts = np.concatenate([[0], ends])
        return csr_array((data[kept], self._col[kept], starts), shape=(self._n, self._n))
