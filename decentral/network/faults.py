"""The scripted faults of a run: missing workers, lost and late messages, slow workers.

`config.faults` lists them. Random faults are functions of (seed, step, worker or link), so both
engines and a resumed run have the same ones. validation.py checks that they fit the run.
"""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from decentral.config.faults import (
    ChurnFault,
    CutFault,
    DelayFault,
    Fault,
    JoinFault,
    KillFault,
    LoseFault,
    SlowFault,
)
from decentral.core.coordinator.plan import Changes
from decentral.utils.counter_random import hash64, uniform_float

# Keep these draws independent of each other, and of other uses of the same seed.
_LOSE, _DELAY, _CHURN = (int.from_bytes(word, "little") for word in (b"lose", b"delay", b"churn"))

DRAWS_AHEAD = 2**20  # random draws per search for the next membership change, about 0.1 s


class Faults:
    """Evaluates the fault script of a run with the workers 0 .. workers-1."""

    def __init__(self, script: Sequence[Fault], seed: int, workers: int):
        self._seed = seed
        self._workers = workers
        self._cuts = [fault for fault in script if isinstance(fault, CutFault)]
        self._slow = [fault for fault in script if isinstance(fault, SlowFault)]
        self._lose = [fault for fault in script if isinstance(fault, LoseFault)]
        self._delay = [fault for fault in script if isinstance(fault, DelayFault)]
        self._churn = [fault for fault in script if isinstance(fault, ChurnFault)]
        self._kills = {(f.step, f.worker) for f in script if isinstance(f, KillFault)}
        self._joins = {(f.step, f.worker) for f in script if isinstance(f, JoinFault)}
        everyone = np.arange(workers)
        self._churn_keys = [self._key(_CHURN, k, everyone) for k in range(len(self._churn))]

    @property
    def changes_members(self) -> bool:
        """Whether any worker may leave or join."""
        return bool(self._kills or self._joins or self._churn)

    @property
    def delays(self) -> tuple[int, ...]:
        """The possible delays of messages, in steps, sorted."""
        return tuple(sorted({fault.steps for fault in self._delay}))

    def touches_links(self, step: int) -> bool:
        """Return whether any message may be lost or late at `step`."""
        return any(f.covers(step) for f in (*self._cuts, *self._lose, *self._delay))

    def of_messages(self, senders: np.ndarray, receivers: np.ndarray) -> MessageFaults:
        """Return an object that tells, for any step, which of k messages are lost or late.

        Message i goes from worker `senders[i]` to worker `receivers[i]`.
        """
        low, high = np.minimum(senders, receivers), np.maximum(senders, receivers)
        ends = {"exchanges": (low, high), "messages": (senders, receivers)}
        cuts = [(f, (low == min(f.link)) & (high == max(f.link))) for f in self._cuts]
        losses = [(f, self._key(_LOSE, k, *ends[f.of])) for k, f in enumerate(self._lose)]
        delays = [(f, self._key(_DELAY, k, senders, receivers)) for k, f in enumerate(self._delay)]
        return MessageFaults(len(senders), cuts, losses, delays)

    def slowdown(self, step: int, workers: np.ndarray) -> np.ndarray:
        """Return the factor by which faults slow each of `workers` at `step`, float64 [k]."""
        factors = np.ones(len(workers))
        for fault in self._slow:
            if fault.covers(step):
                factors[workers == fault.worker] *= fault.factor
        return factors

    def slowdown_of(self, worker: int) -> Callable[[int], float] | None:
        """Return the slowdown of `worker` as a function of the step, or None if it has none."""
        if all(fault.worker != worker for fault in self._slow):
            return None
        return lambda step: float(self.slowdown(step, np.array([worker]))[0])

    @property
    def slowest(self) -> float:
        """The largest factor by which a worker is slow at any step."""
        return max((fault.factor for fault in self._slow), default=1.0)

    def next_change(self, step: int, members: Collection[int]) -> int | None:
        """Return the first step >= `step` before which a worker leaves or joins `members`.

        Returns None if that never happens. The search for random changes stops after `DRAWS_AHEAD`
        draws and returns the step that it has reached, so that step may have no change.
        """
        scripted = [at for at, worker in self._kills if worker in members and at >= step]
        scripted += [at for at, worker in self._joins if worker not in members and at >= step]
        first = min(scripted, default=None)
        churned = self._next_churn(step, first, members)
        return first if churned is None else churned

    def changes(self, step: int, members: Collection[int]) -> Changes:
        """Return the workers that are killed, leave or join before `step`, given `members`.

        A worker that is killed does not also leave or return at that step. If all workers would
        leave, the one whose random draw was furthest from leaving stays.
        """
        killed = {worker for at, worker in self._kills if at == step and worker in members}
        joined = {worker for at, worker in self._joins if at == step and worker not in members}
        live = np.array(sorted(set(members) - killed), dtype=np.int64)
        away = np.array(sorted(set(range(self._workers)) - set(members)), dtype=np.int64)
        leaves = np.zeros(len(live), dtype=bool)
        margin = np.ones(len(live))
        for fault, key in zip(self._churn, self._churn_keys, strict=True):
            if fault.covers(step):
                drawn = _draw(key, step)
                leaves |= drawn[live] < fault.leave
                margin = np.minimum(margin, drawn[live] - fault.leave)
                joined |= set(away[drawn[away] < fault.return_].tolist())
        if len(live) and leaves.all():
            leaves[margin.argmax()] = False
        return Changes(*(tuple(sorted(ids)) for ids in (killed, live[leaves].tolist(), joined)))

    def _next_churn(self, step: int, stop: int | None, members: Collection[int]) -> int | None:
        """Return the first step in [step, stop) with a random leave or return, or None.

        After `DRAWS_AHEAD` draws without a change to `members`, return the step reached so far.
        """
        if not self._churn:
            return None
        live = np.isin(np.arange(self._workers), list(members))
        leaving = len(members) > 1  # the last one stays
        chances = [np.where(live, f.leave if leaving else 0.0, f.return_) for f in self._churn]
        if not any(chance.any() for chance in chances):
            return None
        windows = [(f.start, math.inf if f.stop is None else f.stop) for f in self._churn]
        last = min(max(end for _, end in windows), math.inf if stop is None else stop)
        step = max(step, min(start for start, _ in windows))
        block = 16
        drawn = 0
        while step < last:
            steps = np.arange(step, min(step + block, last), dtype=np.int64)[:, None]
            changed = np.zeros(len(steps), dtype=bool)
            for key, (start, end), chance in zip(self._churn_keys, windows, chances, strict=True):
                hit = _draw(key, torch.from_numpy(steps)) < chance
                changed |= (hit & (start <= steps) & (steps < end)).any(axis=1)
            if changed.any():
                return step + int(changed.argmax())
            step += len(steps)
            drawn += len(steps) * self._workers
            if drawn >= DRAWS_AHEAD:
                return step
            block = min(2 * block, max(16, DRAWS_AHEAD // (8 * self._workers)))
        return None

    def _key(self, kind: int, number: int, *ends: np.ndarray) -> Tensor:
        """Return the seeds of one fault's random draws, one per worker or per link.

        Args:
            kind: The type of the fault: `_LOSE`, `_DELAY` or `_CHURN`.
            number: The index of the fault among the faults of that type.
            *ends: One array of worker ids, or two arrays with the two ends of each link.
        """
        return hash64(kind, self._seed, number, *(torch.from_numpy(end) for end in ends))


@dataclass(eq=False)
class MessageFaults:
    """Tells which of `count` messages, sent again at every step, are lost or late.

    Attributes:
        count: Number of messages per step, k.
        cuts: Each fault that cuts a link, with a mask of the messages on that link, bool [k].
        losses: Each fault that loses messages, with a random seed per message, [k].
        delays: Each fault that delays messages, with a random seed per message, [k].
    """

    count: int
    cuts: list[tuple[CutFault, np.ndarray]]
    losses: list[tuple[LoseFault, Tensor]]
    delays: list[tuple[DelayFault, Tensor]]

    def lost(self, step: int) -> np.ndarray:
        """Return which messages are lost at `step`, bool [k]."""
        lost = np.zeros(self.count, dtype=bool)
        for fault, cut in self.cuts:
            if fault.covers(step):
                lost |= cut
        for fault, key in self.losses:
            if fault.covers(step):
                lost |= _draw(key, step) < fault.probability
        return lost

    def late(self, step: int) -> np.ndarray:
        """Return the delay of each message at `step`, in steps, int [k].

        If several faults delay a message, the first one applies.
        """
        late = np.zeros(self.count, dtype=np.int64)
        for fault, key in self.delays:
            if fault.covers(step):
                late[(_draw(key, step) < fault.probability) & (late == 0)] = fault.steps
        return late


def _draw(key: Tensor, step: int | Tensor) -> np.ndarray:
    """Return uniform numbers in (0, 1), determined by the seeds `key` and `step` (broadcast)."""
    return uniform_float(hash64(key, step)).numpy()
