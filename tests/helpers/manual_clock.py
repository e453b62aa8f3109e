"""Clocks that a test controls, for code that takes a `WallClock`."""

import threading

from decentral.utils.wall_clock import WallClock


class ManualClock(WallClock):
    """Time passes only in `sleep`, which returns at once."""

    def __init__(self):
        self._now = 100.0  # not 0, which would hide a moment that is taken for a duration

    def now(self):
        return self._now

    def sleep(self, seconds):
        self._now += seconds


class LockstepClock(ManualClock):
    """A manual clock under which threads take turns, so that every run is the same.

    The thread that creates it makes time pass, in ticks. After each tick, every thread that it
    `controls` runs alone until it sleeps again. These threads must wait in no other way.
    """

    TICK_S = 0.25

    def __init__(self, controls):
        super().__init__()
        self._controls = controls  # a function of the thread
        self._owner, self._older = threading.current_thread(), {*threading.enumerate()}
        self._asleep = {}  # for each thread, the event that wakes it
        self._has_yielded = threading.Event()

    def sleep(self, seconds):
        end = self._now + seconds
        wait = self._tick if threading.current_thread() is self._owner else self._wait_for_tick
        wait()
        while self._now < end:
            wait()

    @property
    def threads(self):
        return {*filter(self._controls, threading.enumerate())} - self._older

    def settle(self):
        """Wait until each of the other threads sleeps or has ended."""
        while self.threads - {*self._asleep.copy()}:
            self._has_yielded.wait(0.001)  # a thread that ends does not say so
            self._has_yielded.clear()

    def _tick(self):
        self.settle()
        self._now += self.TICK_S
        for thread in [*self._asleep]:
            self._asleep.pop(thread).set()
            self.settle()

    def _wait_for_tick(self):
        woken = self._asleep[threading.current_thread()] = threading.Event()
        self._has_yielded.set()
        woken.wait()
