"""The mixing matrix of each step: the topology's, changed by lost and late messages.

`StackedComm` multiplies with it, and `PeerComm` exchanges messages along it.

If the message from j to i is lost, its weight W_ij is added to one of the two workers' own weights:

    the receiver keeps it    W_ii += W_ij    rows still sum to 1: each worker has an average
    the sender keeps it      W_jj += W_ij    columns still sum to 1: the sum over workers is kept

If both directions of an exchange are lost and W is symmetric, the two rules agree: W stays
symmetric and doubly stochastic, and the mean is kept exactly.

If single messages are lost, or W is not symmetric, each rule keeps only its own sums. Let each
message be lost with probability p. Where receivers keep the weights, E[W'] = (1 - p) W + p I, which
is doubly stochastic if W is: the mean is kept in expectation, and does a random walk. Where senders
keep them, as push-sum requires, sums are kept, and x / w still converges to the true mean.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Generic, TypeVar

import numpy as np
from scipy.sparse import csr_array

from decentral.network.faults import Faults, MessageFaults
from decentral.topology import Topology

T = TypeVar("T")


class Mixing:
    """W(step) among `members`.

    members: sorted ids, by default all. Row r of the topology is worker members[r].
    turn_steps: for how many steps each matrix of the topology's sequence is used.
    sender_keeps: the sender of a lost message keeps its weight, not the receiver.
    masks_non_finite: numbers that are not finite are left out, as lost messages are: see
        `masked_average` in comm.py.
    """

    def __init__(
        self,
        topology: Topology,
        faults: Faults | None = None,
        members: Sequence[int] | None = None,
        turn_steps: int = 1,
        sender_keeps: bool = False,
        masks_non_finite: bool = False,
    ):
        self.matrices, self.masks_non_finite = topology.matrices, masks_non_finite
        self.delays = faults.delays if faults is not None else ()
        self._faults = faults
        self._ids = np.arange(topology.n) if members is None else np.array(members, dtype=np.int64)
        self._turn_steps = turn_steps
        self._sender_keeps = sender_keeps
        self._entries: dict[int, tuple[_Entries, MessageFaults]] = {}  # by position in the sequence
        self._last: dict[int, tuple[np.ndarray, csr_array]] = {}  # lost messages, and that W
        self._now: tuple[int, csr_array] | None = None  # the last step and its W

    def matrix(self, step: int) -> csr_array:
        """W(step), csr_array [m, m].

        The object is the topology's own if no message is lost, and the last one if the same
        messages are lost again.
        """
        turn = step // self._turn_steps % len(self.matrices)
        if self._faults is None or not self._faults.touches_links(step):
            return self.matrices[turn]
        if self._now is None or self._now[0] != step:
            self._now = step, self._drawn(turn, step)
        return self._now[1]

    def _drawn(self, turn: int, step: int) -> csr_array:
        entries, messages = self._entries_of(turn)
        lost = messages.lost(step)
        if not lost.any():
            return self.matrices[turn]
        last = self._last.get(turn)
        if last is None or not np.array_equal(last[0], lost):
            last = self._last[turn] = lost, entries.without(lost, self._sender_keeps)
        return last[1]

    def split(self, step: int, there: Collection[int]) -> tuple[csr_array, dict[int, csr_array]]:
        """W(step) in parts: the weights of messages in time, and by delay those of late ones.

        Together their rows sum to 1. `there` are the delays for which earlier messages exist. A
        message with another delay is lost.
        """
        turn = step // self._turn_steps % len(self.matrices)
        if self._faults is None or not self._faults.touches_links(step):
            return self.matrices[turn], {}
        entries, messages = self._entries_of(turn)
        lost, late = messages.lost(step), messages.late(step)
        lost |= (late > 0) & ~np.isin(late, list(there))
        late[lost] = 0
        if not (lost.any() or late.any()):
            return self.matrices[turn], {}
        now = entries.without(lost, self._sender_keeps, late > 0)
        return now, {int(d): entries.only(late == d) for d in np.unique(late[late > 0])}

    def _entries_of(self, turn: int) -> "tuple[_Entries, MessageFaults]":
        assert self._faults is not None
        if turn not in self._entries:
            entries = _Entries(self.matrices[turn])
            messages = self._faults.of_messages(
                self._ids[entries.sender], self._ids[entries.receiver]
            )
            self._entries[turn] = entries, messages
        return self._entries[turn]


class PerMatrix(Generic[T]):
    """Caches `derive(W)` for the mixing matrices `matrices`, and for the last other one."""

    def __init__(self, derive: Callable[[csr_array], T], matrices: Iterable[csr_array]):
        self._derive = derive
        self._kept = {id(W): derive(W) for W in matrices}
        self._last: tuple[csr_array, T] | None = None

    def __call__(self, W: csr_array) -> T:
        if id(W) in self._kept:
            return self._kept[id(W)]
        if self._last is None or self._last[0] is not W:
            self._last = W, self._derive(W)
        return self._last[1]


class _Entries:
    """The entries of a W, row by row, with the whole diagonal. The others are messages."""

    def __init__(self, W: csr_array):
        self._n = n = len(W.indptr) - 1
        entries = W.tocoo()
        between = entries.row != entries.col
        row = np.concatenate([entries.row[between], np.arange(n)]).astype(np.int64)
        col = np.concatenate([entries.col[between], np.arange(n)]).astype(np.int64)
        order = np.lexsort((col, row))
        self._row, self._col = row[order], col[order]
        self._data = np.concatenate([entries.data[between], W.diagonal()])[order]
        self._own = np.flatnonzero(self._row == self._col)
        self._message = np.flatnonzero(self._row != self._col)
        self.receiver, self.sender = self._row[self._message], self._col[self._message]

    def without(
        self, lost: np.ndarray, sender_keeps: bool, elsewhere: np.ndarray | None = None
    ) -> csr_array:
        """W without the `lost` messages, whose weights are kept, and without those `elsewhere`."""
        keeper = (self.sender if sender_keeps else self.receiver)[lost]
        share = self._data[self._message[lost]]
        data = self._data.copy()
        data[self._own] += np.bincount(keeper, weights=share, minlength=self._n)
        stays = np.ones(len(data), dtype=bool)
        stays[self._message] = ~lost if elsewhere is None else ~(lost | elsewhere)
        return self._matrix(data, stays)

    def only(self, heard: np.ndarray) -> csr_array:
        """The weights of these messages only."""
        stays = np.zeros(len(self._data), dtype=bool)
        stays[self._message] = heard
        return self._matrix(self._data, stays)

    def _matrix(self, data: np.ndarray, stays: np.ndarray) -> csr_array:
        ends = np.cumsum(np.bincount(self._row[stays], minlength=self._n))
        starts = np.concatenate([[0], ends])
        return csr_array((data[stays], self._col[stays], starts), shape=(self._n, self._n))
