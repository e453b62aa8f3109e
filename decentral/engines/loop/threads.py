"""Makes simulated runs in threads take turns, because a process has one set of generators.

A run keeps its turn while it calls the user's code, which may draw random numbers too. If that code
is idle, it may be waiting for a run in another thread. That run then borrows the turn, and returns
it with the generators as they were.
"""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from decentral.utils.generators import States, generator_states, set_generator_states
from decentral.utils.messages import warn

MAX_CALLBACK_IDLE_S = 1.0
MAX_IDLE_S = 30.0  # outside of callbacks, where a run also waits for its data and its files
REGAIN_S = 0.05  # runs that wait for each other once may do so at every record
IDLE_LOAD = 0.1  # as a share of one core


class _Turns:
    """The state of all turns in this process, which `condition` guards."""

    def __init__(self) -> None:
        self.condition = threading.Condition()
        self.holder: int | None = None  # the thread whose turn it is
        self.lenders: dict[int, States] = {}  # the threads whose turn is borrowed
        self.clocks: dict[int, int] = {}  # the CPU clock of each thread that is in a callback
        self.changes = 0

    def take(self, callback_idle_s: float) -> bool:
        """Wait until the turn is free or its holder is idle. Return whether it is borrowed."""
        thread = threading.get_ident()
        with self.condition:
            while self.holder is not None and self.holder != thread:
                if self._stays_idle(self.holder, callback_idle_s):
                    self.lenders[self.holder] = generator_states()
                    self.give(thread)
                    return True
            self.give(thread)
        return False

    def give(self, thread: int | None) -> None:
        """Make `thread` the holder, and restore its generators if it has lent its turn."""
        self.holder = thread
        if thread in self.lenders:
            set_generator_states(self.lenders.pop(thread))
        self.changes += 1
        self.condition.notify_all()

    def _stays_idle(self, holder: int, callback_idle_s: float) -> bool:
        """Wait for a change or a timeout. Return whether `holder` hardly used the CPU meanwhile."""
        seconds = callback_idle_s if holder in self.clocks else MAX_IDLE_S
        clock = self.clocks.get(holder, time.CLOCK_PROCESS_CPUTIME_ID)
        changes, before = self.changes, time.clock_gettime(clock)
        has_changed = self.condition.wait_for(lambda: self.changes != changes, seconds)
        return not has_changed and time.clock_gettime(clock) - before < IDLE_LOAD * seconds


_turns = _Turns()
os.register_at_fork(after_in_child=_turns.__init__)  # a child has none of the other threads


@contextmanager
def exclusive_generators() -> Iterator[None]:
    """Keep the runs of other threads from seeding the global generators within the context."""
    thread = threading.get_ident()
    with _turns.condition:
        is_nested = thread == _turns.holder or thread in _turns.lenders  # a callback starts a run
        is_taken = _turns.holder is not None
    if is_nested:
        _turns.take(REGAIN_S)
        yield
        return
    if is_taken:
        warn(
            "waiting for a run in another thread, because threads share their random"
            " numbers. Any that your own threads draw still change a run; use processes instead"
        )
    try:
        if _turns.take(MAX_CALLBACK_IDLE_S):
            warn(
                "the run in the other thread is waiting too, so this run goes first. If"
                " the other continues meanwhile, random numbers may not follow from the seeds"
            )
        yield
    finally:
        with _turns.condition:
            _turns.lenders.pop(thread, None)
            if _turns.holder == thread:
                _turns.give(next(reversed(_turns.lenders), None))


@contextmanager
def in_callback() -> Iterator[None]:
    """Let other runs borrow the turn soon if this thread is idle, and regain it at the end."""
    thread = threading.get_ident()
    own_clock = getattr(time, "pthread_getcpuclockid", None)  # macOS lacks it
    with _turns.condition:
        _turns.clocks[thread] = own_clock(thread) if own_clock else time.CLOCK_PROCESS_CPUTIME_ID
        if _turns.holder == thread:
            _turns.give(thread)  # waiting threads begin a new measurement
    try:
        yield
    finally:
        with _turns.condition:
            _turns.clocks.pop(thread, None)
            if thread == _turns.holder or thread in _turns.lenders:
                _turns.take(REGAIN_S)
