"""Makes simulated runs in threads take turns, because a process has one set of generators.

A run keeps its turn while it calls the user's code, which may draw random numbers too. If that code
waits, perhaps for a run in another thread, that run borrows the turn, and then returns it with the
generators as they were.
"""

import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from decentral.messages import warn
from decentral.tasks.generators import States, generator_states, set_generator_states

POLL_S = 0.05
MAX_BLOCKED_S = 1.0  # in one wait of the user's code for a thread, a future, an event or a queue
MAX_IDLE_S = 30.0  # in any other call, while the process hardly uses the CPU
IDLE_LOAD = 0.1  # as a share of one core

_condition = threading.Condition()
_holder: int | None = None  # the thread whose turn it is
_lenders: dict[int, States] = {}  # the threads whose turn is borrowed, with their generators


@contextmanager
def exclusive_generators() -> Iterator[None]:
    """Keep the runs of other threads from seeding the global generators within the context."""
    thread = threading.get_ident()
    with _condition:
        is_nested = thread == _holder or thread in _lenders  # a callback may start a run
        is_taken = _holder is not None
    if is_nested:
        regain_turn()
        yield
        return
    if is_taken:
        warn(
            "waiting for a run in another thread, because threads share their random"
            " numbers. Any that your own threads draw still change a run; use processes instead"
        )
    try:
        if _take_turn(MAX_BLOCKED_S):
            warn(
                "the run in the other thread is waiting too, so this run goes first. If"
                " the other continues meanwhile, random numbers may not follow from the seeds"
            )
        yield
    finally:
        with _condition:
            _lenders.pop(thread, None)
            if _holder == thread:
                _give_turn(next(reversed(_lenders), None))


def regain_turn() -> None:
    """Wait for this thread's turn, if another run has borrowed it while the user's code ran."""
    if threading.get_ident() in _lenders:
        _take_turn(POLL_S)  # runs that wait for each other once may do so at every record


def _take_turn(max_blocked_s: float) -> bool:
    """Wait until the turn is free or its holder has stalled. Return whether it is borrowed."""
    thread, watch = threading.get_ident(), _StallWatch(max_blocked_s)
    with _condition:
        while _holder is not None and _holder != thread:
            if watch.has_stalled(_holder):
                _lenders[_holder] = generator_states()
                _give_turn(thread)
                return True
            if _condition.wait(POLL_S):
                watch = _StallWatch(max_blocked_s)
        _give_turn(thread)
    return False


def _give_turn(thread: int | None) -> None:
    """Make `thread` the holder, and restore its generators if it has lent its turn."""
    global _holder
    _holder = thread
    if thread in _lenders:
        set_generator_states(_lenders[thread])
        del _lenders[thread]
    _condition.notify_all()


class _StallWatch:
    """Observes the stack of the thread that holds the turn."""

    def __init__(self, max_blocked_s: float):
        self._max_blocked_s = max_blocked_s
        self._wait: FrameType | None = None
        self._call: tuple[FrameType, int] | None = None
        self._blocked_since = self._idle_since = time.monotonic()
        self._cpu_s = time.process_time()

    def has_stalled(self, thread: int) -> bool:
        """Return whether `thread` has been blocked or idle for too long."""
        top, now = sys._current_frames().get(thread), time.monotonic()
        if top is None:  # a forked process has only the thread that forked it
            return True
        frames = [frame for frame, _ in traceback.walk_stack(top)]
        depth = next((i for i, frame in enumerate(frames) if _package(frame) == "decentral"), -1)
        is_blocked = _package(top) == "threading" and any(map(_is_users, frames[:depth]))
        if not is_blocked or top is not self._wait:
            self._wait, self._blocked_since = top, now
        call, cpu_s = (frames[depth], frames[depth].f_lasti), time.process_time()
        if call != self._call or cpu_s - self._cpu_s > IDLE_LOAD * MAX_IDLE_S:
            self._call, self._idle_since, self._cpu_s = call, now, cpu_s
        blocked_s, idle_s = now - self._blocked_since, now - self._idle_since
        return blocked_s >= self._max_blocked_s or idle_s >= MAX_IDLE_S


def _package(frame: FrameType) -> str:
    return frame.f_globals.get("__name__", "").partition(".")[0]


def _is_users(frame: FrameType) -> bool:
    """Return whether `frame` is neither of the standard library nor of an installed package."""
    is_installed = "-packages" in frame.f_code.co_filename
    return not is_installed and _package(frame) not in sys.stdlib_module_names
